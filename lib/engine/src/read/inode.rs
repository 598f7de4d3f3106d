//! Reads of one inode: attributes, delegation and fragment map.

use pando_types::caller::Caller;
use pando_types::{Attr, Errno, Fragments, InodeId, SessionId};

use crate::error::ReadError;
use crate::keys::delegation::Delegation;
use crate::keys::inode::{self, DELEGATED, Head};
use crate::kv::View;

/// The attributes of an inode, without those of its fragments. ENOENT.
pub fn getattr(view: &impl View, inode: InodeId) -> Result<Attr, ReadError> {
    head(view, inode).map(|head| head.attr(inode))
}

/// Refuses a directory that is delegated to a session other than the caller's.
pub fn refuse_delegated(view: &impl View, inode: InodeId, caller: &Caller) -> Result<(), ReadError> {
    let (head, tail) = head_and_tail(view, inode)?;
    if head.flags & DELEGATED == 0 {
        return Ok(());
    }
    match Delegation::decode(&tail)? {
        Some(Delegation { holder, .. }) if holder != caller.session => {
            Err(ReadError::Held { directory: inode, holder })
        }
        _ => Ok(()),
    }
}

/// The last delegation of a directory, also if it is revoked. `None` for a missing inode too.
pub fn delegation(view: &impl View, inode: InodeId) -> Result<Option<Delegation>, ReadError> {
    let Some(value) = view.get(&inode::key(inode))? else { return Ok(None) };
    Ok(inode::Inode::decode(&value)?.delegation()?)
}

/// Whether a directory is delegated to this session.
pub fn is_delegated_to(view: &impl View, inode: InodeId, session: SessionId) -> bool {
    matches!(refuse_delegated(view, inode, &Caller::LEADER), Err(ReadError::Held { holder, .. }) if holder == session)
}

/// The directory whose lease covers an inode's attributes: the inode itself, or a file's parent.
/// `None` for a missing inode or an orphan.
pub fn covering_directory(view: &impl View, inode: InodeId) -> Result<Option<InodeId>, ReadError> {
    covering_leases(view, inode).map(|[directory, _]| directory)
}

/// The client leases that may cover an inode's attributes: its [`covering_directory`], and that of
/// a file with several names. A client may have seen the file when it still had several.
pub fn covering_leases(view: &impl View, inode: InodeId) -> Result<[Option<InodeId>; 2], ReadError> {
    let Some(value) = view.get(&inode::key(inode))? else { return Ok([None; 2]) };
    let (head, _) = Head::decode(&value)?;
    if head.is_dir() {
        return Ok([Some(inode), None]);
    }
    Ok([Some(head.parent).filter(|parent| *parent != InodeId(0)), Some(inode.links_lease())])
}

/// Whether a client lease can cover this inode: it is an unfragmented directory or a fragment.
pub fn is_leasable(view: &impl View, inode: InodeId) -> Result<bool, ReadError> {
    let head = head(view, inode)?;
    Ok(head.is_dir() && !head.is_fragmented())
}

/// The attributes and the fragment map, with one read. ENOENT.
pub fn getattr_and_map(view: &impl View, inode: InodeId) -> Result<(Attr, Option<Fragments>), ReadError> {
    let value = view.get(&inode::key(inode))?.ok_or(Errno::ENOENT)?;
    let (head, tail) = Head::decode(&value)?;
    Ok((head.attr(inode), inode::map(&head, tail)?))
}

/// The fragment map, if the directory is fragmented. ENOENT.
pub fn fragment_map(view: &impl View, directory: InodeId) -> Result<Option<Fragments>, ReadError> {
    getattr_and_map(view, directory).map(|(_, map)| map)
}

/// Whether the inode is a directory that is neither fragmented nor a fragment.
pub fn is_unfragmented_directory(view: &impl View, inode: InodeId) -> Result<bool, ReadError> {
    let value = view.get(&inode::key(inode))?;
    let head = value.map(|value| Head::decode(&value).map(|(head, _)| head)).transpose()?;
    Ok(head.is_some_and(|head| head.is_dir() && !head.is_fragmented() && head.directory(inode) == inode))
}

/// Whether the inode exists and is a fragment.
pub fn is_fragment(view: &impl View, inode: InodeId) -> Result<bool, ReadError> {
    let Some(value) = view.get(&inode::key(inode))? else { return Ok(false) };
    Ok(Head::decode(&value)?.0.directory(inode) != inode)
}

/// The fixed part alone.
pub(super) fn head(view: &impl View, inode: InodeId) -> Result<Head, ReadError> {
    let value = view.get(&inode::key(inode))?.ok_or(Errno::ENOENT)?;
    Ok(Head::decode(&value)?.0)
}

/// The head and the tail. The tail reuses the allocation of the value.
pub(super) fn head_and_tail(view: &impl View, inode: InodeId) -> Result<(Head, Vec<u8>), ReadError> {
    let mut value = view.get(&inode::key(inode))?.ok_or(Errno::ENOENT)?;
    let (head, tail) = Head::decode(&value)?;
    let fixed = value.len() - tail.len();
    value.drain(..fixed);
    Ok((head, value))
}
