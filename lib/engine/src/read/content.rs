//! Where a file's bytes are, and a symbolic link's target.

use std::ops::ControlFlow;

use pando_types::limits::EXTENTS_PER_PAGE_MAX;
use pando_types::request::Content;
use pando_types::{Errno, Extent, FileKind, InodeId};

use super::inode::head_and_tail;
use crate::error::{Corrupt, EngineError, ReadError};
use crate::keys::inode::Head;
use crate::keys::{after, extent};
use crate::kv::View;

/// Attributes, inline data, and one page of the extents that end after `offset`. EISDIR, or EINVAL
/// for other non-regular files.
pub fn content(view: &impl View, inode: InodeId, offset: u64) -> Result<Content, ReadError> {
    content_of(view, inode, head_and_tail(view, inode)?, offset)
}

/// Like [`content`], for an inode that was read from the same view.
pub(super) fn content_of(
    view: &impl View,
    inode: InodeId,
    (head, inline): (Head, Vec<u8>),
    offset: u64,
) -> Result<Content, ReadError> {
    match head.kind {
        FileKind::File => {}
        FileKind::Directory => return Err(Errno::EISDIR.into()),
        _ => return Err(Errno::EINVAL.into()),
    }
    let mut content = Content { attr: head.attr(inode), inline, extents: Vec::new(), more: false };
    if head.allocated > content.inline.len() as u64 {
        (content.extents, content.more) = extents(view, inode, offset)?;
    }
    Ok(content)
}

/// The extent that begins before `offset` and ends after it.
pub(crate) fn extent_across(view: &impl View, inode: InodeId, offset: u64) -> Result<Option<Extent>, EngineError> {
    // A search backwards is slow, and most reads and truncations begin here.
    if offset == 0 {
        return Ok(None);
    }
    let Some((key, value)) = view.last(&extent::prefix(inode), &extent::key(inode, offset))? else { return Ok(None) };
    let (_, before, _) = extent::decode(&key, &value)?;
    Ok((before.end() > offset).then_some(before))
}

fn extents(view: &impl View, inode: InodeId, offset: u64) -> Result<(Vec<Extent>, bool), ReadError> {
    let mut extents = Vec::from_iter(extent_across(view, inode, offset)?);
    let mut more = false;
    let mut damage: Option<Corrupt> = None;
    view.scan(&extent::key(inode, offset), &after(&extent::prefix(inode)), &mut |key, value| {
        if extents.len() == EXTENTS_PER_PAGE_MAX {
            more = true;
            return ControlFlow::Break(());
        }
        match extent::decode(key, value) {
            Ok((_, next, _)) => extents.push(next),
            Err(error) => damage = Some(error),
        }
        if damage.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    damage.map_or(Ok((extents, more)), |error| Err(error.into()))
}

/// A symbolic link's target. EINVAL for anything else.
pub fn readlink(view: &impl View, inode: InodeId) -> Result<Vec<u8>, ReadError> {
    match head_and_tail(view, inode)? {
        (head, target) if head.kind == FileKind::Symlink => Ok(target),
        _ => Err(Errno::EINVAL.into()),
    }
}
