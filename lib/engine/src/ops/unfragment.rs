//! Moves the names of a small directory back from its fragments.
//!
//! Invariant: the directory's combined attributes do not change.

use pando_types::intent::Want;
use pando_types::limits::NAMES_PER_UNFRAGMENT_MAX;
use pando_types::project::ProjectState;
use pando_types::{Errno, FileKind, FileName, Fragments, InodeId, Reply};

use super::names::{self, DentryPosition};
use super::{OpError, detach, fragment, unlink};
use crate::keys::inode::IS_FRAGMENTED;
use crate::kv::View;
use crate::txn::Txn;

/// ENOENT, ENOTDIR, EINVAL. EAGAIN if the directory has other names, or other work goes on in it.
pub(super) fn unfragment<V: View>(txn: &mut Txn<'_, V>, id: InodeId, all: &[FileName]) -> Result<Reply, OpError> {
    if !txn.owns(id.slot()) {
        return Ok(Reply::Elsewhere);
    }
    if all.len() > NAMES_PER_UNFRAGMENT_MAX || !all.is_sorted_by(|one, next| one < next) {
        return Err(Errno::EINVAL.into());
    }
    let head = names::directory(txn, id)?;
    let Some(map) = fragment::own_map(txn, id)? else { return Ok(Reply::Done) };
    // A walk that gives a tree its project could miss a name in both places.
    let may_be_walked = txn
        .projects()
        .rows
        .values()
        .any(|project| !matches!(project.state, ProjectState::Ready | ProjectState::Retired(_)));
    if may_be_walked || txn.locks().frozen_upto(id).is_some() || detach::is_detached(txn, id)? {
        return Err(Errno::EAGAIN.into());
    }
    let parts = fragment::parts(txn, id, &head)?;
    if parts.iter().map(|(_, part)| part.size).sum::<u64>() != all.len() as u64 {
        return Err(Errno::EAGAIN.into());
    }
    for (position, inode, kind) in entries(txn, id, &map, all)? {
        names::remove_dentry(txn, position);
        names::put_dentry(txn, DentryPosition { parent: id, ..position }, inode, kind);
    }
    let whole = txn.inode_mut(id)?;
    whole.head.flags &= !IS_FRAGMENTED;
    whole.tail.clear();
    for (_, part) in &parts {
        whole.head.size += part.size;
        whole.head.nlink += part.nlink - 2;
        whole.head.mtime = whole.head.mtime.max(part.mtime);
        whole.head.ctime = whole.head.ctime.max(part.ctime);
        whole.head.version += part.version;
    }
    parts.into_iter().try_for_each(|(part, _)| unlink::remove_directory(txn, part))?;
    Ok(Reply::Done)
}

/// The dentries of the names. Asks for all that other shards have at once.
fn entries<'a, V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    map: &Fragments,
    all: &'a [FileName],
) -> Result<Vec<(DentryPosition<'a>, InodeId, FileKind)>, OpError> {
    let mut found = Vec::new();
    let mut wants: Vec<Want> = Vec::new();
    for name in all {
        let position = DentryPosition { parent: map.home(id, name), name };
        match names::entry(txn, position) {
            Err(OpError::Wants(more)) => wants.extend(more),
            entry => found.push(entry?.map(|(inode, kind)| (position, inode, kind)).ok_or(Errno::EAGAIN)?),
        }
    }
    if wants.is_empty() { Ok(found) } else { Err(OpError::Wants(wants)) }
}
