//! Describes a file's uncommitted changes to the successor of this process.
//!
//! After a crash the successor has the buffers (`buffered.rs`), or else knows only what is missing.
//! A planned hand-over stores the bytes first and passes the changes on uncommitted, so that nobody
//! sees a half-replaced file.
//! Invariant: the range of a summary covers every uncommitted byte.

use std::collections::BTreeMap;

use pando_metaclient::sent_commit::CommitId;
use pando_types::{Attr, InodeId, SegmentId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::file::handle::HandleId;
use crate::file::receipt::{CommitReceipt, ReplyPosition};
use crate::file::state::FileState;
use crate::file::state::pending::PendingChange;
use crate::file::state::phase::{CommitPhase, Refusal, Setback};
use crate::file::state::sealed::{BlockStatus, StoredPiece};
use crate::segments::claims::SegmentClaim;

/// Stands for the last refused handle of a file whose changes were lost for another reason than a
/// quota.
pub(crate) const ALL_HANDLES: HandleId = HandleId(u64::MAX);

/// What a file loses if the process dies now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UncommittedSummary {
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) changes: UncommittedKind,
    commit: CommitProgress,
    /// The handles up to this one have lost changes earlier, and must not continue them.
    pub(crate) last_refused_handle: Option<HandleId>,
    pub(crate) directory: Option<InodeId>,
    pub(crate) is_closed_early: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum UncommittedKind {
    Nothing,
    Appends,
    Other,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum CommitProgress {
    Idle,
    /// Only release 0.3.0 writes these two. They name no op id, so their changes count as lost.
    Partial,
    Whole {
        old_version: u64,
        mtime: Timestamp,
        size: u64,
    },
    Sent(SavedReceipt),
}

/// A commit that has left, and whose result the file does not have yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedReceipt {
    pub(crate) id: CommitId,
    pub(crate) position: ReplyPosition,
    pub(crate) has_all_changes: bool,
}

impl UncommittedSummary {
    pub(crate) fn receipt(&self) -> Option<SavedReceipt> {
        if let CommitProgress::Sent(receipt) = self.commit { Some(receipt) } else { None }
    }
}

/// Uncommitted changes whose bytes are all in segments.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredChanges {
    /// The committed attributes that the changes apply to.
    pub(crate) attr: Attr,
    pending: PendingChange,
    pieces: Vec<StoredPiece>,
}

impl FileState {
    /// `None` if the death of the process would take nothing from this file.
    pub(crate) fn uncommitted(&self) -> Option<UncommittedSummary> {
        let last_refused_handle = self.setback.map(|setback| match setback {
            Setback::Refused(refusal) => refusal.last_handle,
            Setback::Lost => ALL_HANDLES,
        });
        if self.is_clean() && last_refused_handle.is_none() {
            return None;
        }
        let to = self.size().max(self.committed_size_max());
        let starts = self.all_pending().flat_map(|pending| [pending.cut, pending.punched.first()]);
        let bytes = [self.dirty.written().first(), self.sealed.iter().next().map(|piece| piece.offset)];
        let from = starts.chain(bytes).flatten().fold(self.attr.size, u64::min);
        let sets_access = self
            .all_pending()
            .any(|pending| pending.change.mode.or(pending.change.uid).or(pending.change.gid).is_some());
        let changes = if from >= to && !sets_access {
            UncommittedKind::Nothing
        } else if from < to && self.all_pending().all(|pending| !pending.content || pending.only_appends()) {
            UncommittedKind::Appends
        } else {
            UncommittedKind::Other
        };
        Some(UncommittedSummary {
            from,
            to,
            changes,
            commit: self.commit_progress(),
            last_refused_handle,
            directory: self.directory,
            is_closed_early: self.is_closed_early(),
        })
    }

    fn commit_progress(&self) -> CommitProgress {
        let Some(receipt) = self.sent_commit() else { return CommitProgress::Idle };
        CommitProgress::Sent(SavedReceipt {
            id: receipt.command.id,
            position: receipt.position,
            has_all_changes: self.pending.is_empty(),
        })
    }

    pub(crate) fn sent_commit(&self) -> Option<&CommitReceipt> {
        match &self.active.as_ref()?.phase {
            CommitPhase::Prepared => None,
            CommitPhase::Sent(receipt) | CommitPhase::Unanswered(receipt) => Some(receipt),
        }
    }

    /// `None` if a byte is only in memory, or a commit has no result yet.
    pub(crate) fn stored_changes(&self) -> Option<StoredChanges> {
        if self.active.is_some() || self.dirty_bytes() > 0 {
            return None;
        }
        let mut pieces = Vec::new();
        for piece in self.sealed.iter() {
            if piece.block.status() != BlockStatus::Stored {
                return None;
            }
            pieces.push(piece.as_stored()?);
        }
        Some(StoredChanges { attr: self.attr.clone(), pending: self.pending.clone(), pieces })
    }

    /// Keeps refusing the handles whose changes a quota has dropped. No record says whether those
    /// were a replacement, so only a truncation ends this refusal.
    pub(crate) fn inherit_refusal(&mut self, last_refused_handle: Option<HandleId>) {
        if let Some(last_handle) = last_refused_handle.filter(|handle| *handle != ALL_HANDLES) {
            self.setback.get_or_insert(Setback::Refused(Refusal { last_handle, was_replacing: true }));
        }
    }

    /// Continues the changes of a predecessor.
    pub(crate) fn inherit(&mut self, stored: StoredChanges, claims: &mut BTreeMap<SegmentId, SegmentClaim>) {
        assert!(self.is_clean() && self.attr == stored.attr, "the state was just made from these attributes");
        let mut blocks = BTreeMap::new();
        for piece in stored.pieces {
            self.sequence = self.sequence.max(piece.sequence);
            self.sealed.put(piece.restore(&mut blocks, claims));
        }
        self.pending = stored.pending;
    }
}
