//! Freeze and Thaw: a shard stands still for a merge, so that all its replicas have the same state.
//!
//! Not here: the merge itself, which is no log entry (`merge.rs`).

use pando_types::intent::Decided;
use pando_types::{Command, Envelope, Errno, MapEpoch, Reply, SessionId, ShardId};

use super::OpError;
use crate::keys::frozen;
use crate::kv::View;
use crate::txn::Txn;

/// EINVAL in shard 0. EAGAIN for another number of slots, or while other shards need this one.
pub(super) fn freeze<V: View>(txn: &mut Txn<'_, V>, epoch: MapEpoch, slot_count: u32) -> Result<Reply, OpError> {
    if txn.shard() == ShardId(0) {
        return Err(Errno::EINVAL.into());
    }
    let locks = txn.locks();
    // A change whose coordinator is retired counts as aborted, so those records may be lost.
    let is_needed = locks.intents().next().is_some()
        || locks.moving().next().is_some()
        || locks.decided().any(|(_, op)| op != Decided::ABORTED);
    if is_needed || txn.slots().count() != slot_count {
        return Err(Errno::EAGAIN.into());
    }
    txn.put(frozen::key(txn.shard()), frozen::encode(epoch));
    txn.frozen = Some(epoch);
    Ok(Reply::Done)
}

/// Applies a command that meets a frozen shard, or follows a thaw in its entry.
pub(crate) fn apply_frozen<V: View>(txn: &mut Txn<'_, V>, envelope: &Envelope) -> Reply {
    match envelope.command {
        _ if envelope.op.session != SessionId::LEADER => Reply::Frozen,
        Command::Freeze { epoch, .. } if txn.frozen == Some(epoch) => Reply::Done,
        Command::Thaw { epoch } if txn.frozen == Some(epoch) => {
            txn.delete(frozen::key(txn.shard()));
            txn.frozen = None;
            Reply::Done
        }
        _ => Reply::Frozen,
    }
}
