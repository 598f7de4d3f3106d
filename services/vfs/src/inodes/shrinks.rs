//! Records which files have shrunk elsewhere, so that the kernel may still have too large a size.
//!
//! Not here: lowering that size (`fs/pages.rs`).
//! Invariant: a shrink stays unconfirmed until the kernel has its size, so every concurrent caller
//! checks.

use pando_types::InodeId;

use super::Inodes;

/// A shrink that the kernel may have missed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UnconfirmedShrink {
    number: u32,
    /// The kernel's size should not be larger.
    pub(crate) size: u64,
}

#[derive(Default)]
pub(super) struct Shrinks {
    /// The largest size that the kernel has got from a reply or a write since the last shrink.
    largest_size: u64,
    /// The numbers of the last shrink, and of the last confirmed one.
    last: u32,
    confirmed: u32,
}

impl Shrinks {
    /// Records the size in a reply.
    pub(super) fn note_size(&mut self, size: u64) {
        if size < self.largest_size {
            self.last = self.last.wrapping_add(1);
        }
        self.largest_size = size;
    }
}

impl Inodes {
    /// Records that the kernel's size may be `end` or more.
    pub(crate) fn note_extended(&self, inode: InodeId, end: u64) {
        if let Some(mut record) = self.record_mut(inode) {
            record.shrinks.largest_size = record.shrinks.largest_size.max(end);
        }
    }

    /// Records a truncation by this mount. The kernel always accepts that size.
    pub(crate) fn note_truncated(&self, inode: InodeId, size: u64) {
        if let Some(mut record) = self.record_mut(inode) {
            record.shrinks.largest_size = size;
            record.shrinks.confirmed = record.shrinks.last;
        }
    }

    pub(crate) fn unconfirmed_shrink(&self, inode: InodeId) -> Option<UnconfirmedShrink> {
        let shrinks = &self.record(inode)?.shrinks;
        (shrinks.last != shrinks.confirmed)
            .then_some(UnconfirmedShrink { number: shrinks.last, size: shrinks.largest_size })
    }

    /// Records that the kernel has the size of this shrink, or a newer one.
    pub(crate) fn confirm_shrink(&self, inode: InodeId, shrink: UnconfirmedShrink) {
        if let Some(mut record) = self.record_mut(inode) {
            record.shrinks.confirmed = shrink.number;
        }
    }
}
