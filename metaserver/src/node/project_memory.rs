//! What a node keeps in memory about projects. The work itself is in `projects/`.
//!
//! Invariant: losing any of it only costs time.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use pando_types::project::{Amount, Quota};
use pando_types::{InodeId, ProjectId, ShardId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

#[derive(Default)]
pub(crate) struct ProjectMemory {
    /// Held while the table is changed or sent. The version that each shard has confirmed.
    pub sent: tokio::sync::Mutex<BTreeMap<ShardId, u64>>,
    /// For each quota, a lock that is held during a round, and the last round's result.
    pub rounds: Mutex<HashMap<ProjectId, Arc<tokio::sync::Mutex<Option<RoundResult>>>>>,
    pub round_count: AtomicU64,
    /// When a rename last asked to move each project.
    pub move_requests: Mutex<HashMap<ProjectId, Instant>>,
    /// For each tree that is to change its tenant, where the search for hard links out of it goes
    /// on. `None` once it has ended without finding one.
    pub link_searches: Mutex<HashMap<ProjectId, Option<InodeId>>>,
    /// Notified when the table has changed.
    pub table_changed: Notify,
    /// Notified when a local shard has directories to retag.
    pub retag_started: Notify,
}

/// The outcome of sharing out a quota.
#[derive(Clone)]
pub(crate) struct RoundResult {
    pub began: Instant,
    pub ended: Instant,
    pub quota: Quota,
    /// The usage, and the inode ids that delegations hold.
    pub charged: Amount,
    pub free: Amount,
    /// Inode ids that delegations hold. They are not free.
    pub reserved: u64,
    pub granted: BTreeMap<ShardId, Amount>,
}
