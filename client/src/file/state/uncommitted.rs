//! Describes a file's uncommitted changes to the successor of this process.
//!
//! After a crash the successor knows only what is missing. A planned hand-over stores the bytes
//! first and passes the changes on uncommitted, so that nobody sees a half-replaced file.
//! Invariant: the range of a summary covers every uncommitted byte.

use std::collections::BTreeMap;
use std::time::Instant;

use pando_types::command::SetTime;
use pando_types::{Attr, InodeId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::file::handle::HandleId;
use crate::file::state::FileState;
use crate::file::state::pending::PendingChange;
use crate::file::state::sealed::{BlockPiece, BlockStatus, SealedBlock, SegmentLocation};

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
    /// A commit is on its way that has only a part of the changes, or cannot be recognized.
    Partial,
    /// A commit with all changes is on its way, and gives the file this new time and size.
    Whole {
        old_version: u64,
        mtime: Timestamp,
        size: u64,
    },
}

impl UncommittedSummary {
    /// Whether these attributes show that all changes have been committed after all.
    pub(crate) fn is_committed(&self, attr: &Attr) -> bool {
        let CommitProgress::Whole { old_version, mtime, size } = self.commit else { return false };
        attr.version > old_version && attr.mtime == mtime && attr.size == size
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

#[derive(Serialize, Deserialize)]
struct StoredPiece {
    offset: u64,
    length: u64,
    at: u64,
    sequence: u64,
    location: SegmentLocation,
}

impl FileState {
    /// `None` if the death of the process would take nothing from this file.
    pub(crate) fn uncommitted(&self) -> Option<UncommittedSummary> {
        let last_refused_handle =
            if self.lost { Some(HandleId(u64::MAX)) } else { self.refusal.map(|refusal| refusal.last_handle) };
        if self.is_clean() && last_refused_handle.is_none() {
            return None;
        }
        let to = self.size().max(self.attr.size);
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
            is_closed_early: self.is_closed_early,
        })
    }

    fn all_pending(&self) -> impl Iterator<Item = &PendingChange> {
        self.active.iter().map(|active| &active.pending).chain([&self.pending])
    }

    fn commit_progress(&self) -> CommitProgress {
        let Some(active) = &self.active else { return CommitProgress::Idle };
        match active.pending.change.mtime {
            Some(SetTime::At(mtime)) if self.pending.is_empty() && mtime != self.attr.mtime => {
                CommitProgress::Whole { old_version: self.attr.version, mtime, size: self.size() }
            }
            _ => CommitProgress::Partial,
        }
    }

    /// `None` if a byte is only in memory, or a commit has no result yet.
    pub(crate) fn stored_changes(&self) -> Option<StoredChanges> {
        if self.active.is_some() || self.dirty_bytes() > 0 {
            return None;
        }
        let mut pieces = Vec::new();
        for BlockPiece { offset, length, block, at } in self.sealed.iter().cloned() {
            if block.status() != BlockStatus::Stored {
                return None;
            }
            pieces.push(StoredPiece { offset, length, at, sequence: block.sequence, location: block.location()? });
        }
        Some(StoredChanges { attr: self.attr.clone(), pending: self.pending.clone(), pieces })
    }

    /// Continues the changes of a predecessor.
    pub(crate) fn inherit(&mut self, stored: StoredChanges) {
        debug_assert!(self.is_clean() && self.attr == stored.attr, "the state was just made from these attributes");
        let mut blocks = BTreeMap::new();
        for StoredPiece { offset, length, at, sequence, location } in stored.pieces {
            let block = blocks.entry(sequence).or_insert_with(|| SealedBlock::inherited(sequence, location));
            self.sealed.put(BlockPiece { offset, length, block: block.clone(), at });
            self.sequence = self.sequence.max(sequence);
        }
        self.pending = stored.pending;
        self.touch(Instant::now());
    }
}
