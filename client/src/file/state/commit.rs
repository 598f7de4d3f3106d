//! Prepares a commit from a file's state, and applies its result.
//!
//! Not here: sending the commit (`file/commit.rs`).
//!
//! Invariant: a prepared commit ends as applied, requeued or lost before the next one is prepared.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use pando_types::attr::FIRST_VERSION;
use pando_types::command::{CommitContent, FileCommit, WriteGuard};
use pando_types::damage::LOST_RANGES_MAX;
use pando_types::limits::{EXTENTS_PER_COMMIT_MAX, PACKED_FILE_BYTES_MAX};
use pando_types::{Attr, FileRange, FsError, SessionId};

use crate::file::losses::{LossEvent, lost_bytes};
use crate::file::receipt::{CommitReceipt, FileFate};
use crate::file::state::content::CommittedRange;
use crate::file::state::pending::PendingChange;
use crate::file::state::phase::{ActiveCommit, CommitPhase};
use crate::file::state::sealed::{BlockPiece, BlockStatus, SealedBlock};
use crate::file::state::{ByteSource, FileState};

/// How much of a file's changes a commit should hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CommitScope {
    /// The sequence number of the last block to include.
    pub(crate) sequence: u64,
    /// The limit of pieces. Blocks are not split, and the first block is always included.
    pub(crate) pieces_max: usize,
    /// The file's growth is included at least up to this size.
    pub(crate) size: u64,
}

impl CommitScope {
    pub(crate) const ALL: CommitScope = CommitScope { sequence: u64::MAX, pieces_max: usize::MAX, size: u64::MAX };
}

/// A commit ready to be sent.
pub(crate) struct PreparedCommit {
    /// Unless the content is inline, its extents are filled in from `pieces` after the upload.
    pub(crate) commit: FileCommit,
    /// In file order.
    pub(crate) pieces: Vec<BlockPiece>,
    /// The blocks of the pieces.
    pub(crate) blocks: Vec<Arc<SealedBlock>>,
    /// See [`FileState::fence`].
    pub(crate) fence: Option<SessionId>,
    pub(crate) guard: Option<WriteGuard>,
}

/// The next step of a commit.
pub(crate) enum CommitStep {
    Nothing,
    /// An append is in progress, and a commit would tear it.
    WaitForAppend,
    /// The content goes into a shared segment.
    Packed(PreparedCommit),
    /// The commit needs no upload.
    Plain(PreparedCommit),
    /// Each of these blocks is first uploaded as a segment of its own.
    Large(Vec<Arc<SealedBlock>>, CommitScope),
}

impl FileState {
    /// Whether the uncommitted bytes fit into a shared segment, and no upload of them has started.
    pub(crate) fn is_small(&self) -> bool {
        let sealed = self.sealed_blocks();
        let sealed_bytes: u64 = sealed.iter().map(|b| b.length).sum();
        sealed.iter().all(|b| b.status() == BlockStatus::Idle)
            && sealed_bytes + self.dirty_bytes() <= PACKED_FILE_BYTES_MAX as u64
    }

    pub(crate) fn next_step(
        &mut self,
        inline_max: usize,
        now: Instant,
        append_deadline: Instant,
    ) -> Result<CommitStep, FsError> {
        if self.is_lost() {
            return Err(lost_bytes());
        }
        if self.is_clean() {
            return Ok(CommitStep::Nothing);
        }
        if now < append_deadline && self.is_being_appended(now) {
            return Ok(CommitStep::WaitForAppend);
        }
        let is_small = self.is_small();
        let inline = if is_small && self.has_pending_content() { self.inline(inline_max) } else { None };
        let is_inline = inline.is_some();
        self.seal_all();
        // Memory reclaim may have started to upload some of the blocks.
        if !is_small || !self.claim_blocks() {
            let scope =
                CommitScope { sequence: self.sequence(), pieces_max: EXTENTS_PER_COMMIT_MAX, size: self.size() };
            return Ok(CommitStep::Large(self.sealed_blocks(), scope));
        }
        Ok(match self.prepare_commit(&CommitScope::ALL, inline) {
            None => CommitStep::Nothing,
            Some(prepared) if is_inline || prepared.pieces.is_empty() => CommitStep::Plain(prepared),
            Some(prepared) => CommitStep::Packed(prepared),
        })
    }

    /// The whole content, if it can be committed inline: it is in memory and at most `bytes_max`
    /// long.
    pub(crate) fn inline(&self, bytes_max: usize) -> Option<Vec<u8>> {
        let size = self.size();
        let (appended, cut) = (self.pending.appended > 0, self.pending.cut == Some(0));
        let is_placed = !appended || cut || self.pending.only_appends();
        if size > bytes_max as u64 || self.active.is_some() || !is_placed || !self.may_commit_inline() {
            return None;
        }
        let mut bytes = Vec::with_capacity(size as usize);
        while (bytes.len() as u64) < size {
            let at = bytes.len() as u64;
            match self.source(at, size).ok()? {
                (ByteSource::Dirty, to) => self.dirty.copy(at, to, &mut bytes),
                (ByteSource::Inline, to) => self.copy_inline(at, to, &mut bytes),
                (ByteSource::Hole, to) => bytes.resize(to as usize, 0),
                (ByteSource::Sealed(piece), _) => {
                    piece.block.bytes(piece.at, piece.length)?.iter().for_each(|b| bytes.extend_from_slice(b));
                }
                (ByteSource::Stored(_), _) => return None,
            }
        }
        Some(bytes)
    }

    /// Whether an inline commit needs committed bytes that must be fetched first.
    pub(crate) fn inline_lacks_base(&self, bytes_max: usize) -> bool {
        let size = self.size();
        if size > bytes_max as u64 || !self.pending.content || self.active.is_some() || !self.may_commit_inline() {
            return false;
        }
        let mut at = 0;
        while at < size {
            match self.source(at, size) {
                Err(_) => return true,
                Ok((_, to)) => at = to,
            }
        }
        false
    }

    /// Reserves all sealed blocks for the commit that is being prepared, which keeps them in
    /// memory. Returns false if an upload of one has started already.
    pub(crate) fn claim_blocks(&self) -> bool {
        let are_claimed = self.sealed.blocks().iter().all(|b| b.advance(&[BlockStatus::Idle], BlockStatus::Packing));
        if !are_claimed {
            self.release_blocks();
        }
        are_claimed
    }

    fn release_blocks(&self) {
        for block in self.sealed.blocks() {
            block.advance(&[BlockStatus::Packing], BlockStatus::Idle);
        }
    }

    /// Starts a commit. Returns `None` if there is nothing to commit.
    pub(crate) fn prepare_commit(&mut self, scope: &CommitScope, inline: Option<Vec<u8>>) -> Option<PreparedCommit> {
        assert!(self.active.is_none(), "a commit ends before the next one is prepared");
        let sequence = self.last_that_fits(scope);
        let pieces: Vec<_> = self.sealed.iter().filter(|p| p.block.sequence <= sequence).cloned().collect();
        let blocks: Vec<_> = self.sealed.blocks().into_iter().filter(|b| b.sequence <= sequence).collect();
        let whole = self.dirty.written().is_empty() && pieces.len() == self.sealed.len();
        let mut pending = std::mem::take(&mut self.pending);
        if !whole {
            let end = pieces.iter().map(|p| p.offset + p.length).max().unwrap_or(0);
            self.pending = pending.split(self.attr.size, end.max(scope.size));
        }
        if pending.is_empty() && pieces.is_empty() {
            return None;
        }
        assert!(!self.is_lost() || pieces.is_empty(), "a file that has lost bytes commits none");
        assert!(pieces.is_sorted_by(|a, b| a.offset + a.length <= b.offset), "pieces do not overlap");
        pending.content |= !pieces.is_empty();
        let mut commit = self.file_commit(&pending, inline);
        commit.base = self.required_version(&pending).or(commit.base);
        let guard = self.guard_of(&pending);
        let page_pieces = Some(if self.has_replaced_content() { pieces.clone() } else { Vec::new() });
        self.active = Some(ActiveCommit { pending, sequence, page_pieces, phase: CommitPhase::Prepared });
        Some(PreparedCommit { commit, pieces, blocks, fence: self.fence(), guard })
    }

    /// The sequence number of the last block that fits into the commit. The first block always
    /// fits.
    fn last_that_fits(&self, scope: &CommitScope) -> u64 {
        let sequences = self.sealed.iter().map(|piece| piece.block.sequence).filter(|it| *it <= scope.sequence);
        if self.sealed.len() <= scope.pieces_max {
            return sequences.max().unwrap_or(0);
        }
        let mut counts = BTreeMap::<u64, usize>::new();
        for sequence in sequences {
            *counts.entry(sequence).or_default() += 1;
        }
        let (mut sum, mut last) = (0, 0);
        for (sequence, pieces) in counts {
            sum += pieces;
            if last != 0 && sum > scope.pieces_max {
                break;
            }
            last = sequence;
        }
        last
    }

    fn file_commit(&self, pending: &PendingChange, inline: Option<Vec<u8>>) -> FileCommit {
        let range = |(from, to): (u64, u64)| FileRange { offset: from, length: to - from };
        let (inode, size, change, changed) = (self.inode, pending.grown, pending.change, Some(pending.changed));
        let moved = false;
        match inline {
            inline if pending.appended > 0 && (inline.is_none() || pending.only_appends()) => {
                let punch = pending.punched.iter().map(range).collect();
                let content = self.append_content(pending, inline);
                FileCommit { inode, cut: pending.cut, punch, content, size, change, changed, base: None, moved }
            }
            Some(bytes) => {
                let size = bytes.len() as u64;
                let content = CommitContent::Inline(bytes);
                // After a truncation to zero, the commit does not depend on the old content.
                let base = (pending.cut != Some(0)).then_some(self.attr.version);
                // The content repeats old bytes, so only these ranges count as written.
                let mut punch = Vec::new();
                if base > Some(FIRST_VERSION) || base.is_some() && self.is_shared() {
                    let mut replaced = self.written_ranges();
                    replaced.merge(&pending.punched);
                    punch.extend(replaced.iter().take(LOST_RANGES_MAX).map(range));
                }
                FileCommit { inode, cut: pending.cut, punch, content, size, change, changed, base, moved }
            }
            None => {
                let punch = pending.punched.iter().map(range).collect();
                let content = CommitContent::Extents(Vec::new());
                FileCommit { inode, cut: pending.cut, punch, content, size, change, changed, base: None, moved }
            }
        }
    }

    /// Records the id under which the active commit leaves, or that it has none again, unless a
    /// loss has ended it.
    pub(crate) fn set_receipt(&mut self, receipt: Option<CommitReceipt>) {
        if let Some(active) = &mut self.active {
            assert!(!matches!(active.phase, CommitPhase::Unanswered(_)), "an unanswered commit gets no second id");
            active.phase = receipt.map_or(CommitPhase::Prepared, CommitPhase::Sent);
        }
    }

    /// After a failed call: keeps the active commit and returns its receipt, if it may be applied.
    pub(crate) fn keep_if_unanswered(&mut self) -> Option<CommitReceipt> {
        let active = self.active.as_mut()?;
        if let CommitPhase::Sent(receipt) = &active.phase
            && receipt.command.was_unanswered()
        {
            active.phase = CommitPhase::Unanswered(receipt.clone());
        }
        self.unanswered().cloned()
    }

    pub(crate) fn has_sent_commit(&self) -> bool {
        self.active.as_ref().is_some_and(|active| !matches!(active.phase, CommitPhase::Prepared))
    }

    pub(crate) fn unanswered(&self) -> Option<&CommitReceipt> {
        match &self.active.as_ref()?.phase {
            CommitPhase::Unanswered(receipt) => Some(receipt),
            CommitPhase::Prepared | CommitPhase::Sent(_) => None,
        }
    }

    /// Ends the active commit, unless a loss has done so. `live` is the client's session.
    pub(crate) fn end_commit(&mut self, fate: FileFate, live: Option<SessionId>) {
        match fate {
            FileFate::Applied(attr) => {
                let Some(active) = self.active.take() else { return };
                self.content.forget(attr.version);
                self.finish(&active, attr);
            }
            FileFate::NotApplied => {
                self.requeue().iter().for_each(|block| block.mark_commit_void(live));
                self.observe_deferred();
            }
            FileFate::Refused => self.requeue_commit(),
            // The file has been emptied since, so its content does not depend on the outcome.
            FileFate::Unknown if self.pending.cut == Some(0) => self.requeue_commit(),
            FileFate::Unknown => self.mark_lost(),
        }
    }

    /// Records that the server has applied the active commit, unless a loss has ended it.
    pub(crate) fn apply_commit(&mut self, attr: Attr, content: &CommitContent) {
        let Some(active) = self.active.take() else { return };
        // A commit that only sets the size may leave the version unchanged. A newer version then
        // comes from another client.
        let has_bytes = !content.extents().is_empty() || !content.inline().is_empty();
        let expected = self.attr.version + u64::from(has_bytes || active.pending.rewrites());
        let seen_already = active.pending.content && self.content.version() == attr.version;
        if self.content.version() == self.attr.version && attr.version == expected {
            let now = (attr.version, attr.size);
            self.content.apply(now, active.pending.cut, &active.pending.punched, content);
        } else if !seen_already {
            self.content.forget(attr.version);
        }
        self.finish(&active, attr);
    }

    fn finish(&mut self, active: &ActiveCommit, attr: Attr) {
        self.commit_page_bases(attr.version, active);
        let pieces = active.page_pieces.clone().unwrap_or_else(|| self.inherited_page_pieces(active));
        self.sealed.remove_blocks(active.sequence);
        self.commit_replaced_content(&pieces);
        self.advance_base_by_commit(attr.version);
        self.set_committed(&active.pending, attr);
        self.events.push(LossEvent::Committed { is_clean: self.is_clean() });
        self.end_failures();
        self.accept_version();
        if self.is_clean() {
            self.version_at_close = None;
        }
        self.drop_unneeded_fence();
        self.observe_deferred();
        // Count the age of the remaining changes from the latest change.
        self.changed = self.changed.filter(|_| !self.is_clean()).map(|(_, last)| (last, last));
    }

    /// The committed content, if all of it is known to lie in the inode.
    pub(crate) fn committed_inline(&self) -> Option<Vec<u8>> {
        let is_whole = matches!(self.content.find(0), CommittedRange::Inline(to) if to >= self.attr.size);
        is_whole.then(|| self.content.inline().to_vec())
    }

    /// Makes the changes of a refused commit pending again. A stored block is lost, because the
    /// servers delete the segments of a refused commit.
    pub(crate) fn requeue_commit(&mut self) {
        if self.requeue().iter().any(|block| block.status() == BlockStatus::Stored) {
            self.mark_lost();
        }
        self.observe_deferred();
    }

    /// Returns the blocks of the commit that are still needed.
    fn requeue(&mut self) -> Vec<Arc<SealedBlock>> {
        let Some(active) = self.active.take() else { return Vec::new() };
        let later = std::mem::replace(&mut self.pending, active.pending);
        self.pending.merge(later);
        self.release_blocks();
        self.sealed.blocks().into_iter().filter(|block| block.sequence <= active.sequence).collect()
    }
}
