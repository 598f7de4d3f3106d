//! Copies a file's small uncommitted changes for a successor, and restores them there.
//!
//! Not here: the journal's types (`phase.rs`), and its shared memory (`file/journal_records.rs`).
//! Invariant: a journal has all uncommitted changes of its file, or it has ended.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use pando_types::{Attr, FileKind, InodeId, SegmentId, Timestamp};

use crate::file::receipt::CommitReceipt;
use crate::file::state::FileState;
use crate::file::state::pending::PendingChange;
use crate::file::state::phase::{
    AcceptedAppend, ActiveCommit, CommitPhase, Journal, JournalData, JournalEntry, JournalHeader, WrittenText,
};
use crate::file::state::sealed::{BlockPiece, BlockStatus, SealedBlock};
use crate::memory::budget::Budget;
use crate::segments::claims::SegmentClaim;

/// A larger write comes from a stream, which a second copy would slow down.
const JOURNAL_WRITE_BYTES_MAX: u64 = 32 << 10;
/// With its header, an entry of this size fits into a cell of 512 KiB.
const SNAPSHOT_ENTRY_BYTES: u64 = 511 << 10;

impl FileState {
    /// `first_number` is above the entries of all earlier processes.
    pub(crate) fn enable_journal(&mut self, first_number: u64) {
        self.journal =
            Journal { is_enabled: true, next: first_number, first: Some(first_number), ..Journal::default() };
    }

    /// Makes a change that brings no bytes.
    pub(super) fn change(&mut self, apply: impl Fn(&mut PendingChange)) {
        self.change_with(apply, 0, || JournalData::None);
    }

    pub(super) fn change_with(
        &mut self,
        apply: impl Fn(&mut PendingChange),
        length: usize,
        data: impl FnOnce() -> JournalData,
    ) {
        if self.journal.first.is_some() {
            let mut change = PendingChange::default();
            apply(&mut change);
            // Its effect would depend on where the appended bytes lie, and they can move.
            let is_placed = change.grown > 0 || !change.punched.is_empty();
            if length as u64 > JOURNAL_WRITE_BYTES_MAX || (is_placed && self.touches_appended(u64::MAX)) {
                self.end_journal();
            } else {
                self.journal.push(JournalEntry { change, data: data() });
            }
        }
        apply(&mut self.pending);
    }

    pub(crate) fn end_journal(&mut self) {
        self.journal.first = None;
        self.journal.fresh.clear();
    }

    /// The entries so far belong to the commit that is being prepared.
    pub(super) fn split_journal(&mut self, is_whole: bool) {
        self.journal.split = self.journal.next;
        if !is_whole {
            self.end_journal();
        }
    }

    /// Drops the entries of an applied commit.
    pub(super) fn trim_journal(&mut self) {
        self.journal.first = self.journal.first.and(Some(self.journal.split));
        self.restart_journal(JOURNAL_WRITE_BYTES_MAX);
    }

    /// Must run after each step.
    pub(super) fn settle_journal(&mut self) {
        if !self.can_have_journal() {
            self.end_journal();
        } else if self.is_clean() {
            self.journal.first = Some(self.journal.next);
        }
    }

    /// The other states have rules that a successor does not learn.
    fn can_have_journal(&self) -> bool {
        let is_plain = self.setback.is_none() && !self.is_abandoned && !self.is_closed_early() && self.mapped.is_none();
        self.journal.is_enabled && is_plain
    }

    /// The uncommitted bytes that no segment has.
    pub(crate) fn buffered_bytes(&self) -> u64 {
        let in_memory = self.sealed.iter().filter(|piece| piece.block.location().is_none());
        self.dirty_bytes() + in_memory.map(|piece| piece.length).sum::<u64>()
    }

    /// Starts an ended journal again from a snapshot, if that takes at most `bytes_max` of data.
    pub(crate) fn restart_journal(&mut self, bytes_max: u64) {
        let has_two_changes = self.active.is_some() && !self.pending.is_empty();
        if self.journal.first.is_some() || self.is_clean() || !self.can_have_journal() || has_two_changes {
            return;
        }
        if self.buffered_bytes() > bytes_max {
            return;
        }
        let Some(snapshot) = self.snapshot() else { return };
        self.journal.first = Some(self.journal.next);
        let change = self.all_pending().next().expect("there is a pending change").clone();
        self.journal.push(JournalEntry { change, data: JournalData::BaseSize(self.attr.size) });
        for data in snapshot {
            self.journal.push(JournalEntry { change: PendingChange::default(), data });
        }
        self.journal.split = self.journal.next;
    }

    /// `None` if a block is spilled, because a successor deletes those.
    fn snapshot(&self) -> Option<Vec<JournalData>> {
        let mut snapshot = Vec::new();
        for piece in self.sealed.iter() {
            let BlockPiece { offset, length, block, at } = piece;
            if block.status() == BlockStatus::Stored || block.used_segment().is_some() {
                snapshot.push(JournalData::Stored(piece.as_stored()?));
                continue;
            }
            for from in (0..*length).step_by(SNAPSHOT_ENTRY_BYTES as usize) {
                let parts = block.bytes(at + from, SNAPSHOT_ENTRY_BYTES.min(length - from))?;
                snapshot.push(JournalData::Placed(offset + from, parts));
            }
        }
        for (start, end) in self.dirty.written().iter() {
            for from in (start..end).step_by(SNAPSHOT_ENTRY_BYTES as usize) {
                let mut bytes = Vec::new();
                self.dirty.copy(from, end.min(from + SNAPSHOT_ENTRY_BYTES), &mut bytes);
                snapshot.push(JournalData::Placed(from, vec![bytes.into()]));
            }
        }
        Some(snapshot)
    }

    /// The entries of the last step, with their numbers.
    pub(crate) fn take_journal_entries(&mut self) -> impl Iterator<Item = (u64, JournalEntry)> {
        (self.journal.next - self.journal.fresh.len() as u64..).zip(self.journal.fresh.drain(..))
    }

    /// `None` if there is no change, or the journal has ended.
    pub(crate) fn journal_header(&self) -> Option<JournalHeader> {
        let first = self.journal.first.filter(|first| *first < self.journal.next)?;
        Some(JournalHeader {
            first,
            split: self.journal.split,
            end: self.journal.next,
            size: self.attr.size,
            version: self.attr.version,
            base_version: self.lease.base_version,
            is_guarded: self.lease.is_guarded,
            is_shared: self.lease.is_shared,
            is_log: self.lease.text == WrittenText::WholeLines,
        })
    }

    pub(crate) fn last_append(&self) -> Option<AcceptedAppend> {
        self.journal.last_append
    }

    /// Names the request of the append that follows in this step.
    pub(crate) fn set_last_append(&mut self, append: AcceptedAppend) {
        self.journal.last_append = Some(append);
    }

    /// Restores the state of a predecessor. A commit that it had sent becomes an unanswered one.
    pub(crate) fn replay(&mut self, header: JournalHeader, mut entries: Vec<JournalEntry>, mut context: Replay<'_>) {
        assert!(self.is_clean() && entries.len() as u64 == header.end - header.first, "a journal is whole");
        if let Some(receipt) = context.receipt.take() {
            let later = entries.split_off((header.split - header.first) as usize);
            self.replay_entries(std::mem::replace(&mut entries, later), &mut context);
            self.sealed_blocks()
                .iter()
                .filter(|block| block.location().is_some())
                .for_each(|block| block.mark_commit_sent());
            self.seal_all();
            let pending = std::mem::take(&mut self.pending);
            self.active =
                Some(ActiveCommit { pending, sequence: self.sequence, phase: CommitPhase::Unanswered(receipt) });
        }
        self.replay_entries(entries, &mut context);
        self.journal.first = Some(header.first);
        self.journal.split = header.split;
        self.journal.next = header.end;
        self.lease.base_version = header.base_version;
        self.lease.is_guarded = header.is_guarded;
        self.lease.is_shared = header.is_shared;
        self.lease.text = if header.is_log { WrittenText::WholeLines } else { WrittenText::OpenLine };
    }

    fn replay_entries(&mut self, entries: Vec<JournalEntry>, context: &mut Replay<'_>) {
        let committed_size = self.attr.size;
        let mut blocks: BTreeMap<u64, Arc<SealedBlock>> = BTreeMap::new();
        for JournalEntry { change, data } in entries {
            for (from, to) in change.cut.map(|cut| (cut, u64::MAX)).into_iter().chain(change.punched.iter()) {
                self.dirty.remove(from, to);
                self.sealed.remove(from, to);
            }
            match data {
                JournalData::None => {}
                JournalData::BaseSize(size) => self.attr.size = size,
                JournalData::Placed(offset, parts) => self.replay_bytes(offset, &parts, context.budget),
                JournalData::Appended(bytes, _) => self.replay_bytes(self.size(), &[bytes], context.budget),
                JournalData::Stored(piece) => {
                    self.sequence = self.sequence.max(piece.sequence);
                    self.sealed.put(piece.restore(&mut blocks, context.claims));
                }
            }
            self.pending.merge(change);
        }
        let snapshot_size = std::mem::replace(&mut self.attr.size, committed_size);
        self.follow_size(snapshot_size);
    }

    fn replay_bytes(&mut self, mut offset: u64, parts: &[Bytes], budget: &Arc<Budget>) {
        for part in parts {
            self.dirty.write(offset, part, budget.overdraw(self.need(offset, part.len() as u64)));
            offset += part.len() as u64;
        }
    }
}

/// What a successor needs beside a journal.
pub(crate) struct Replay<'a> {
    pub(crate) receipt: Option<CommitReceipt>,
    pub(crate) claims: &'a mut BTreeMap<SegmentId, SegmentClaim>,
    pub(crate) budget: &'a Arc<Budget>,
}

impl Journal {
    fn push(&mut self, entry: JournalEntry) {
        self.fresh.push(entry);
        self.next += 1;
    }
}

impl JournalHeader {
    /// Stands in for the committed attributes until the shard has sent them. No program sees it.
    pub(crate) fn attr(&self, inode: InodeId) -> Attr {
        Attr {
            inode,
            kind: FileKind::File,
            mode: 0,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            size: self.size,
            allocated: 0,
            atime: Timestamp(0),
            mtime: Timestamp(0),
            ctime: Timestamp(0),
            version: self.version,
        }
    }
}
