//! Changes of names under a condition: whole files, renames and unlinks.
//!
//! Invariants: no other change comes between the check and its change. A file that loses its last
//! name lives until the leader has asked all clients, the sender too.

use std::collections::BTreeSet;

use pando_types::command::{Create, Expected, NewNode, Publish, PublishedContent, PublishedFile, Rename};
use pando_types::project::Amount;
use pando_types::{Attr, Errno, Extent, FileName, InodeId, Reply, SessionId};

use super::names::{self, DentryPosition};
use super::quota::Growth;
use super::{OpError, create, extents, rename, segments, unlink, xattr};
use crate::error::Corrupt;
use crate::keys::foreign;
use crate::keys::inode::Head;
use crate::kv::View;
use crate::txn::Txn;

/// The errors of a rename, and those of [`Expected`].
pub(super) fn rename_if<V: View>(txn: &mut Txn<'_, V>, names: &Rename, expected: Expected) -> Result<Reply, OpError> {
    check(txn, DentryPosition { parent: names.new_parent, name: &names.new_name }, expected)?;
    txn.keeps_orphans = true;
    rename::rename(txn, SessionId::LEADER, names)
}

/// The errors of an unlink, and those of [`Expected`].
pub(super) fn unlink_if<V: View>(
    txn: &mut Txn<'_, V>,
    parent: InodeId,
    name: &FileName,
    expected: Expected,
) -> Result<Reply, OpError> {
    check(txn, DentryPosition { parent, name }, expected)?;
    txn.keeps_orphans = true;
    unlink::unlink(txn, SessionId::LEADER, parent, name, None)
}

/// Returns the inode that has the name, if that is as expected.
fn check<V: View>(
    txn: &mut Txn<'_, V>,
    position: DentryPosition<'_>,
    expected: Expected,
) -> Result<Option<(InodeId, Head)>, OpError> {
    names::require_reported(txn, position)?;
    names::directory(txn, position.parent)?;
    // The inode may be in another shard, so it is read only if the dentry does not decide.
    let id = match (expected, names::entry(txn, position)?) {
        (Expected::Nothing, Some(_)) => return Err(Errno::EEXIST.into()),
        (Expected::Content { .. }, None) => return Err(Errno::ENOENT.into()),
        (Expected::Content { inode, .. }, Some((id, _))) if id != inode => return Err(Errno::EAGAIN.into()),
        (_, None) => return Ok(None),
        (_, Some((id, _))) => id,
    };
    match (expected, names::linked(txn, id)?) {
        (Expected::Content { version, .. }, head) if head.version != version => Err(Errno::EAGAIN.into()),
        (_, head) => Ok(Some((id, head))),
    }
}

/// ENOENT, ENOTDIR, EINVAL, EDQUOT, ENOSPC. For each file: EISDIR, and the errors of [`Expected`].
pub(super) fn publish<V: View>(txn: &mut Txn<'_, V>, publish: &Publish) -> Result<Reply, OpError> {
    publish.validate()?;
    let directory = names::directory(txn, publish.parent)?;
    extents::refuse_full_shard(txn)?;
    let (mut checked, mut amount, mut foreign_ids) = (Vec::new(), Amount::ZERO, BTreeSet::new());
    let mut wants = Vec::new();
    for file in &publish.files {
        if let PublishedContent::Foreign(id, _) = file.content
            && (!foreign_ids.insert(id) || segments::is_known(txn, id)?)
        {
            return Err(Errno::EINVAL.into());
        }
        checked.push(match check(txn, DentryPosition { parent: publish.parent, name: &file.name }, file.expected) {
            Ok(Some((_, head))) if head.is_dir() => Err(Errno::EISDIR),
            Ok(Some(old)) if is_kept(txn, (publish, &directory), file, old)? => Err(Errno::EEXIST),
            Ok(replaced) => {
                amount += Amount { inodes: 1, bytes: file.content.bytes() };
                Ok(replaced.map(|(id, _)| id))
            }
            Err(OpError::Refused(errno)) => Err(errno),
            // The other shards are asked for all files at once.
            Err(OpError::Wants(more)) => {
                wants.extend(more);
                continue;
            }
            Err(other) => return Err(other),
        });
    }
    if !wants.is_empty() {
        return Err(OpError::Wants(wants));
    }
    Growth::new(directory.project, amount).require(txn)?;
    txn.keeps_orphans = true;
    let mut results = Vec::with_capacity(checked.len());
    for (file, replaced) in publish.files.iter().zip(checked) {
        results.push(match replaced {
            Ok(replaced) => Ok(put_file(txn, (publish, &directory), file, replaced)?),
            Err(errno) => Err(errno),
        });
    }
    Ok(Reply::Committed(results))
}

/// Whether [`Expected::Unprotected`] keeps `file` from replacing an inode.
fn is_kept<V: View>(
    txn: &Txn<'_, V>,
    (publish, directory): (&Publish, &Head),
    file: &PublishedFile,
    (id, head): (InodeId, Head),
) -> Result<bool, OpError> {
    if file.expected != Expected::Unprotected {
        return Ok(false);
    }
    // The attributes of an inode in another shard cannot be read, so each one counts.
    let has_own_xattr = match &file.xattr {
        Some((name, _)) if txn.owns(id.slot()) => xattr::get(txn, id, name.as_bytes())?.is_some(),
        _ => false,
    };
    let has_other_xattrs = head.xattrs > has_own_xattr.into();
    Ok(has_other_xattrs || !create::has_same_permissions(txn, &new_file(publish, file), directory, &head)?)
}

fn new_file(publish: &Publish, file: &PublishedFile) -> Create {
    let &Publish { parent, mode, umask, uid, gid, .. } = publish;
    Create { parent, name: file.name.clone(), node: NewNode::File, mode, umask, uid, gid }
}

fn put_file<V: View>(
    txn: &mut Txn<'_, V>,
    (publish, directory): (&Publish, &Head),
    file: &PublishedFile,
    replaced: Option<InodeId>,
) -> Result<Attr, OpError> {
    let parent = publish.parent;
    if let Some(replaced) = replaced {
        let position = DentryPosition { parent, name: &file.name };
        names::remove_dentry(txn, position);
        names::touch(txn, parent, -1, 0)?;
        names::drop_link(txn, replaced, position.as_link(directory), SessionId::LEADER, None)?;
    }
    let Reply::Inode(Attr { inode: id, .. }) = create::create(txn, &new_file(publish, file))? else {
        return Err(Corrupt("a published file was not created".into()).into());
    };
    let size = file.content.bytes();
    Growth::new(directory.project, Amount::bytes(size)).spend(txn)?;
    match &file.content {
        PublishedContent::Inline(bytes) => extents::put_inline(txn, id, bytes)?,
        PublishedContent::Foreign(segment, object) => {
            extents::put(txn, id, &Extent { offset: 0, length: size, segment: *segment, segment_offset: 0 })?;
            segments::add(txn, *segment, size, size);
            txn.put(foreign::key(*segment), foreign::encode(object));
        }
    }
    if let Some((name, value)) = &file.xattr {
        xattr::put(txn, id, name.as_bytes(), value)?;
    }
    let head = &mut txn.inode_mut(id)?.head;
    (head.size, head.mtime) = (size, file.mtime.unwrap_or(head.mtime));
    Ok(head.attr(id))
}
