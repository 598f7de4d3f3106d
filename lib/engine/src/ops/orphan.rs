//! Orphans: inodes without a name, kept while their session has them open, then reclaimed.

use pando_types::{FeatureLevel, InodeId, Reply, SessionId};

use super::commit::guard;
use super::{OpError, file_lock};
use crate::effect::Effect;
use crate::error::{Corrupt, EngineError};
use crate::keys::orphan::{self, LateRemoval, Orphan};
use crate::keys::{PREFIX_BYTES, after, kept_files, session};
use crate::kv::View;
use crate::txn::Txn;

/// Handles an inode without names. Returns whether it is held for `holder`.
/// Without a holder it is removed at once if it has no other records and no other client can have
/// it open. Otherwise it becomes a free orphan, and the leader asks the clients before it reclaims
/// it.
pub(super) fn orphan_or_remove<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    holder: SessionId,
) -> Result<bool, EngineError> {
    if holder != SessionId::LEADER {
        put(txn, id, holder, None);
        return Ok(true);
    }
    if is_bare(txn, id)? && !txn.keeps_orphans && !has_other_clients(txn)? && !guard::has_history(txn, id)? {
        file_lock::forget(txn, id)?;
        txn.remove(id)?;
    } else {
        put(txn, id, SessionId::LEADER, None);
        txn.effect(Effect::OrphanFree(id));
    }
    Ok(false)
}

/// Whether the shard has a second client, which may be one whose session has expired.
fn has_other_clients<V: View>(txn: &mut Txn<'_, V>) -> Result<bool, EngineError> {
    if txn.has_several_sessions()? {
        return Ok(true);
    }
    if txn.level() < FeatureLevel::KEPT_FILES {
        return Ok(false);
    }
    // At most one of these sessions is open.
    let prefix = kept_files::prefix(txn.shard());
    for session in txn.scan(&prefix, &after(&prefix), 2, |key, _| session::parse(&key[PREFIX_BYTES..]))? {
        if !txn.session_alive(session)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether an inode has no extents and no xattrs.
fn is_bare<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<bool, EngineError> {
    let inode = txn.inode_mut(id)?;
    Ok(!inode.has_extents() && inode.head.xattrs == 0)
}

/// Writes an orphan record and its index record.
pub(super) fn put<V: View>(txn: &mut Txn<'_, V>, id: InodeId, holder: SessionId, late_removal: Option<LateRemoval>) {
    let record = Orphan { holder, birth: txn.generation(), late_removal };
    txn.put(orphan::key(id), record.encode());
    txn.put(orphan::index_key(holder, id), orphan::index_value());
}

/// The orphan record of an inode, if it is one.
pub(super) fn find<V: View>(txn: &Txn<'_, V>, id: InodeId) -> Result<Option<Orphan>, EngineError> {
    Ok(txn.get(&orphan::key(id))?.map(|value| Orphan::decode(&value)).transpose()?)
}

/// Deletes an orphan record and its index record.
pub(super) fn delete_record<V: View>(txn: &mut Txn<'_, V>, id: InodeId, holder: SessionId) {
    txn.delete(orphan::key(id));
    txn.delete(orphan::index_key(holder, id));
}

/// Releases the orphans that a session has closed. Ignores those of other open sessions.
pub(super) fn release<V: View>(txn: &mut Txn<'_, V>, session: SessionId, inodes: &[InodeId]) -> Result<Reply, OpError> {
    for &id in inodes {
        let Some(Orphan { holder, .. }) = find(txn, id)? else { continue };
        if holder == SessionId::LEADER {
            continue;
        }
        // The client may have unlinked the file in an earlier session.
        if holder == session || (txn.level() >= FeatureLevel::KEPT_REPLIES && !txn.session_alive(holder)?) {
            if txn.head(id)?.is_none() {
                return Err(Corrupt(format!("orphan {id} has no inode")).into());
            }
            delete_record(txn, id, holder);
            orphan_or_remove(txn, id, SessionId::LEADER)?;
        }
    }
    Ok(Reply::Done)
}
