//! Logged segments: small segments that travel with their commit, and stay in the state until the
//! leader has moved them to the store. The engine does not look into their objects.
//!
//! Not here: admitting and moving them (metaserver), and their death (`segments.rs`).

use pando_types::command::{Commit, LoggedObject};
use pando_types::{Errno, Reply, SegmentId};

use super::OpError;
use crate::keys::{logged, segment};
use crate::kv::View;
use crate::txn::Txn;

/// Applies a commit by `apply`, and keeps the object of its segment. EINVAL; EBUSY if the leader
/// has taken the object out.
pub(super) fn commit<V: View>(
    txn: &mut Txn<'_, V>,
    commit: &Commit,
    object: &LoggedObject,
    apply: impl FnOnce(&mut Txn<'_, V>, &Commit) -> Result<Reply, OpError>,
) -> Result<Reply, OpError> {
    if object.0.is_empty() {
        return Err(Errno::EBUSY.into());
    }
    let id = object.segment_in(commit)?;
    let reply = apply(txn, commit)?;
    if txn.get(&segment::key(id))?.is_some() {
        txn.put(logged::key(id), logged::encode(&object.0));
    }
    Ok(reply)
}

/// Drops the objects of segments that are in the store now. Ignores other segments.
pub(super) fn unlog<V: View>(txn: &mut Txn<'_, V>, segments: &[SegmentId]) -> Result<Reply, OpError> {
    for id in segments {
        if id.is_logged() && txn.owns(id.slot()) {
            txn.delete(logged::key(*id));
        }
    }
    Ok(Reply::Done)
}
