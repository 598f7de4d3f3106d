//! Throttles a client while a shard's proposal queue is full, before any lease is recalled for it.
//!
//! Admission reserves nothing. The queue (`replica/propose.rs`) enforces its bounds too, for
//! concurrent commands and for the leader's own.

use pando_types::FsError;

use crate::replica::{Replica, propose};

/// Fails as `Throttled` if a command of `bytes` bytes does not fit in the queue.
pub(super) fn check(replica: &Replica, bytes: usize) -> Result<(), FsError> {
    if replica.proposer.has_capacity(bytes) { Ok(()) } else { Err(propose::queue_full()) }
}
