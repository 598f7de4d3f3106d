//! Which queue a request belongs to, and the settings of that queue.

use pando_types::project::{ProjectId, Projects};

/// Background work has the weight of its owner divided by this.
pub(super) const BACKGROUND_DIVISOR: u32 = 4;
/// The shard's own background work gets this many turns a second, whatever the weights of others.
const OWN_BACKGROUND_RESERVE: u32 = 20;

/// Identifies a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Class {
    /// The innermost project with a QoS policy or a tenant, else [`ProjectId::NONE`].
    pub owner: ProjectId,
    pub urgency: Urgency,
}

/// Who waits for a piece of work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// A program's system call.
    Foreground,
    /// A client's long job, such as a clone.
    Bulk,
    /// Nobody: it is the shard's own work, such as garbage collection.
    Background,
}

/// The settings of a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ClassPolicy {
    /// Only its ratio to other weights has a meaning.
    pub weight: u32,
    /// Operations per second that are served before the fair order.
    pub reserve: Option<u32>,
    /// The projects whose limits on operations apply, the innermost first.
    pub limits: Vec<ProjectId>,
}

impl Class {
    pub const BACKGROUND: Class = Class { owner: ProjectId::NONE, urgency: Urgency::Background };

    /// The queue for work on an inode of `project`.
    pub fn of(table: &Projects, project: ProjectId, urgency: Urgency) -> Class {
        let owner = table.chain(project).find(|(_, project)| project.qos.is_set() || project.tenant.is_some());
        Class { owner: owner.map_or(ProjectId::NONE, |(id, _)| id), urgency }
    }

    /// A queue without a weight has that of the nearest project around it.
    pub(super) fn policy(self, table: &Projects) -> ClassPolicy {
        let weight = table.chain(self.owner).find_map(|(_, project)| project.qos.weight).unwrap_or(1).max(1);
        let limits = table.chain(self.owner).filter(|(_, project)| project.qos.ops.is_some());
        let (weight, reserve) = match self.urgency {
            Urgency::Foreground => {
                (weight.saturating_mul(BACKGROUND_DIVISOR), table.get(self.owner).and_then(|own| own.qos.reserve))
            }
            Urgency::Bulk => (weight, None),
            Urgency::Background => (weight, Some(OWN_BACKGROUND_RESERVE)),
        };
        ClassPolicy { weight, reserve, limits: limits.map(|(id, _)| id).collect() }
    }
}
