//! Projects: the directory trees that have a quota, a QoS policy or a tenant.
//!
//! Every inode names the innermost project that contains it. Shard 0 owns the table of projects,
//! and every shard has a copy. Not here: counting (engine), and changing the table (metaserver).
//! Invariant: a project is in every shard's table before an inode names it, and stays there while
//! an inode or a snapshot may name it.

mod activity;
mod amount;
mod attribute;
mod escrow;
mod policy;
mod table;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::activity::{Activity, ActivitySample, ClusterActivity, Traffic, busiest};
pub use self::amount::{Amount, Balance};
pub use self::attribute::{ProjectAttribute, ProjectPage};
pub use self::escrow::{QuotaLeft, Recount, Round, Shortage, Tally};
pub use self::policy::{Limit, QosPolicy, Quota, SoftExcess, TenantName};
pub use self::table::Projects;
use crate::epoch::Generation;
use crate::ids::{InodeId, TenantId};

/// Identifies a project by the inode id of its root directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct ProjectId(pub u64);

impl ProjectId {
    /// The project of the inodes that are in none.
    pub const NONE: ProjectId = ProjectId(0);

    /// The project whose root is this directory.
    pub fn of(directory: InodeId) -> ProjectId {
        ProjectId(directory.0)
    }

    pub fn directory(self) -> InodeId {
        InodeId(self.0)
    }
}

impl fmt::Display for ProjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One row of the table of projects.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Project {
    /// The project that contains the root directory's name.
    pub parent: ProjectId,
    pub state: ProjectState,
    /// Set while the root directory is about to move into another project.
    pub moving: Option<ProjectMove>,
    /// The tenant whose root this is.
    pub tenant: Option<TenantName>,
    /// The number of that tenant. [`Projects::edit`] sets it.
    pub tenant_id: TenantId,
    pub quota: Quota,
    pub qos: QosPolicy,
    /// The generation in which the project was made. Older snapshots do not name it.
    pub born: Generation,
    /// The table's version at the last change of the quota, or of the projects charged to it.
    /// Allowances of other epochs are void.
    pub epoch: u64,
}

impl Project {
    /// Whether it has a tenant, a quota or a QoS policy. Other projects exist only for a while.
    pub fn has_settings(&self) -> bool {
        self.tenant.is_some() || self.quota.is_set() || self.qos.is_set()
    }
}

/// How far the inodes of a tree agree with the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum ProjectState {
    /// The inodes are being given to the project. Renames across its border are not checked.
    #[default]
    Counting,
    /// Renames are checked, and the last unchecked ones are being counted.
    Settling,
    /// The usage is exact.
    Ready,
    /// The inodes are being given back to the parent project.
    Dissolving,
    /// Only orphans, and snapshots up to this generation, may still name the project.
    Retired(Generation),
}

impl ProjectState {
    /// Whether the project is on its way out of the table.
    pub fn is_ending(self) -> bool {
        matches!(self, ProjectState::Dissolving | ProjectState::Retired(_))
    }

    /// Whether the usage may still be too low.
    pub fn is_counting(self) -> bool {
        matches!(self, ProjectState::Counting | ProjectState::Settling)
    }
}

/// A move of a project into another one. Meanwhile it is charged to the old and the new parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectMove {
    pub to: ProjectId,
    /// Whether the rename may be applied: the tree fits, and the move is not being cancelled.
    pub is_allowed: bool,
}

/// A project with its usage, which includes the projects below it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectReport {
    pub id: ProjectId,
    pub project: Project,
    pub used: Amount,
}

/// The result of counting the inodes of a project and of the projects below it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ProjectCheck {
    pub id: ProjectId,
    /// The usage by the accounts.
    pub recorded: Amount,
    /// The usage by the inodes.
    pub counted: Amount,
    /// The deleted inodes and bytes that only snapshots and trashes hold. They are not charged.
    pub snapshots_only: Amount,
}

/// A new value for one setting of a directory. The default value clears the setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProjectChange {
    Quota(Quota),
    Qos(QosPolicy),
    Tenant(Option<TenantName>),
}
