//! What a node keeps in memory about limits. The work itself is in `qos/`.
//!
//! Invariant: nothing of it is stored, so a new leader of shard 0 starts afresh.

use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;

use crate::scheduler::commits::UnreportedCommits;
use crate::scheduler::rate_limiter::RateLimiter;
use crate::scheduler::transfers::TransferTotals;

#[derive(Default)]
pub(crate) struct QosMemory {
    /// Empty unless the node leads shard 0.
    pub limiter: Mutex<RateLimiter>,
    /// Empty unless the node leads shard 0.
    pub transfers: Mutex<TransferTotals>,
    pub unreported: Mutex<UnreportedCommits>,
    pub has_write_limits: AtomicBool,
}
