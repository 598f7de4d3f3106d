//! Unlink and rmdir: remove a name, and its inode if nothing else needs it.

use pando_types::intent::Step;
use pando_types::{Errno, FileName, InodeId, Reply, SessionId};

use super::names::{self, DentryPosition};
use super::{OpError, detach, fragment, reservation, retag, xattr};
use crate::error::EngineError;
use crate::keys::inode::Head;
use crate::kv::View;
use crate::txn::Txn;

/// ENOENT, ENOTDIR, EISDIR.
pub(super) fn unlink<V: View>(
    txn: &mut Txn<'_, V>,
    session: SessionId,
    parent: InodeId,
    name: &FileName,
    unheld: Option<InodeId>,
) -> Result<Reply, OpError> {
    let position = DentryPosition { parent, name };
    let directory = names::directory(txn, parent)?;
    let (inode, _) = names::entry(txn, position)?.ok_or(Errno::ENOENT)?;
    if names::linked(txn, inode)?.is_dir() {
        return Err(Errno::EISDIR.into());
    }
    names::remove_dentry(txn, position);
    names::touch(txn, parent, -1, 0)?;
    let held = names::drop_link(txn, inode, position.as_link(&directory), session, unheld)?;
    Ok(Reply::Unlinked { inode, held })
}

/// ENOENT, ENOTDIR, ENOTEMPTY.
pub(super) fn rmdir<V: View>(txn: &mut Txn<'_, V>, parent: InodeId, name: &FileName) -> Result<Reply, OpError> {
    let position = DentryPosition { parent, name };
    names::directory(txn, parent)?;
    let (inode, _) = names::entry(txn, position)?.ok_or(Errno::ENOENT)?;
    let head = names::linked(txn, inode)?;
    if !head.is_dir() {
        return Err(Errno::ENOTDIR.into());
    }
    let parts = removable_directories(txn, inode, &head)?;
    names::remove_dentry(txn, position);
    names::touch(txn, parent, -1, -1)?;
    parts.into_iter().try_for_each(|part| remove_directory(txn, part))?;
    Ok(Reply::Done)
}

/// Returns a directory and its fragments if they can be removed; otherwise ENOTEMPTY or EBUSY.
pub(super) fn removable_directories<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    head: &Head,
) -> Result<Vec<InodeId>, OpError> {
    retag::refuse_tenant_root(txn, id)?;
    if head.size > 0 {
        return Err(Errno::ENOTEMPTY.into());
    }
    names::refuse_delegated(txn, id, head)?;
    let parts = fragment::parts(txn, id, head)?;
    // Snapshots are reachable only through their directory.
    if parts.iter().any(|(_, head)| head.size > 0) || txn.snapshots().include_directory(id) {
        return Err(Errno::ENOTEMPTY.into());
    }
    Ok([id].into_iter().chain(parts.into_iter().map(|(part, _)| part)).collect())
}

/// Removes an empty directory's inode. It needs no orphan, because it has no content to read.
pub(super) fn remove_directory<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<(), EngineError> {
    if !txn.owns(id.slot()) {
        txn.remote.step(Step::RemoveDirectory { inode: id });
        return Ok(());
    }
    fragment::forget(txn, id);
    retag::forget(txn, id)?;
    detach::forget(txn, id)?;
    reservation::end(txn, id)?;
    xattr::drop_all(txn, id)?;
    txn.remove(id)
}
