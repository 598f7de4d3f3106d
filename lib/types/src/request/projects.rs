//! The requests about projects: those of clients and administrators, and those between leaders.

use serde::{Deserialize, Serialize};

use crate::codec::Since;
use crate::ids::{InodeId, ShardId};
use crate::project::{Amount, ProjectChange, ProjectId, Round, Shortage};

/// Sets or clears the quota, the QoS policy or the tenant of a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeProject {
    pub directory: InodeId,
    pub change: ProjectChange,
}

/// Counts the inodes of every project in one shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecountProjects {
    pub shard: ShardId,
}

/// Reads the project of an inode and the projects that contain it, from the inside out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadProjects {
    pub inode: InodeId,
}

/// Lists all projects, at most [`crate::limits::PROJECTS_MAX`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListProjects;

/// Lists the directories that have a quota or a QoS policy, or had one when they were removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListKeptSettings;

/// Gives the quota and the QoS policy of a removed directory to the one that replaces it. Does
/// nothing if the original still exists, or if the new directory has settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSettings {
    pub original: ProjectId,
    pub directory: InodeId,
}

/// Reads one shard's figures of projects. Usage includes the projects below each.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadTallies {
    pub shard: ShardId,
    /// Empty means all.
    pub projects: Vec<ProjectId>,
    /// The number of the shard's slots in the sender's map. A shard with another number refuses,
    /// because a split moves accounts.
    #[serde(with = "Since::<3>")]
    pub slot_count: Option<u32>,
}

/// Reads the parent of a directory, once no cross-shard change is moving it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocateDirectory {
    pub directory: InodeId,
}

/// Applies [`crate::Command::MarkProject`] in the directory's shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartRetag {
    pub directory: InodeId,
}

/// Asks a quota's home shard for a larger allowance. The answer is what was left of the quota, if
/// that is less than the shard needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskAllowance {
    pub shard: ShardId,
    pub shortage: Shortage,
    /// The project that a rename leaves. The quotas at and above it pay for the inode already.
    #[serde(with = "Since::<4>")]
    pub from: ProjectId,
}

/// Applies [`crate::Command::RecallAllowance`] or [`crate::Command::GrantAllowance`]. Unlike
/// [`super::TakePart`], it does not wait for client leases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeAllowance {
    pub shard: ShardId,
    pub project: ProjectId,
    pub round: Round,
    /// `None` recalls the allowance.
    pub grant: Option<Amount>,
    /// See [`ReadTallies::slot_count`].
    #[serde(with = "Since::<3>")]
    pub slot_count: Option<u32>,
}

/// Reclaims a project's closed orphans in one shard. The answer is whether all are gone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreeUnused {
    pub shard: ShardId,
    pub project: ProjectId,
    /// Also recall the delegations that have reserved inode ids.
    pub reservations: bool,
}

/// Reclaims the orphans of a project that one shard keeps only for silent clients. The answer is
/// the quota that this has freed, and `None` if it is nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreeKept {
    pub shard: ShardId,
    pub project: ProjectId,
    /// Only says how much it would free at most.
    pub is_dry_run: bool,
}

/// Asks the leader of shard 0 to allow the rename of a directory into another project. The answer
/// is `None` if it is allowed, and otherwise the number of inodes counted so far.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrepareMove {
    pub directory: InodeId,
    pub to: ProjectId,
}

/// Tells the leader of shard 0 that the rename of a [`PrepareMove`] has its answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishMove {
    pub directory: InodeId,
}

/// Has the leader of shard 0 end the moves that a project pays for. The answer is whether all have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettleMoves {
    pub payer: ProjectId,
}
