//! Link: creates a hard link, or gives an orphan a name.

use pando_types::limits::LINKS_MAX;
use pando_types::{Errno, FileName, InodeId, Reply, SessionId};

use super::names::{self, DentryPosition};
use super::{OpError, border, damage, late_removal, orphan};
use crate::kv::View;
use crate::txn::Txn;

/// ENOENT (also for an orphan), ENOTDIR, EEXIST, EPERM (a directory), EMLINK, EXDEV, EIO.
pub(super) fn link<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    parent: InodeId,
    name: &FileName,
) -> Result<Reply, OpError> {
    let position = DentryPosition { parent, name };
    let head = names::head(txn, id)?.ok_or(Errno::ENOENT)?;
    let directory = names::directory(txn, parent)?;
    if names::entry(txn, position)?.is_some() {
        return Err(Errno::EEXIST.into());
    }
    match head.nlink {
        _ if head.is_dir() => return Err(Errno::EPERM.into()),
        0 => return Err(Errno::ENOENT.into()),
        n if n >= LINKS_MAX => return Err(Errno::EMLINK.into()),
        _ => {}
    }
    damage::refuse_damaged(&head)?;
    border::check_link(txn.projects(), &head, directory.project)?.apply(txn, id, &head)?;
    names::put_dentry(txn, position, id, head.kind);
    names::touch(txn, parent, 1, 0)?;
    names::add_link(txn, id, position.as_link(&directory))?;
    let head = names::head(txn, id)?.ok_or(Errno::ENOENT)?;
    Ok(Reply::Inode(head.attr(id)))
}

/// A session links an orphan that it holds, and the leader undoes a late removal. ENOENT (also for
/// any other orphan), ENOTDIR, EEXIST, EXDEV (another shard has the inode), EDQUOT, EIO.
pub(super) fn link_orphan<V: View>(
    txn: &mut Txn<'_, V>,
    session: SessionId,
    id: InodeId,
    parent: InodeId,
    name: &FileName,
) -> Result<Reply, OpError> {
    let position = DentryPosition { parent, name };
    let directory = names::directory(txn, parent)?;
    if names::entry(txn, position)?.is_some() {
        return Err(Errno::EEXIST.into());
    }
    if !txn.owns(id.slot()) {
        return Err(Errno::EXDEV.into());
    }
    let orphan = orphan::find(txn, id)?.filter(|orphan| orphan.holder == session).ok_or(Errno::ENOENT)?;
    // Any other free orphan may be partly reclaimed.
    if session == SessionId::LEADER && !late_removal::may_undo(&orphan, parent, name) {
        return Err(Errno::ENOENT.into());
    }
    let head = names::existing_head(txn, id)?;
    debug_assert!(head.nlink == 0 && !head.is_dir());
    damage::refuse_damaged(&head)?;
    // No walk of a tree finds an orphan, so it has missed changes of its directory's project.
    border::check_rename(txn, (id, &head), head.project, directory.project)?.apply(txn, id, &head)?;
    orphan::delete_record(txn, id, session);
    names::put_dentry(txn, position, id, head.kind);
    names::touch(txn, parent, 1, 0)?;
    let now = txn.now();
    let head = &mut txn.inode_mut(id)?.head;
    head.nlink = 1;
    head.parent = position.as_link(&directory).parent;
    head.ctime = now;
    Ok(Reply::Inode(head.attr(id)))
}
