//! Describes a file's buffered changes to a successor, and restores them there.
//!
//! The changes are a header, and a part for each dirty page and each sealed block. A part only
//! names its bytes, which are in a write buffer or in a segment.
//! Not here: their records (`file/part_records.rs`).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use pando_metaclient::mount_state::{CellAddress, CellHold, WriteBuffers};
use pando_types::{Attr, FileKind, InodeId, SegmentId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::file::receipt::CommitReceipt;
use crate::file::state::FileState;
use crate::file::state::base_map::BaseRole;
use crate::file::state::dirty::{ByteRun, Page};
use crate::file::state::pending::PendingChange;
use crate::file::state::phase::{AcceptedAppend, ActiveCommit, CommitPhase, WrittenText};
use crate::file::state::sealed::{BlockPiece, BlockStatus, SealedBlock, StoredPiece};
use crate::memory::budget::Budget;
use crate::segments::claims::SegmentClaim;

/// All of a file's changes but their bytes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChangesHeader {
    /// The committed size and version that the changes apply to.
    size: u64,
    version: u64,
    /// The changes of the active commit, and its last block.
    active: Option<(PendingChange, u64)>,
    pending: PendingChange,
    sequence: u64,
    base_version: u64,
    is_guarded: bool,
    is_shared: bool,
    is_log: bool,
    version_at_close: Option<u64>,
    pub(crate) last_append: Option<AcceptedAppend>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum PartKey {
    /// By its number.
    Page(u64),
    /// By its sequence number.
    Block(u64),
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct PagePart {
    pub(crate) number: u64,
    start: u64,
    cell: CellAddress,
    length: usize,
    written: Vec<(u64, u64)>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum ChangePart {
    Page(PagePart),
    /// The runs are in file order.
    BufferedBlock {
        sequence: u64,
        runs: Vec<BufferedRun>,
    },
    /// Its segment is on the staging disk, or has just been uploaded from there.
    SpilledBlock(Vec<StoredPiece>),
    StoredBlock(Vec<StoredPiece>),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct BufferedRun {
    offset: u64,
    cell: CellAddress,
    at: usize,
    length: usize,
}

/// What must stay while a record names it.
#[derive(Default)]
pub(crate) enum PartHolds {
    #[default]
    Nothing,
    Page {
        _cell: CellHold,
    },
    Buffers {
        _cells: Box<[CellHold]>,
    },
    Segment {
        _block: Arc<SealedBlock>,
    },
}

/// A part after a step.
pub(crate) enum PartUpdate {
    Removed,
    /// Its bytes end with this process.
    Private,
    Shared(ChangePart, PartHolds),
}

/// What a successor needs beside the header and the parts.
pub(crate) struct RestoreContext<'a> {
    pub(crate) receipt: Option<CommitReceipt>,
    pub(crate) claims: &'a mut BTreeMap<SegmentId, SegmentClaim>,
    pub(crate) budget: &'a Arc<Budget>,
    pub(crate) buffers: &'a WriteBuffers,
}

impl FileState {
    pub(crate) fn use_buffers(&mut self, buffers: WriteBuffers) {
        self.dirty.use_buffers(buffers);
    }

    /// The parts that have changed since the last call.
    pub(crate) fn take_changed_parts(&mut self) -> Vec<PartKey> {
        let pages = self.dirty.changed.drain(..).map(PartKey::Page);
        let blocks = std::mem::take(&mut self.sealed.changed).into_iter().map(PartKey::Block);
        let mut keys = Vec::from_iter(pages.chain(blocks));
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    pub(crate) fn has_changed_parts(&self) -> bool {
        !self.dirty.changed.is_empty() || !self.sealed.changed.is_empty()
    }

    /// Takes the changed parts, if they are a single page that outlives this process.
    pub(crate) fn take_only_page(&mut self) -> Option<(PagePart, PartHolds)> {
        let [number] = self.dirty.changed[..] else { return None };
        if !self.sealed.changed.is_empty() {
            return None;
        }
        let taken = self.part_of_page(number, self.dirty.page(number)?)?;
        self.dirty.changed.clear();
        Some(taken)
    }

    /// Brings a part up to date, if the only change is within its page and its buffer.
    pub(crate) fn take_change_within(&mut self, part: &mut PagePart) -> bool {
        if self.dirty.changed != [part.number] || !self.sealed.changed.is_empty() {
            return false;
        }
        let Some(page) = self.dirty.page(part.number).filter(|page| page.data.address() == Some(part.cell)) else {
            return false;
        };
        part.length = page.data.len();
        self.dirty.list_written(part.number, page, &mut part.written);
        self.dirty.changed.clear();
        true
    }

    /// For a client without a successor.
    pub(crate) fn forget_changed_parts(&mut self) {
        self.dirty.changed.clear();
        self.sealed.changed.clear();
        self.take_changed_bases(BaseRole::KernelPages);
        self.take_changed_bases(BaseRole::UncommittedBytes);
    }

    /// Call it when a block has left the memory. Its buffers are free after this step.
    pub(crate) fn note_moved(&mut self, block: &SealedBlock) {
        self.sealed.changed.insert(block.sequence);
    }

    pub(crate) fn part(&self, key: PartKey) -> PartUpdate {
        let shared = match key {
            PartKey::Page(number) => {
                let part = self.dirty.page(number).map(|page| self.part_of_page(number, page));
                part.map(|part| part.map(|(page, holds)| (ChangePart::Page(page), holds)))
            }
            PartKey::Block(sequence) => {
                let pieces = self.sealed.pieces_of(sequence);
                pieces.first().map(|first| part_of_block(&first.block, &pieces))
            }
        };
        match shared {
            None => PartUpdate::Removed,
            Some(None) => PartUpdate::Private,
            Some(Some((part, holds))) => PartUpdate::Shared(part, holds),
        }
    }

    fn part_of_page(&self, number: u64, page: &Page) -> Option<(PagePart, PartHolds)> {
        let cell = page.data.hold()?;
        let mut written = Vec::with_capacity(1);
        self.dirty.list_written(number, page, &mut written);
        let length = page.data.len();
        let part = PagePart { number, start: page.start, cell: cell.address(), length, written };
        Some((part, PartHolds::Page { _cell: cell }))
    }

    /// `None` if a successor has nothing to continue.
    pub(crate) fn changes_header(&self) -> Option<ChangesHeader> {
        if self.is_clean() || self.is_lost() || self.is_abandoned {
            return None;
        }
        Some(ChangesHeader {
            size: self.attr.size,
            version: self.attr.version,
            active: self.active.as_ref().map(|active| (active.pending.clone(), active.sequence)),
            pending: self.pending.clone(),
            sequence: self.sequence,
            base_version: self.lease.base_version,
            is_guarded: self.lease.is_guarded,
            is_shared: self.lease.is_shared,
            is_log: self.lease.text == WrittenText::WholeLines,
            version_at_close: self.version_at_close,
            last_append: self.last_append,
        })
    }

    pub(crate) fn last_append(&self) -> Option<AcceptedAppend> {
        self.last_append
    }

    /// Names the request of the append that follows in this step.
    pub(crate) fn set_last_append(&mut self, append: AcceptedAppend) {
        self.last_append = Some(append);
    }

    /// Continues the changes of a predecessor. A commit that it had sent becomes an unanswered one.
    /// `None` if a buffer is gone.
    pub(crate) fn restore(
        mut self,
        header: ChangesHeader,
        parts: Vec<ChangePart>,
        mut context: RestoreContext<'_>,
    ) -> Option<FileState> {
        assert!(self.is_clean() && self.attr == header.attr(self.inode), "the state was just made from this header");
        self.restore_parts(parts, &mut context)?;
        self.sequence = header.sequence;
        match (header.active, context.receipt) {
            (Some((pending, sequence)), Some(receipt)) => {
                for block in self.sealed_blocks() {
                    if block.sequence <= sequence && block.status() == BlockStatus::Stored {
                        block.mark_commit_sent();
                    }
                }
                let phase = CommitPhase::Unanswered(receipt);
                self.active = Some(ActiveCommit { pending, sequence, page_pieces: None, phase });
                self.pending = header.pending;
            }
            (Some((unsent, _)), None) => {
                self.pending = unsent;
                self.pending.merge(header.pending);
            }
            (None, _) => self.pending = header.pending,
        }
        self.lease.base_version = header.base_version;
        self.lease.is_guarded = header.is_guarded;
        self.lease.is_shared = header.is_shared;
        self.lease.text = if header.is_log { WrittenText::WholeLines } else { WrittenText::OpenLine };
        self.version_at_close = header.version_at_close;
        Some(self)
    }

    fn restore_parts(&mut self, parts: Vec<ChangePart>, context: &mut RestoreContext<'_>) -> Option<()> {
        let mut stored = BTreeMap::new();
        for part in parts {
            let is_spilled = matches!(part, ChangePart::SpilledBlock(_));
            match part {
                ChangePart::Page(PagePart { number, start, cell, length, written }) => {
                    let page = Page { start, data: context.buffers.inherit(cell, length)?, has_gaps: true };
                    self.dirty.inherit(number, page, &written, context.budget);
                }
                ChangePart::BufferedBlock { sequence, runs } => {
                    self.sealed.insert(&restore_block(sequence, &runs, context)?);
                }
                ChangePart::SpilledBlock(pieces) | ChangePart::StoredBlock(pieces) => {
                    for piece in pieces {
                        let piece = piece.restore(&mut stored, context.claims);
                        if is_spilled {
                            piece.block.advance(&[BlockStatus::Stored], BlockStatus::Failed);
                        }
                        self.sealed.put(piece);
                    }
                }
            }
        }
        Some(())
    }
}

/// `None` if some of the bytes end with this process.
fn part_of_block(block: &Arc<SealedBlock>, pieces: &[&BlockPiece]) -> Option<(ChangePart, PartHolds)> {
    let mut cells: Vec<CellHold> = Vec::new();
    let mut runs = Vec::with_capacity(pieces.len());
    let mut is_private = false;
    let is_in_memory = pieces.iter().all(|piece| {
        let mut offset = piece.offset;
        let add = |run: &ByteRun, range: Range<usize>| {
            let Some((cell, at)) = &run.cell else { return is_private = true };
            runs.push(BufferedRun { offset, cell: cell.address(), at: at + range.start, length: range.len() });
            offset += range.len() as u64;
            if cells.last().is_none_or(|last| last.address() != cell.address()) {
                cells.push(cell.clone());
            }
        };
        block.visit_runs(piece.at, piece.length, add).is_some()
    });
    if is_in_memory {
        let part = ChangePart::BufferedBlock { sequence: block.sequence, runs };
        return (!is_private).then_some((part, PartHolds::Buffers { _cells: cells.into() }));
    }
    // In this order: an upload may end meanwhile, and only then changes the location.
    let is_stored = block.status() == BlockStatus::Stored;
    let location = block.location().expect("a block is in memory or in a segment");
    let stored = pieces.iter().map(|piece| piece.stored_at(location)).collect();
    let part = if is_stored { ChangePart::StoredBlock(stored) } else { ChangePart::SpilledBlock(stored) };
    Some((part, PartHolds::Segment { _block: block.clone() }))
}

/// Makes a block of what is left of a predecessor's.
fn restore_block(sequence: u64, saved: &[BufferedRun], context: &RestoreContext<'_>) -> Option<Arc<SealedBlock>> {
    let mut lengths: BTreeMap<CellAddress, usize> = BTreeMap::new();
    for run in saved {
        let length = lengths.entry(run.cell).or_default();
        *length = (run.at + run.length).max(*length);
    }
    let mut bytes = 0;
    let mut cells = BTreeMap::new();
    for (address, length) in lengths {
        let buffer = context.buffers.inherit(address, length)?;
        bytes += buffer.capacity() as u64;
        let cell = buffer.hold().map(|cell| (cell, 0));
        cells.insert(address, ByteRun { offset: 0, data: buffer.freeze(), cell });
    }
    let runs =
        saved.iter().map(|run| ByteRun { offset: run.offset, ..cells[&run.cell].slice(run.at, run.at + run.length) });
    Some(SealedBlock::new(sequence, runs.collect(), context.budget.overdraw(bytes)))
}

impl ChangesHeader {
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
