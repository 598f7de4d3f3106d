//! Sealed blocks: written bytes that no longer change in memory, and are not committed yet.
//!
//! Not here: uploading (`write/upload.rs`), committing (`commit/packer.rs`).
//!
//! Invariants:
//! - The ranges in the map do not overlap.
//! - A block is always readable: from memory until it is stored, and from its segment afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use pando_types::{Extent, SegmentId, SessionId};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::file::state::dirty::ByteRun;
use crate::memory::budget::MemoryGrant;
use crate::segments::claims::SegmentClaim;

/// The upload status of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockStatus {
    /// In memory, and no upload has started.
    Idle,
    /// In memory; a commit stores it together with blocks of other files, or in the inode.
    Packing,
    /// In memory or spilled, and being uploaded as a segment of its own.
    Storing,
    /// In its segment.
    Stored,
    /// Must be uploaded again: the last upload failed, or the session of its segment has ended.
    Failed,
}

/// Where a block's bytes are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SegmentLocation {
    pub(crate) segment: SegmentId,
    /// Where in the segment's data the block begins.
    pub(crate) base: u64,
    /// The data length of the whole segment.
    pub(crate) length: u64,
}

/// Runs of one file that are stored together, in order and without gaps.
pub(crate) struct SealedBlock {
    /// The order of sealing within the file. Later blocks hide earlier ones.
    pub(crate) sequence: u64,
    /// Bytes of data.
    pub(crate) length: u64,
    contents: Mutex<Contents>,
    status: watch::Sender<BlockStatus>,
    /// Its segment is not deleted at once, because a failed take-over is repeated.
    is_inherited: bool,
}

struct Contents {
    memory: Option<Memory>,
    location: Option<SegmentLocation>,
    /// A commit that refers to the segment was sent, so this client must not delete the segment.
    commit_sent: bool,
    claim: Option<SegmentClaim>,
}

struct Memory {
    /// Each run with its offset in the block's data.
    runs: Vec<(u64, ByteRun)>,
    grant: MemoryGrant,
}

impl SealedBlock {
    pub(crate) fn new(sequence: u64, runs: Vec<ByteRun>, grant: MemoryGrant) -> Arc<SealedBlock> {
        let mut length = 0;
        let with_offset = |run: ByteRun| {
            let at = length;
            length += run.data.len() as u64;
            (at, run)
        };
        let runs = runs.into_iter().map(with_offset).collect();
        let contents =
            Contents { memory: Some(Memory { runs, grant }), location: None, commit_sent: false, claim: None };
        let status = watch::Sender::new(BlockStatus::Idle);
        Arc::new(SealedBlock { sequence, length, contents: Mutex::new(contents), status, is_inherited: false })
    }

    /// A block that a predecessor has written as a segment of its own.
    fn inherited(sequence: u64, location: SegmentLocation, claim: Option<SegmentClaim>) -> Arc<SealedBlock> {
        let contents = Contents { memory: None, location: Some(location), commit_sent: false, claim };
        let status = watch::Sender::new(BlockStatus::Stored);
        Arc::new(SealedBlock {
            sequence,
            length: location.length,
            contents: Mutex::new(contents),
            status,
            is_inherited: true,
        })
    }

    pub(crate) fn status(&self) -> BlockStatus {
        *self.status.borrow()
    }

    /// Sets the status to `to` if it is one of `from`. Returns whether it did.
    pub(crate) fn advance(&self, from: &[BlockStatus], to: BlockStatus) -> bool {
        self.status.send_if_modified(|now| {
            let is_allowed = from.contains(now);
            if is_allowed {
                *now = to;
            }
            is_allowed
        })
    }

    /// Waits until no upload of the block is running.
    pub(crate) async fn wait_for_upload(&self) -> BlockStatus {
        let mut watch = self.status.subscribe();
        match watch.wait_for(|p| *p != BlockStatus::Storing).await {
            Ok(status) => *status,
            Err(_) => BlockStatus::Failed, // Unreachable: `self` owns the sender.
        }
    }

    /// The runs, while they are in memory.
    pub(crate) fn runs(&self) -> Option<Vec<ByteRun>> {
        self.lock().memory.as_ref().map(|m| m.runs.iter().map(|(_, run)| run.clone()).collect())
    }

    /// Replaces the claim to the block's own segment.
    pub(crate) fn swap_claim(&self, claim: Option<SegmentClaim>) -> Option<SegmentClaim> {
        std::mem::replace(&mut self.lock().claim, claim)
    }

    /// Records that the block is stored in a segment of its own, and frees its memory.
    pub(crate) fn stored(&self, location: SegmentLocation) {
        drop(self.put_at(location, false));
    }

    /// Records that the block is spilled to the staging disk, and frees its memory.
    pub(crate) fn spilled(&self, location: SegmentLocation) {
        let mut contents = self.lock();
        contents.location = Some(location);
        let memory = contents.memory.take();
        drop((contents, memory));
    }

    /// Records that the block is committed in a shared segment. Returns its runs, each with its
    /// offset in the block, and their memory.
    pub(crate) fn committed(&self, location: SegmentLocation) -> Option<(Vec<(u64, ByteRun)>, MemoryGrant)> {
        self.put_at(location, true)
    }

    /// The segment from which the block must be copied, because a commit has referred to it.
    pub(crate) fn used_segment(&self) -> Option<SegmentLocation> {
        let contents = self.lock();
        contents.location.filter(|_| contents.commit_sent)
    }

    fn put_at(&self, location: SegmentLocation, commit_sent: bool) -> Option<(Vec<(u64, ByteRun)>, MemoryGrant)> {
        let memory = {
            let mut contents = self.lock();
            contents.location = Some(location);
            contents.commit_sent = commit_sent;
            contents.memory.take()
        };
        self.status.send_replace(BlockStatus::Stored);
        memory.map(|m| (m.runs, m.grant))
    }

    pub(crate) fn location(&self) -> Option<SegmentLocation> {
        self.lock().location
    }

    /// Records that a commit that refers to the block's segment is about to be sent.
    pub(crate) fn mark_commit_sent(&self) {
        self.lock().commit_sent = true;
    }

    /// Records that the commit of a stored block has had no effect. The next one can name the same
    /// segment, unless its session has ended: the servers may then delete it at any time.
    pub(crate) fn mark_commit_void(&self, live: Option<SessionId>) {
        let mut contents = self.lock();
        let Some(location) = contents.location else { return };
        if Some(location.segment.session) == live {
            contents.commit_sent = false;
        } else {
            self.advance(&[BlockStatus::Stored], BlockStatus::Failed);
        }
    }

    /// The range `[at, at + length)` of the block's data. Returns `None` if it is no longer in
    /// memory.
    pub(crate) fn bytes(&self, at: u64, length: u64) -> Option<Vec<Bytes>> {
        let mut parts = Vec::new();
        self.visit_runs(at, length, |run, range| parts.push(run.data.slice(range)))?;
        Some(parts)
    }

    /// The same, as ranges of runs.
    pub(super) fn visit_runs(&self, at: u64, length: u64, mut visit: impl FnMut(&ByteRun, Range<usize>)) -> Option<()> {
        let contents = self.lock();
        let runs = &contents.memory.as_ref()?.runs;
        let first = runs.partition_point(|(start, run)| start + run.data.len() as u64 <= at);
        for (start, run) in &runs[first..] {
            let end = start + run.data.len() as u64;
            let (from, to) = (at.max(*start), (at + length).min(end));
            if from >= to {
                break;
            }
            visit(run, (from - start) as usize..(to - start) as usize);
        }
        Some(())
    }

    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock()
    }
}

impl Drop for SealedBlock {
    fn drop(&mut self) {
        let contents = self.contents.get_mut();
        if let Some(claim) = contents.claim.take().filter(|_| !contents.commit_sent && !self.is_inherited) {
            claim.delete();
        }
    }
}

/// A range of a file that lies in a block.
#[derive(Clone)]
pub(crate) struct BlockPiece {
    /// File offset.
    pub(crate) offset: u64,
    pub(crate) length: u64,
    pub(crate) block: Arc<SealedBlock>,
    /// Offset in the block's data.
    pub(crate) at: u64,
}

/// A piece in a segment, as a successor gets it.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredPiece {
    offset: u64,
    length: u64,
    at: u64,
    pub(super) sequence: u64,
    location: SegmentLocation,
}

impl StoredPiece {
    /// `blocks` has those of the earlier pieces, by their sequence numbers.
    pub(super) fn restore(
        self,
        blocks: &mut BTreeMap<u64, Arc<SealedBlock>>,
        claims: &mut BTreeMap<SegmentId, SegmentClaim>,
    ) -> BlockPiece {
        let StoredPiece { offset, length, at, sequence, location } = self;
        let inherit = || SealedBlock::inherited(sequence, location, claims.remove(&location.segment));
        BlockPiece { offset, length, block: blocks.entry(sequence).or_insert_with(inherit).clone(), at }
    }
}

impl BlockPiece {
    pub(super) fn as_stored(&self) -> Option<StoredPiece> {
        self.block.location().map(|location| self.stored_at(location))
    }

    pub(super) fn stored_at(&self, location: SegmentLocation) -> StoredPiece {
        let BlockPiece { offset, length, at, ref block } = *self;
        StoredPiece { offset, length, at, sequence: block.sequence, location }
    }

    /// The extent of this piece, given the location of its block.
    pub(crate) fn extent(&self, location: SegmentLocation) -> Extent {
        let segment_offset = location.base + self.at;
        Extent { offset: self.offset, length: self.length, segment: location.segment, segment_offset }
    }

    fn end(&self) -> u64 {
        self.offset + self.length
    }

    pub(super) fn clip(&self, from: u64, to: u64) -> Option<BlockPiece> {
        let (start, end) = (self.offset.max(from), self.end().min(to));
        let at = self.at + start.saturating_sub(self.offset);
        (start < end).then(|| BlockPiece { offset: start, length: end - start, block: self.block.clone(), at })
    }
}

/// The sealed pieces of one file, by file offset.
#[derive(Default)]
pub(crate) struct SealedMap {
    pieces: BTreeMap<u64, BlockPiece>,
    /// The sequence numbers of the blocks whose pieces have changed, until a successor's records
    /// follow.
    pub(super) changed: BTreeSet<u64>,
}

impl SealedMap {
    /// Adds the runs of a block. They replace older pieces in their ranges.
    pub(crate) fn insert(&mut self, block: &Arc<SealedBlock>) {
        let mut at = 0;
        let mut joined: Option<BlockPiece> = None;
        block.visit_runs(0, block.length, |run, _| {
            let length = run.data.len() as u64;
            match &mut joined {
                Some(piece) if piece.end() == run.offset => piece.length += length,
                _ => {
                    let next = BlockPiece { offset: run.offset, length, block: block.clone(), at };
                    if let Some(piece) = joined.replace(next) {
                        self.put(piece);
                    }
                }
            }
            at += length;
        });
        if let Some(piece) = joined {
            self.put(piece);
        }
    }

    pub(super) fn put(&mut self, piece: BlockPiece) {
        self.remove(piece.offset, piece.end());
        self.add(piece);
    }

    fn add(&mut self, piece: BlockPiece) {
        self.changed.insert(piece.block.sequence);
        self.pieces.insert(piece.offset, piece);
    }

    /// What is left of one block, in file order.
    pub(super) fn pieces_of(&self, sequence: u64) -> Vec<&BlockPiece> {
        self.pieces.values().filter(|piece| piece.block.sequence == sequence).collect()
    }

    pub(crate) fn remove(&mut self, from: u64, to: u64) {
        while let Some((&start, piece)) = self.pieces.range(..to).next_back() {
            if piece.end() <= from || from >= to {
                return;
            }
            let rest = [piece.clip(0, from), piece.clip(to, u64::MAX)];
            self.changed.insert(piece.block.sequence);
            self.pieces.remove(&start);
            for piece in rest.into_iter().flatten() {
                self.add(piece);
            }
        }
    }

    /// Moves all pieces at or after `from`, so that `from` becomes `to`. The target range must be
    /// free.
    pub(crate) fn shift(&mut self, from: u64, to: u64) {
        let moved: Vec<BlockPiece> = self.pieces.values().filter_map(|piece| piece.clip(from, u64::MAX)).collect();
        self.remove(from, u64::MAX);
        for piece in moved {
            self.put(BlockPiece { offset: piece.offset - from + to, ..piece });
        }
    }

    /// The piece that contains `at`, from there on.
    pub(crate) fn find(&self, at: u64) -> Option<BlockPiece> {
        self.pieces.range(..=at).next_back().and_then(|(_, piece)| piece.clip(at, u64::MAX))
    }

    /// Where the first piece after `at` starts.
    pub(crate) fn next_start(&self, at: u64) -> Option<u64> {
        self.pieces.range(at + 1..).next().map(|(&start, _)| start)
    }

    /// Where the last piece ends, or 0.
    pub(super) fn end(&self) -> u64 {
        self.pieces.last_key_value().map_or(0, |(_, piece)| piece.end())
    }

    /// All pieces in file order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &BlockPiece> {
        self.pieces.values()
    }

    /// Every block that still has a piece, in the order of sealing.
    pub(crate) fn blocks(&self) -> Vec<Arc<SealedBlock>> {
        let mut blocks = Vec::from_iter(self.pieces.values().map(|piece| piece.block.clone()));
        blocks.sort_unstable_by_key(|block| block.sequence);
        blocks.dedup_by_key(|block| block.sequence);
        blocks
    }

    /// Drops the pieces of blocks that were sealed at or before `sequence`.
    pub(crate) fn remove_blocks(&mut self, sequence: u64) {
        let removed = self.pieces.extract_if(.., |_, piece| piece.block.sequence <= sequence);
        self.changed.extend(removed.map(|(_, piece)| piece.block.sequence));
    }

    /// Number of pieces.
    pub(crate) fn len(&self) -> usize {
        self.pieces.len()
    }

    /// Bytes in the map.
    pub(crate) fn bytes(&self) -> u64 {
        self.pieces.values().map(|p| p.length).sum()
    }

    pub(crate) fn clear(&mut self) {
        self.changed.extend(std::mem::take(&mut self.pieces).into_values().map(|piece| piece.block.sequence));
    }
}
