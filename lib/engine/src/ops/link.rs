//! Link: creates a hard link.

use pando_types::limits::LINKS_MAX;
use pando_types::{Errno, FileName, InodeId, Reply};

use super::names::{self, DentryPosition};
use super::{OpError, border};
use crate::kv::View;
use crate::txn::Txn;

/// ENOENT (also for an orphan), ENOTDIR, EEXIST, EPERM (a directory), EMLINK, EXDEV.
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
    border::check_link(txn.projects(), &head, directory.project)?.apply(txn, id, &head)?;
    names::put_dentry(txn, position, id, head.kind);
    names::touch(txn, parent, 1, 0)?;
    names::add_link(txn, id, position.as_link(&directory))?;
    let head = names::head(txn, id)?.ok_or(Errno::ENOENT)?;
    Ok(Reply::Inode(head.attr(id)))
}
