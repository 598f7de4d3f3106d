//! Uncommitted appends. The server puts their bytes wherever the file ends at the time of the
//! commit.
//!
//! Until then the bytes lie at the end that this client knows. They are shifted when the client
//! learns that another client has changed the size.
//!
//! Invariants:
//! - Appended bytes follow all other content without a gap.
//! - No write at an offset goes inside or after them before they are committed.
//! - A commit holds all bytes of an appending write, or none of them.

use std::time::{Duration, Instant};

use pando_types::command::CommitContent;
use pando_types::{Attr, Timestamp};

use crate::file::handle::HandleId;
use crate::file::state::FileState;
use crate::file::state::pending::PendingChange;
use crate::file::state::phase::UnfinishedAppend;
use crate::memory::budget::MemoryGrant;

/// The kernel splits a large write into pieces of 1 MiB, or up to a page less if the program's
/// buffer is not aligned.
pub(crate) const PIECE_BYTES_MIN: usize = (1 << 20) - 4096;
/// A write counts as complete after this long without a next piece. A piece normally follows within
/// microseconds, and on a very busy machine within tens of milliseconds.
const PIECE_TIME_MAX: Duration = Duration::from_millis(50);

impl FileState {
    /// Records a write at the end of the file.
    pub(crate) fn append(&mut self, data: &[u8], grant: MemoryGrant, now: Timestamp, kill_privileges: bool) {
        self.note_written(self.size(), data);
        self.dirty.write(self.size(), data, grant);
        self.pending.append(data.len() as u64, now, kill_privileges);
        self.failures.is_current = false;
    }

    /// Records that a handle has appended `bytes`. `continues` means that its next bytes belong to
    /// the same write.
    pub(crate) fn appended(&mut self, handle: HandleId, bytes: usize, continues: bool, now: Instant) {
        let until = if continues { None } else { Some(now + PIECE_TIME_MAX) };
        self.unfinished = (continues || bytes >= PIECE_BYTES_MIN).then_some(UnfinishedAppend { handle, until });
    }

    /// Records the end of a write that was announced to continue.
    pub(crate) fn append_ended(&mut self, handle: HandleId) {
        self.unfinished.take_if(|write| write.handle == handle && write.until.is_none());
    }

    /// Marks the last append as complete, because the program has made another call. If `handle` is
    /// given, only an append through that handle is marked.
    pub(crate) fn writes_are_complete(&mut self, handle: Option<HandleId>) {
        let by = |write: &UnfinishedAppend| handle.is_none_or(|handle| handle == write.handle);
        self.unfinished.take_if(|write| write.until.is_some() && by(write));
    }

    pub(crate) fn has_unfinished_append(&self) -> bool {
        self.unfinished.is_some()
    }

    /// Whether a commit would tear a write that appends.
    pub(crate) fn is_being_appended(&self, now: Instant) -> bool {
        self.unfinished.as_ref().is_some_and(|write| write.until.is_none_or(|until| now < until))
    }

    /// Whether the next bytes of this handle may belong to its last write.
    pub(crate) fn continues_append(&self, handle: HandleId, now: Instant) -> bool {
        self.unfinished.as_ref().is_some_and(|write| write.handle == handle) && self.is_being_appended(now)
    }

    /// Whether another handle is in the middle of appending.
    pub(crate) fn is_appended_by_another(&self, handle: HandleId) -> bool {
        self.unfinished.as_ref().is_some_and(|write| write.until.is_none() && write.handle != handle)
    }

    /// Whether a change up to `end` touches appended bytes, whose offset is unknown until their
    /// commit.
    pub(crate) fn touches_appended(&self, end: u64) -> bool {
        let mut size = self.attr.size;
        for pending in self.all_pending() {
            if pending.appended > 0 {
                return end > pending.size_before_append(size);
            }
            size = pending.size_after(size);
        }
        false
    }

    /// Like [`Self::touches_appended`], for a change of the size.
    pub(crate) fn size_touches_appended(&self, size: u64) -> bool {
        size != self.size() && self.touches_appended(size)
    }

    /// Shifts the appended bytes to the new end after the committed size has changed from `before`.
    pub(super) fn follow_size(&mut self, before: u64) {
        if self.pending.appended > 0 {
            let (from, to) = (self.pending.size_before_append(before), self.pending.size_before_append(self.attr.size));
            self.shift(from, to);
        }
    }

    /// Sets the attributes after a commit, and shifts the remaining appended bytes to the new end.
    pub(super) fn set_committed(&mut self, active: &PendingChange, attr: Attr) {
        let before = std::mem::replace(&mut self.attr, attr).size;
        if active.appended > 0 && self.pending.cut.is_none() {
            // The remaining bytes after the start of this append were appended too. They must
            // follow the committed bytes.
            self.shift(active.size_before_append(before), self.attr.size.saturating_sub(active.appended));
        } else {
            self.follow_size(active.size_after(before));
        }
    }

    fn shift(&mut self, from: u64, to: u64) {
        if from != to {
            self.seal_all();
            self.sealed.shift(from, to);
        }
    }

    /// The content of a commit with appended bytes; extents are filled in later.
    pub(super) fn append_content(&self, pending: &PendingChange, inline: Option<Vec<u8>>) -> CommitContent {
        let from = pending.size_before_append(self.attr.size);
        match inline {
            Some(mut bytes) => CommitContent::AppendedInline(bytes.split_off(from as usize)),
            None => CommitContent::Appended { extents: Vec::new(), from, length: pending.appended },
        }
    }
}
