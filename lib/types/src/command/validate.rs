//! Checks a command from a client: sender, sizes, counts and ranges.
//!
//! Not here: checks against the state (engine).
//! Invariant: a valid command fits in a log entry, is one that clients may send, and commits only
//! segments of its own session.

use std::collections::{HashMap, HashSet};

use super::delegation::{Delivery, LocalChange};
use super::facts::{Bulk, SentBy};
use super::{Commit, CommitContent, Create, Envelope, FileCommit, NewNode, Publish, PublishedContent};
use crate::attr::{AttrChange, MODE_BITS};
use crate::error::Errno;
use crate::extent::Extent;
use crate::ids::{SegmentId, SessionId};
use crate::limits::{
    CHANGES_PER_DELIVERY_MAX, ENTRY_BYTES_MAX, EXTENTS_PER_COMMIT_MAX, FILE_BYTES_MAX, FILES_PER_COMMIT_MAX,
    FILES_PER_PUBLISH_MAX, INLINE_BYTES_MAX, SEGMENT_BYTES_MAX, SYMLINK_BYTES_MAX, XATTR_VALUE_BYTES_MAX,
};

impl Envelope {
    /// Checks that a client may send this. The error is the one that the system call reports.
    pub fn validate(&self) -> Result<(), Errno> {
        let (facts, session) = (self.command.facts(), self.op.session);
        refuse(session == SessionId::LEADER || facts.sender != SentBy::Client, Errno::EPERM)?;
        facts.validity?;
        match facts.bulk {
            Some(Bulk::Commit(files)) => commit(files, session)?,
            Some(Bulk::Delivery(changes)) => delivery(changes, session)?,
            None => {}
        }
        refuse(facts.encoded_bytes_max > ENTRY_BYTES_MAX, Errno::E2BIG)
    }
}

impl Publish {
    /// The checks that need no state. Does not allocate.
    pub fn validate(&self) -> Result<(), Errno> {
        refuse(self.files.len() > FILES_PER_PUBLISH_MAX, Errno::E2BIG)?;
        refuse((self.mode | self.umask) & !MODE_BITS != 0, Errno::EINVAL)?;
        refuse(!self.files.is_sorted_by(|one, next| one.name < next.name), Errno::EINVAL)?;
        self.files.iter().try_for_each(|file| {
            let has_valid_content = match &file.content {
                PublishedContent::Inline(bytes) => bytes.len() <= INLINE_BYTES_MAX,
                PublishedContent::Foreign(id, object) => {
                    id.is_foreign() && id.slot() == self.parent.slot() && object.is_valid()
                }
            };
            let has_valid_xattr = file.xattr.as_ref().is_none_or(|(name, value)| {
                let rest = name.as_bytes().strip_prefix(b"trusted.");
                rest.is_some_and(|rest| !rest.is_empty()) && value.len() <= XATTR_VALUE_BYTES_MAX
            });
            refuse(!has_valid_content || !has_valid_xattr, Errno::EINVAL)
        })
    }
}

fn delivery(delivery: &Delivery, session: SessionId) -> Result<(), Errno> {
    refuse(delivery.changes.len() > CHANGES_PER_DELIVERY_MAX, Errno::E2BIG)?;
    delivery.changes.iter().try_for_each(|delivered| match &delivered.change {
        LocalChange::Create { create: new, .. } | LocalChange::CreateGuarded { create: new, .. } => create(new),
        LocalChange::SetAttr { change, .. } => attr_change(change),
        LocalChange::CommitGuarded(files, _, guards) if guards.len() != files.files.len() => Err(Errno::EINVAL),
        LocalChange::Commit(files) | LocalChange::CommitGuarded(files, None, _) => commit(files, session),
        LocalChange::CommitLogged(files, object) | LocalChange::CommitGuarded(files, Some(object), _) => {
            object.segment_in(files).and_then(|_| commit(files, session))
        }
        LocalChange::Remove { .. } | LocalChange::RemoveGuarded { .. } | LocalChange::Rename { .. } => Ok(()),
    })
}

pub(super) fn create(create: &Create) -> Result<(), Errno> {
    refuse((create.mode | create.umask) & !MODE_BITS != 0, Errno::EINVAL)?;
    if let NewNode::Symlink { target } = &create.node { symlink_target(target) } else { Ok(()) }
}

fn symlink_target(target: &[u8]) -> Result<(), Errno> {
    refuse(target.is_empty(), Errno::ENOENT)?;
    refuse(target.len() > SYMLINK_BYTES_MAX, Errno::ENAMETOOLONG)?;
    refuse(target.contains(&0), Errno::EINVAL)
}

pub(super) fn attr_change(change: &AttrChange) -> Result<(), Errno> {
    refuse(change.mode.is_some_and(|m| m & !MODE_BITS != 0), Errno::EINVAL)
}

fn commit(commit: &Commit, session: SessionId) -> Result<(), Errno> {
    refuse(commit.files.len() > FILES_PER_COMMIT_MAX, Errno::E2BIG)?;
    // An overwritten file of up to 128 GiB is committed at once, with a segment for each extent.
    refuse(commit.segments.len() > EXTENTS_PER_COMMIT_MAX, Errno::E2BIG)?;
    refuse(commit.has_foreign_segment(session), Errno::ESTALE)?;
    refuse(commit.segments.iter().any(|s| s.length == 0 || s.length > SEGMENT_BYTES_MAX as u64), Errno::EINVAL)?;
    let segments: HashMap<SegmentId, u64> = commit.segments.iter().map(|s| (s.id, s.length)).collect();
    refuse(segments.len() != commit.segments.len(), Errno::EINVAL)?;
    let mut inodes = HashSet::new();
    let (mut extents, mut punched) = (0, 0);
    for file in &commit.files {
        refuse(!inodes.insert(file.inode), Errno::EINVAL)?;
        punched += file.punch.len();
        extents += file_commit(file, |extent| {
            if extent.segment.slot() != file.inode.slot() {
                return false;
            }
            let length = segments.get(&extent.segment).copied().unwrap_or(0);
            extent.segment_offset.checked_add(extent.length).is_some_and(|end| end <= length)
        })?;
    }
    refuse(extents.max(punched) > EXTENTS_PER_COMMIT_MAX, Errno::E2BIG)
}

/// Returns the number of extents.
fn file_commit(file: &FileCommit, in_segment: impl Fn(&Extent) -> bool) -> Result<usize, Errno> {
    attr_change(&file.change)?;
    refuse(file.size > FILE_BYTES_MAX || file.cut.is_some_and(|c| c > FILE_BYTES_MAX), Errno::EFBIG)?;
    let range = |offset: u64, length: u64| {
        refuse(length == 0, Errno::EINVAL)?;
        refuse(offset.checked_add(length).is_none_or(|end| end > FILE_BYTES_MAX), Errno::EFBIG)
    };
    file.punch.iter().try_for_each(|p| range(p.offset, p.length))?;
    refuse(file.content.inline().len() > INLINE_BYTES_MAX, Errno::EINVAL)?;
    if let CommitContent::Appended { from, length, .. } = &file.content {
        range(*from, *length)?;
    }
    let extents = file.content.extents();
    let mut end = 0;
    for extent in extents {
        range(extent.offset, extent.length)?;
        refuse(extent.offset < end || !in_segment(extent), Errno::EINVAL)?;
        end = extent.end();
    }
    Ok(extents.len())
}

pub(super) fn refuse(bad: bool, errno: Errno) -> Result<(), Errno> {
    if bad { Err(errno) } else { Ok(()) }
}

#[cfg(test)]
#[path = "validate_test.rs"]
mod tests;
