//! The parts of a file's state that concern quotas: its growth, and dropping refused changes.
//!
//! Invariant: after a refusal, a program that goes on writing cannot mix its new bytes with the old
//! content, or leave a hole where its dropped bytes were.

use pando_types::command::AttrChange;
use pando_types::{Errno, ErrorKind, FsError};

use crate::file::handle::HandleId;
use crate::file::state::FileState;
use crate::file::state::phase::{Refusal, Setback};

/// The error of a write or a commit that does not fit.
pub(crate) fn exceeded() -> FsError {
    let detail = "a quota is full; delete files or raise it; `pando quota get` shows it".into();
    FsError { kind: ErrorKind::User, errno: Errno::EDQUOT, detail }
}

impl FileState {
    /// Whether a write may add to the bytes that the file occupies.
    pub(crate) fn may_grow(&self, from: u64, to: u64) -> bool {
        let is_untouched = self.attr.allocated >= self.attr.size && !self.pending.rewrites();
        let is_overwrite = is_untouched && to <= self.attr.size || self.dirty.written().contains(from, to);
        from < to && !is_overwrite
    }

    /// A lower bound on the bytes that the next commit adds to the file, if `[from, to)` is written
    /// too. During a commit it is only an estimate.
    pub(crate) fn growth_min(&self, from: u64, to: u64) -> u64 {
        let mut written = self.written_ranges();
        written.insert(from, to);
        let (size, allocated) = (self.attr.size, self.attr.allocated);
        let kept = size.min(self.pending.cut.unwrap_or(u64::MAX));
        let removed = allocated.min((size - kept).saturating_add(self.pending.punched.bytes()));
        let beyond: u64 = written.iter().map(|(from, to)| to.saturating_sub(from.max(kept))).sum();
        // Either all old bytes are overwritten, or the bytes beyond the old end are new.
        written.bytes().saturating_sub(allocated).max(beyond.saturating_sub(removed))
    }

    /// Makes a refused commit pending again, if it may succeed at a second try: because there is
    /// more room, or because the file has been emptied since. Otherwise drops all new content and
    /// returns false.
    pub(crate) fn retry_refused(&mut self, has_more_room: bool, last_handle: HandleId) -> bool {
        let may_succeed = has_more_room || self.pending.cut == Some(0);
        let mut all = self.active.as_ref().map(|active| active.pending.clone()).unwrap_or_default();
        all.merge(self.pending.clone());
        self.requeue_commit();
        let is_retried = may_succeed && !self.is_lost();
        if !is_retried {
            self.pending = all;
            self.drop_refused(last_handle);
        }
        is_retried
    }

    /// Returns to the committed content. A new owner or mode stays pending.
    pub(crate) fn drop_refused(&mut self, last_handle: HandleId) {
        let AttrChange { mode, uid, gid, .. } = self.pending.change;
        let changed = self.pending.changed;
        self.setback = Some(Setback::Refused(Refusal { last_handle, was_replacing: self.is_replacing() }));
        self.discard(exceeded());
        self.pending.set(&AttrChange { mode, uid, gid, ..AttrChange::default() }, changed);
    }

    /// Whether a write at an offset would continue changes that were dropped. Otherwise the handle
    /// has started anew, and the refusal is forgotten.
    pub(crate) fn continues_refused(&mut self, handle: HandleId, offset: u64) -> bool {
        let Some(Setback::Refused(refusal)) = self.setback else { return false };
        if handle > refusal.last_handle {
            return false;
        }
        let continues = refusal.was_replacing || offset > self.size();
        self.setback.take_if(|_| !continues);
        continues
    }
}
