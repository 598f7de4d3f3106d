//! Drops a file's uncommitted changes, and records which bytes the file lacks then.
//!
//! Not here: the calls that report a loss (`file/losses.rs`).
//! Invariant: no accepted byte is dropped without a record.

use pando_types::request::UnsavedByte;
use pando_types::{FsError, RangeSet, SegmentId};

use crate::file::losses::{self, Loss, LossEvent};
use crate::file::state::FileState;
use crate::file::state::pending::PendingChange;
use crate::file::state::phase::Setback;

impl FileState {
    /// Drops all uncommitted changes, and refuses new ones until the file is truncated to zero.
    pub(crate) fn mark_lost(&mut self) {
        self.mark_lost_by(losses::lost_bytes());
    }

    /// The same, with the error that the calls get.
    pub(crate) fn mark_lost_by(&mut self, error: FsError) {
        self.discard(error);
        self.setback = Some(Setback::Lost);
    }

    pub(crate) fn is_lost(&self) -> bool {
        matches!(self.setback, Some(Setback::Lost))
    }

    /// At a failed last close: records the changes as lost, and only awaits the end of the active
    /// commit. Sent much later, they could overwrite the work of a job that was restarted
    /// elsewhere. Returns false if no commit is active.
    pub(crate) fn abandon(&mut self) -> bool {
        self.is_abandoned = self.active.is_some();
        if self.is_abandoned {
            self.record_loss(losses::lost_bytes());
        }
        self.is_abandoned
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned
    }

    pub(crate) fn drop_abandoned(&mut self) {
        if std::mem::take(&mut self.is_abandoned) {
            assert!(self.active.is_none(), "the commit has ended");
            self.discard(losses::lost_bytes());
        }
    }

    /// Drops all uncommitted changes. The calls that need them fail with `error`.
    pub(super) fn discard(&mut self, error: FsError) {
        let ranges = self.lost_ranges();
        self.pending = PendingChange::default();
        self.active = None;
        self.record_ranges(ranges, error);
        self.dirty.clear();
        self.sealed.clear();
        self.forget_replaced_content();
        self.content.forget(self.attr.version);
        self.changed = None;
        self.version_at_close = None;
        self.observe_deferred();
    }

    /// Records all uncommitted changes of the content as lost.
    pub(crate) fn record_loss(&mut self, error: FsError) {
        let loss = self.loss(self.lost_ranges(), error);
        self.events.push(LossEvent::Dropped(loss));
    }

    pub(super) fn written_ranges(&self) -> RangeSet {
        let mut ranges = self.dirty.written().clone();
        for piece in self.sealed.iter() {
            ranges.insert(piece.offset, piece.offset + piece.length);
        }
        ranges
    }

    /// A file that has only grown, as by `ftruncate`, lacks its last byte too.
    fn lost_ranges(&self) -> RangeSet {
        let mut ranges = self.unsaved_ranges();
        if self.size() > self.attr.size {
            ranges.insert(self.size() - 1, self.size());
        }
        ranges
    }

    pub(super) fn unsaved_ranges(&self) -> RangeSet {
        let mut ranges = self.written_ranges();
        for pending in self.all_pending() {
            // Without its truncation or its hole, the file shows old bytes there.
            if let Some(cut) = pending.cut {
                ranges.insert(cut, self.committed_size_max());
            }
            ranges.merge(&pending.punched);
        }
        ranges
    }

    /// A byte that the file lacks now, and that a commit of its changes brings.
    pub(crate) fn unsaved_byte(&self) -> Option<UnsavedByte> {
        let first = self.unsaved_ranges().first()?;
        let is_cut = self.all_pending().any(|pending| pending.cut.is_some_and(|cut| cut <= first));
        let offset = if is_cut || !self.touches_appended(first + 1) { Some(first) } else { None };
        Some(UnsavedByte { offset, version: self.attr.version })
    }

    /// Records these ranges as lost. The uncommitted changes stay.
    pub(crate) fn record_ranges(&mut self, ranges: RangeSet, error: FsError) {
        let loss = Loss { precedes_commit: !self.is_clean(), ..self.loss(ranges, error) };
        self.events.push(LossEvent::Dropped(loss));
    }

    fn loss(&self, ranges: RangeSet, error: FsError) -> Loss {
        Loss { error, is_after_close: self.is_closed_early(), ..Loss::new(ranges, self.directory) }
    }

    /// The uncommitted ranges whose bytes lie in a segment.
    pub(crate) fn ranges_in(&self, segment: SegmentId) -> RangeSet {
        let mut ranges = RangeSet::default();
        for piece in self.sealed.iter() {
            if piece.block.location().is_some_and(|location| location.segment == segment) {
                ranges.insert(piece.offset, piece.offset + piece.length);
            }
        }
        ranges
    }
}
