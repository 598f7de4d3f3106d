//! Late removals: a file that the delivery of a revoked delegation unlinks remembers its name.
//!
//! A client that cannot be asked may have opened the file since the revocation. The leader links
//! the file again before that client's first change of it.
//! Invariant: the content of such an orphan never changes, so no write to it is lost silently.

use pando_types::{Errno, FileKind, FileName, InodeId, Reply, SessionId};

use super::{OpError, orphan, unlink};
use crate::keys::inode::Head;
use crate::keys::orphan::{LateRemoval, Orphan};
use crate::kv::View;
use crate::txn::Txn;

/// Removes a name that refers to the file `id`.
pub(super) fn unlink<V: View>(
    txn: &mut Txn<'_, V>,
    parent: InodeId,
    name: &FileName,
    id: InodeId,
) -> Result<Reply, OpError> {
    let kept_orphans = std::mem::replace(&mut txn.keeps_orphans, true);
    let unlinked = unlink::unlink(txn, SessionId::LEADER, parent, name, None);
    txn.keeps_orphans = kept_orphans;
    unlinked?;
    if txn.head(id)?.is_some_and(|head| head.nlink == 0) {
        debug_assert!(txn.head(id)?.is_some_and(|head| head.kind == FileKind::File));
        orphan::put(txn, id, SessionId::LEADER, Some(LateRemoval { parent, name: name.clone(), is_intact: true }));
    }
    Ok(Reply::Done)
}

/// ENOENT for a file that has lost its last name by a late removal. Call it before the content
/// changes.
pub(super) fn refuse_change<V: View>(txn: &Txn<'_, V>, id: InodeId, head: &Head) -> Result<(), OpError> {
    if head.nlink == 0 && orphan::find(txn, id)?.is_some_and(|orphan| orphan.late_removal.is_some()) {
        return Err(Errno::ENOENT.into());
    }
    Ok(())
}

/// Whether an orphan may get this name back.
pub(super) fn may_undo(orphan: &Orphan, parent: InodeId, name: &FileName) -> bool {
    orphan
        .late_removal
        .as_ref()
        .is_some_and(|removal| removal.is_intact && removal.parent == parent && removal.name == *name)
}

/// Call it when a reclaim leaves a part of an orphan.
pub(super) fn note_partial_reclaim<V: View>(txn: &mut Txn<'_, V>, id: InodeId, orphan: Orphan) {
    if let Some(removal) = orphan.late_removal.filter(|removal| removal.is_intact) {
        orphan::put(txn, id, orphan.holder, Some(LateRemoval { is_intact: false, ..removal }));
    }
}
