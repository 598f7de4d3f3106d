//! The pieces that this member holds for its group, on its disk and in its memory.
//!
//! Not here: which pieces make room (`held/index.rs`). Invariant: a piece that fails a check is
//! dropped, and a disk that fails or hangs only makes the member decline.

mod arena;
pub(crate) mod disk;
mod index;
pub(super) mod memory;

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pando_types::cache_group::MemberId;
use pando_types::cache_group::message::{BlockChecks, PieceHeader, PieceId, PieceRange, WarmOptions};
use parking_lot::{Mutex, RwLock};
use tokio_util::sync::CancellationToken;

use self::disk::{DiskQueue, PieceDisk};
use self::index::{PieceIndex, Tier};
use self::memory::{LazyPiece, PagePipe};
use super::blocks::{self, PieceBlocks, mask};
use super::flights::NoBlocks;
use crate::cache::local::is_shortage;

/// Fewer blocks are copied through a buffer. That needs one blocking task; sendfile(2) needs two.
const SENDFILE_BLOCKS_MIN: usize = 5;

pub(crate) struct HeldPieces {
    disk: Option<PieceDisk>,
    index: Mutex<PieceIndex>,
    /// Pieces that were damaged, or that the kernel has taken.
    pub(super) lost: AtomicU64,
}

pub(super) struct HeldPiece {
    id: PieceId,
    tier: Tier,
    /// Part of the file's name, so that a late deletion cannot hit a new copy of the piece.
    serial: u64,
    present: AtomicU64,
    /// The blocks beyond the end of the segment.
    beyond: AtomicU64,
    /// Also orders the reads and writes of a file's header.
    memory: RwLock<Option<Box<LazyPiece>>>,
}

/// Room for blocks. What is not written returns when this is dropped.
pub(super) struct PieceReservation {
    pieces: Arc<HeldPieces>,
    piece: Arc<HeldPiece>,
}

/// Blocks that can go to a socket without a copy.
pub(super) enum UncheckedBlocks<'a> {
    File { file: File, reads: &'a DiskQueue },
    Pages(PagePipe),
}

impl HeldPiece {
    /// The blocks that need no fetch.
    pub fn covered(&self) -> u64 {
        self.present.load(Acquire) | self.beyond.load(Acquire)
    }

    fn publish(&self, header: &PieceHeader) {
        self.beyond.store(!mask(blocks::existing(self.id, 0..u64::BITS, header.checks.segment_bytes)), Release);
        self.present.store(header.present, Release);
    }
}

/// The checks of some blocks, as far as the segment has them.
fn checks_of(header: &PieceHeader, piece: PieceId, blocks: Range<u32>) -> io::Result<BlockChecks> {
    let blocks = blocks::existing(piece, blocks, header.checks.segment_bytes);
    let checksums = header.checks.checksums.get(blocks.start as usize..blocks.end as usize);
    Ok(BlockChecks { checksums: checksums.ok_or(ErrorKind::InvalidData)?.to_vec(), ..header.checks })
}

/// Returns false if the header has all of the blocks already.
fn add_to_header(header: &mut PieceHeader, blocks: &PieceBlocks) -> bool {
    let range = blocks.range();
    if mask(range.clone()) & !header.present == 0 {
        return false;
    }
    let checksums = &mut header.checks.checksums;
    checksums.resize(checksums.len().max(range.end as usize), 0);
    checksums[range.start as usize..range.end as usize].copy_from_slice(&blocks.checks.checksums);
    header.checks.segment_bytes = blocks.checks.segment_bytes;
    header.present |= mask(range);
    true
}

fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

impl HeldPieces {
    pub(crate) fn new(disk: Option<PieceDisk>, memory_bytes: u64) -> HeldPieces {
        let index = PieceIndex::new(disk.as_ref().map(|disk| disk.cache.clone()), memory_bytes);
        HeldPieces { disk, index: Mutex::new(index), lost: AtomicU64::new(0) }
    }

    pub(super) fn member_id(&self) -> Option<MemberId> {
        self.disk.as_ref().map(|disk| disk.member_id)
    }

    pub(super) fn capacity_bytes(&self) -> u64 {
        self.index.lock().capacity_bytes()
    }

    /// The bytes of all pieces, and of the pinned ones.
    pub(super) fn usage(&self) -> (u64, u64) {
        self.index.lock().usage()
    }

    /// Finds the pieces of earlier processes. Does blocking I/O.
    pub(super) fn load(&self, stop: &CancellationToken) {
        let found = self.disk.iter().flat_map(PieceDisk::scan).take_while(|_| !stop.is_cancelled());
        for (id, serial, header) in found {
            self.with_index(|index| index.restore(id, serial, &header));
        }
    }

    /// Deletes the pieces that the change drops.
    fn with_index<T>(&self, change: impl FnOnce(&mut PieceIndex) -> T) -> T {
        let mut index = self.index.lock();
        let result = change(&mut index);
        let dropped = std::mem::take(&mut index.dropped);
        drop(index);
        for piece in dropped {
            if let Some((disk, path)) = self.file_of(&piece) {
                disk.delete(path, piece);
            }
        }
        result
    }

    fn file_of(&self, piece: &HeldPiece) -> Option<(&PieceDisk, PathBuf)> {
        match (&self.disk, piece.tier) {
            (Some(disk), Tier::Disk) => Some((disk, disk.path(piece.id, piece.serial))),
            _ => None,
        }
    }

    /// The piece, if it has any of the blocks. Counts as a use.
    pub(super) fn find(&self, range: PieceRange) -> Option<Arc<HeldPiece>> {
        self.index.lock().find(range.piece, mask(range.blocks()))
    }

    pub(super) fn reserve_missed(self: &Arc<Self>, range: PieceRange) -> Option<PieceReservation> {
        let admission = self.index.lock().note_miss(range);
        self.reserve(range.piece, mask(range.blocks()), &|used, idle| admission.evicts(used, idle))
    }

    pub(super) fn reserve_warmed(self: &Arc<Self>, piece: PieceId, options: WarmOptions) -> Option<PieceReservation> {
        self.reserve(piece, u64::MAX, &|_, idle| idle > Duration::from_millis(options.running_ms))
    }

    fn reserve(
        self: &Arc<Self>,
        id: PieceId,
        blocks: u64,
        evicts: &dyn Fn(u64, Duration) -> bool,
    ) -> Option<PieceReservation> {
        // The disk comes first: it outlasts a restart, and the page cache makes it fast.
        let tiers: &[Tier] = if self.disk.as_ref().is_some_and(PieceDisk::is_writable) {
            &[Tier::Disk, Tier::Memory]
        } else {
            &[Tier::Memory]
        };
        let piece = self.with_index(|index| index.reserve(id, blocks, tiers, evicts))?;
        Some(PieceReservation { pieces: self.clone(), piece })
    }

    pub(super) async fn read(&self, piece: &Arc<HeldPiece>, blocks: Range<u32>) -> Result<PieceBlocks, NoBlocks> {
        if piece.present.load(Acquire) & mask(blocks.clone()) == 0 {
            return Err(NoBlocks::StoreFailed);
        }
        let read = match self.file_of(piece) {
            Some((disk, path)) => {
                let piece = piece.clone();
                disk.reads.run(move || disk::read(&path, &piece, blocks)).await
            }
            None => piece.memory.read().as_ref().expect("a piece with blocks has memory").read(piece.id, blocks),
        };
        let checked =
            read.and_then(|blocks| if blocks.is_intact() { Ok(blocks) } else { Err(ErrorKind::InvalidData.into()) });
        checked.map_err(|error| self.note_failure(piece, &error))
    }

    /// `None` unless the whole range is held, and is best sent without a copy.
    pub(super) async fn open(&self, range: PieceRange) -> Option<(UncheckedBlocks<'_>, BlockChecks)> {
        let piece = self.find(range).filter(|piece| mask(range.blocks()) & !piece.covered() == 0)?;
        let Some((disk, path)) = self.file_of(&piece) else {
            let (pipe, checks) = PagePipe::open(piece, range.blocks()).ok()?;
            return Some((UncheckedBlocks::Pages(pipe), checks));
        };
        if range.blocks().len() < SENDFILE_BLOCKS_MIN {
            return None;
        }
        let opening = piece.clone();
        let opened = disk.reads.run(move || disk::open(&path, &opening, range.blocks())).await;
        let (file, checks) = opened.inspect_err(|error| _ = self.note_failure(&piece, error)).ok()?;
        Some((UncheckedBlocks::File { file, reads: &disk.reads }, checks))
    }

    pub(super) fn note_failure(&self, piece: &Arc<HeldPiece>, error: &io::Error) -> NoBlocks {
        if error.kind() == ErrorKind::TimedOut || is_shortage(error) {
            return NoBlocks::Declined;
        }
        if self.with_index(|index| index.remove(piece)) {
            let count = self.lost.fetch_add(1, Relaxed) + 1;
            if let Some((_, path)) = self.file_of(piece)
                && count.is_power_of_two()
            {
                tracing::warn!(path = %path.display(), %error, count, "a damaged piece was dropped from the local cache");
            }
        }
        NoBlocks::Damaged
    }

    pub(super) async fn unpin(&self, id: PieceId) {
        let Some(piece) = self.index.lock().find(id, u64::MAX) else { return };
        self.index.lock().pin(&piece, 0);
        if let Some((disk, path)) = self.file_of(&piece) {
            disk.write(path, piece, None, Some(0)).await;
        }
    }

    pub(super) fn expire(&self) {
        self.with_index(|index| index.expire(unix_seconds()));
    }
}

impl PieceReservation {
    /// Returns whether the blocks are held.
    pub async fn write(self, blocks: PieceBlocks, pin_seconds: Option<u32>) -> bool {
        let pinned_until = pin_seconds.map(|seconds| unix_seconds() + u64::from(seconds));
        let is_written = match self.pieces.file_of(&self.piece) {
            Some((disk, path)) => disk.write(path, self.piece.clone(), Some(blocks), pinned_until).await,
            None => memory::write(&self.piece, &blocks).is_ok(),
        };
        let mut index = self.pieces.index.lock();
        if !is_written {
            index.remove(&self.piece);
        }
        if let Some(until) = pinned_until {
            index.pin(&self.piece, until);
        }
        index.has(&self.piece)
    }
}

impl Drop for PieceReservation {
    fn drop(&mut self) {
        self.pieces.with_index(|index| index.release(&self.piece));
    }
}
