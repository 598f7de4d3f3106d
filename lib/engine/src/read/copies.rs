//! Many inodes and whole directories in one read, for a client's cache.
//!
//! Invariant: a copy has nothing that a delegation, a fragment or an intent lock may have changed.

use std::hash::{DefaultHasher, Hash, Hasher};

use pando_types::limits::{COPIED_ENTRIES_MAX, COPIES_PER_READ_MAX, NAMES_ANSWER_BYTES_MAX};
use pando_types::request::{CopyBody, CopyPart, DirectoryEntry, InodeCopy, WantedCopy};
use pando_types::{Errno, FileKind, InodeId, ProjectId};

use super::content::content_of;
use super::inode::head_and_tail;
use super::names::EXTENT_BYTES;
use super::{project, readdir};
use crate::error::ReadError;
use crate::intent_locks::IntentLocks;
use crate::keys::inode::DELEGATED;
use crate::keys::slots::Slots;
use crate::kv::View;

struct CopyReader<'a, V> {
    view: &'a V,
    slots: &'a Slots,
    /// `None` in a snapshot, where neither locks nor delegations apply.
    locks: Option<&'a IntentLocks>,
    project: ProjectId,
    entries: usize,
    bytes: usize,
}

/// One result for each wanted copy. Only those are read that `is_allowed` selects, and that are in
/// the project of `first`, which pays for the request. ENOENT, E2BIG.
pub fn copies(
    view: &impl View,
    slots: &Slots,
    locks: Option<&IntentLocks>,
    first: InodeId,
    wanted: &[WantedCopy],
    is_allowed: impl Fn(WantedCopy) -> bool,
) -> Result<Vec<Option<InodeCopy>>, ReadError> {
    if wanted.len() > COPIES_PER_READ_MAX {
        return Err(Errno::E2BIG.into());
    }
    let mut reader = CopyReader { view, slots, locks, project: project(view, first)?, entries: 0, bytes: 0 };
    let mut copies = Vec::with_capacity(wanted.len());
    for wanted in wanted {
        let copy = if is_allowed(*wanted) { reader.read(*wanted) } else { Ok(None) };
        copies.push(match copy {
            Err(ReadError::Refused(_)) => None,
            copy => copy?,
        });
    }
    Ok(copies)
}

impl<V: View> CopyReader<'_, V> {
    fn is_locked(&self, inode: InodeId) -> bool {
        self.locks.is_some_and(|locks| locks.is_inode_locked(inode) || locks.has_names_in(inode))
    }

    fn read(&mut self, WantedCopy { inode, part }: WantedCopy) -> Result<Option<InodeCopy>, ReadError> {
        if !self.slots.has(inode.slot()) || self.is_locked(inode) || self.bytes > NAMES_ANSWER_BYTES_MAX {
            return Ok(None);
        }
        let (head, tail) = head_and_tail(self.view, inode)?;
        let is_delegated = self.locks.is_some() && head.flags & DELEGATED != 0;
        // A file without a name is freed without a recall.
        if head.is_fragmented() || is_delegated || head.nlink == 0 || project(self.view, inode)? != self.project {
            return Ok(None);
        }
        let attr = head.attr(inode);
        let body = match (part, head.kind) {
            (CopyPart::Directory, FileKind::Directory) => Some(CopyBody::None),
            (CopyPart::Entries { digest }, FileKind::Directory) => self.entries(inode, attr.size, digest)?,
            (CopyPart::File, kind) if kind != FileKind::Directory => Some(CopyBody::None),
            (CopyPart::Content, FileKind::File) => {
                let content = content_of(self.view, inode, (head, tail), 0)?;
                self.bytes += content.inline.len() + EXTENT_BYTES * content.extents.len();
                Some(CopyBody::Content(Box::new(content)))
            }
            (CopyPart::Content, FileKind::Symlink) => {
                self.bytes += tail.len();
                Some(CopyBody::Target(tail))
            }
            _ => None,
        };
        Ok(body.map(|body| InodeCopy { attr, is_plain: head.xattrs == 0, body }))
    }

    fn entries(&mut self, directory: InodeId, count: u64, known: Option<u64>) -> Result<Option<CopyBody>, ReadError> {
        if count > COPIED_ENTRIES_MAX.saturating_sub(self.entries) as u64 {
            return Ok(Some(CopyBody::None));
        }
        let mut entries: Vec<DirectoryEntry> = Vec::new();
        loop {
            let after = entries.last().map(|entry| &entry.name);
            let page = readdir(self.view, self.slots, directory, after, true, u32::MAX)?;
            self.entries += page.entries.len();
            entries.extend(page.entries);
            if self.entries > COPIED_ENTRIES_MAX {
                return Ok(None);
            }
            if page.end {
                break;
            }
        }
        if entries.iter().any(|entry| entry.is_covered() && self.is_locked(entry.inode)) {
            return Ok(None);
        }
        let digest = digest_of(&entries);
        Ok(Some(if known == Some(digest) { CopyBody::SameEntries } else { CopyBody::Entries { digest, entries } }))
    }
}

/// Programs of different versions may disagree, which only sends the entries again.
fn digest_of(entries: &[DirectoryEntry]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for entry in entries {
        let covered = entry.is_covered().then_some((&entry.attr, entry.is_plain));
        (&entry.name, entry.inode, covered).hash(&mut hasher);
    }
    hasher.finish()
}
