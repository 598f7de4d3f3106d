//! Commits in doubt: commits that got no answer and cannot simply be repeated.
//!
//! A repeated append would double its bytes, and a repeated truncation would remove later writes of
//! other clients. The client searches the file for the commit's data to learn if it was applied.
//! A repeated commit never names the segments of the first: a server may have deleted them.

use std::sync::Arc;

use pando_types::SegmentId;
use pando_types::request::Content;

use crate::file::state::sealed::{BlockStatus, SealedBlock};
use crate::file::state::{ActiveCommit, FileState};

impl FileState {
    /// Records that the active commit got no answer. If it appends or truncates, it stays in doubt
    /// and must be resolved before the next commit. Any other commit is simply repeated.
    pub(crate) fn mark_in_doubt(&mut self) {
        let evidence = self.active.as_ref().and_then(|active| self.evidence(active));
        match &mut self.active {
            Some(active) if evidence.is_some() => active.evidence = evidence,
            _ => self.requeue_unanswered(),
        }
    }

    /// Makes the changes pending again. The next commit copies the stored blocks to new segments.
    fn requeue_unanswered(&mut self) {
        let Some(sequence) = self.active.as_ref().map(|active| active.sequence) else { return };
        for block in self.sealed.blocks().iter().filter(|block| block.sequence <= sequence) {
            block.advance(&[BlockStatus::Stored], BlockStatus::Failed);
        }
        self.requeue_commit();
    }

    /// Collects the evidence at once, because later writes may replace the commit's blocks.
    fn evidence(&self, active: &ActiveCommit) -> Option<CommitEvidence> {
        let (pending, is_in_commit) = (&active.pending, |block: &Arc<SealedBlock>| block.sequence <= active.sequence);
        if pending.appended == 0 && pending.cut.is_none() {
            return None;
        }
        let start = pending.cut.unwrap_or_else(|| pending.size_before_append(self.attr.size));
        let mut evidence = CommitEvidence {
            from: pending.cut.unwrap_or(start.min(self.attr.size)),
            segments: self
                .sealed
                .blocks()
                .iter()
                .filter(|b| is_in_commit(b))
                .filter_map(|b| b.doubtful_segment())
                .collect(),
            bytes: Vec::new(),
            size: pending.size_after(self.attr.size),
        };
        for piece in self.sealed.iter().filter(|piece| is_in_commit(&piece.block)) {
            if !evidence.segments.is_empty() {
                evidence.from = evidence.from.min(piece.offset);
            } else if piece.offset + piece.length > start {
                let before = start.saturating_sub(piece.offset);
                // After a truncation, gaps between pieces are zeros. Appended pieces have no gaps.
                let gap = pending.cut.map_or(evidence.bytes.len(), |cut| (piece.offset + before - cut) as usize);
                evidence.bytes.resize(gap, 0);
                let bytes = piece.block.bytes(piece.at + before, piece.length - before);
                bytes.iter().flatten().for_each(|part| evidence.bytes.extend_from_slice(part));
            }
        }
        Some(evidence)
    }

    /// The evidence to look for, if the active commit is in doubt.
    pub(crate) fn in_doubt(&self) -> Option<&CommitEvidence> {
        self.active.as_ref()?.evidence.as_ref()
    }

    /// Resolves the commit in doubt, and returns whether it was applied. `page` is the current
    /// content map from [`CommitEvidence::from`]. `bytes` is the content from there, if the
    /// evidence needs it.
    ///
    /// If other clients have changed the file so that a truncation cannot be resolved, the
    /// uncommitted bytes count as lost.
    pub(crate) fn resolve(&mut self, page: &Content, bytes: &[u8]) -> bool {
        let Some((active, evidence)) = self.active.as_ref().and_then(|f| Some((f, f.evidence.as_ref()?))) else {
            return false;
        };
        let (has_changed, is_cut) = (page.attr.version > self.attr.version, active.pending.cut.is_some());
        let applied = has_changed && evidence.is_in(page, bytes, is_cut);
        let is_emptied_since = self.pending.cut == Some(0);
        let is_unknown = has_changed && !applied && is_cut && !is_emptied_since;
        if applied {
            let active = self.active.take();
            self.content.forget(page.attr.version);
            active.into_iter().for_each(|active| self.finish(&active, page.attr.clone()));
        } else {
            self.requeue_unanswered();
            self.observe(&page.attr);
        }
        if is_unknown {
            self.mark_lost();
        }
        applied
    }
}

/// The data that a file contains if a commit was applied.
pub(crate) struct CommitEvidence {
    /// The file offset where the search starts.
    pub(crate) from: u64,
    /// The commit's segments. No other commit refers to them.
    segments: Vec<SegmentId>,
    /// The commit's inline or logged bytes, if it has no segments in the store.
    bytes: Vec<u8>,
    /// The size after the commit, if no other client has written.
    size: u64,
}

impl CommitEvidence {
    /// Whether the search needs the file's bytes, and not only its extents.
    pub(crate) fn is_in_bytes(&self) -> bool {
        self.segments.is_empty()
    }

    /// After a truncation the rest of the file must match exactly, because the old content may have
    /// contained the same bytes.
    fn is_in(&self, page: &Content, bytes: &[u8], is_cut: bool) -> bool {
        let own = &self.bytes;
        if !self.is_in_bytes() {
            return page.extents.iter().any(|extent| self.segments.contains(&extent.segment));
        }
        match is_cut {
            true => page.attr.size == self.size && bytes.starts_with(own) && bytes[own.len()..].iter().all(|b| *b == 0),
            false => !own.is_empty() && memchr::memmem::find(bytes, own).is_some(),
        }
    }
}
