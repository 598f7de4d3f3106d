//! Many names of one directory in one read.

use pando_types::limits::{NAMES_ANSWER_BYTES_MAX, NAMES_PER_READ_MAX};
use pando_types::request::{NameRead, NamedInode, ReadNames};
use pando_types::{Errno, FileKind, InodeId};

use super::content::content_of;
use super::inode::{getattr_and_map, head_and_tail};
use super::{dentry, getxattr};
use crate::error::ReadError;
use crate::keys::inode::DELEGATED;
use crate::keys::slots::Slots;
use crate::kv::View;

/// An upper bound of an encoded extent.
pub(super) const EXTENT_BYTES: usize = 50;

/// One result for each name. ENOENT, ENOTDIR, E2BIG.
pub fn names(view: &impl View, slots: &Slots, parent: InodeId, query: &ReadNames) -> Result<Vec<NameRead>, ReadError> {
    let (directory, map) = getattr_and_map(view, parent)?;
    if directory.kind != FileKind::Directory {
        return Err(Errno::ENOTDIR.into());
    }
    if query.names.len() > NAMES_PER_READ_MAX {
        return Err(Errno::E2BIG.into());
    }
    let (mut results, mut bytes) = (Vec::with_capacity(query.names.len()), 0);
    for name in &query.names {
        results.push(match dentry(view, parent, name)? {
            None if map.as_ref().is_some_and(|map| map.moved.covers(name)) => NameRead::Skipped,
            None => NameRead::Absent,
            Some(found) if bytes > NAMES_ANSWER_BYTES_MAX || !slots.has(found.inode.slot()) => NameRead::Skipped,
            Some(found) => read_inode(view, found.inode, query, &mut bytes)?,
        });
    }
    Ok(results)
}

fn read_inode(view: &impl View, id: InodeId, query: &ReadNames, bytes: &mut usize) -> Result<NameRead, ReadError> {
    let (head, tail) = head_and_tail(view, id)?;
    if head.is_fragmented() || head.flags & DELEGATED != 0 {
        return Ok(NameRead::Skipped);
    }
    let xattr = match query.xattr.as_ref().filter(|_| head.xattrs > 0).map(|name| getxattr(view, id, name)) {
        None | Some(Err(ReadError::Refused(_))) => None,
        Some(value) => Some(value?),
    };
    let has_content = query.content && head.kind == FileKind::File;
    let content = has_content.then(|| content_of(view, id, (head, tail), 0)).transpose()?;
    *bytes += xattr.as_ref().map_or(0, Vec::len);
    *bytes += content.as_ref().map_or(0, |content| content.inline.len() + EXTENT_BYTES * content.extents.len());
    Ok(NameRead::Found(Box::new(NamedInode { attr: head.attr(id), is_plain: head.xattrs == 0, xattr, content })))
}
