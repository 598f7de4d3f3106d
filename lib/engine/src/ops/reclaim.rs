//! Reclaim: removes the records of free orphans, with a bounded number of extents for each command.

use pando_types::limits::{EXTENTS_PER_RECLAIM_MAX, INODES_PER_RECLAIM_MAX};
use pando_types::{Errno, InodeId, Reply, SessionId};

use super::{OpError, extents, file_lock, late_removal, orphan, xattr};
use crate::effect::Effect;
use crate::kv::View;
use crate::txn::Txn;

/// EINVAL for too many inodes. An inode with remaining extents causes another `OrphanFree` effect.
pub(super) fn reclaim<V: View>(txn: &mut Txn<'_, V>, inodes: &[InodeId]) -> Result<Reply, OpError> {
    if inodes.len() > INODES_PER_RECLAIM_MAX {
        return Err(Errno::EINVAL.into());
    }
    let mut budget = EXTENTS_PER_RECLAIM_MAX;
    let mut reclaimed = 0;
    for &id in inodes {
        let Some(record) = orphan::find(txn, id)?.filter(|_| txn.owns(id.slot())) else {
            reclaimed += 1;
            continue;
        };
        if record.holder != SessionId::LEADER && txn.session_alive(record.holder)? {
            continue;
        }
        budget -= extents::remove_some(txn, id, budget)?;
        if txn.inode_mut(id)?.has_extents() || !super::commit::guard::forget(txn, id, &mut budget)? {
            late_removal::note_partial_reclaim(txn, id, record);
            txn.effect(Effect::OrphanFree(id));
            continue;
        }
        xattr::drop_all(txn, id)?;
        file_lock::forget(txn, id)?;
        orphan::delete_record(txn, id, record.holder);
        txn.remove(id)?;
        reclaimed += 1;
    }
    Ok(Reply::Reclaimed { inodes: reclaimed })
}
