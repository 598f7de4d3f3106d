//! The values with which shards share a quota.
//!
//! A shard may grow a project only by its allowance. When that is too small, the leader of shard 0
//! runs a round: it takes back all allowances, adds up the usage, and hands out what is free.
//! Invariant: usage, reserved inode ids and allowances of all shards never exceed the limit.

use serde::{Deserialize, Serialize};

use super::{Amount, Balance, ProjectId};
use crate::ids::NodeId;

/// Orders the rounds of a quota. A shard accepts a grant only from the last round that it has seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Round {
    /// The project's [`super::Project::epoch`].
    pub epoch: u64,
    /// The Raft term of shard 0.
    pub term: u64,
    pub node: NodeId,
    pub number: u64,
}

/// A command needs more of a quota than its shard's allowance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortage {
    pub project: ProjectId,
    /// Enough for the whole command.
    pub most: Amount,
    /// With less than this, no part of the command can grow the project.
    pub least: Amount,
}

/// What was left of a quota in the whole cluster, after a command had found a shortage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaLeft {
    pub project: ProjectId,
    pub free: Amount,
}

/// One shard's figures of a project, or their sum over shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Tally {
    pub used: Balance,
    /// Inode ids that delegations have reserved and not used yet.
    pub reserved: i64,
    /// The steps that have begun and ended in giving inodes to the project, or in taking them from
    /// it. A step may end in another shard.
    pub steps_begun: u64,
    pub steps_ended: u64,
    /// How often those steps have met the root of another project, whose parent may have changed.
    pub roots_met: u64,
}

impl Tally {
    /// Adds the usage of a project below this one.
    pub fn add_usage(&mut self, inner: &Tally) {
        self.used += inner.used;
        self.reserved = self.reserved.saturating_add(inner.reserved);
    }

    /// Adds the figures of the same project in another shard.
    pub fn add_shard(&mut self, other: &Tally) {
        self.add_usage(other);
        self.steps_begun = self.steps_begun.saturating_add(other.steps_begun);
        self.steps_ended = self.steps_ended.saturating_add(other.steps_ended);
        self.roots_met = self.roots_met.saturating_add(other.roots_met);
    }

    /// The part of a quota that is not free, for a sum over all shards.
    pub fn charged(&self) -> Amount {
        Balance { inodes: self.used.inodes.saturating_add(self.reserved), ..self.used }.amount()
    }
}

/// One shard's part of a [`super::ProjectCheck`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Recount {
    pub recorded: Balance,
    pub counted: Amount,
    pub snapshots_only: Amount,
}
