//! Which pieces a member holds, the room that they take, and which of them make room for others.
//!
//! Invariants: a tier stays within its size, and the disk's is shared with the local cache. A piece
//! that is pinned or being written makes no room.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pando_types::cache_group::message::{BLOCK_BYTES, PieceHeader, PieceId, PieceRange};

use super::HeldPiece;
use super::disk::HEADER_BYTES;
use crate::cache::admission::{Admission, MissHistory};
use crate::cache::local::DiskCache;
use crate::group::random_number;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tier {
    Disk,
    Memory,
}

#[derive(Default)]
struct TierSpace {
    bytes_max: u64,
    bytes: u64,
    /// The pieces that may make room, by their last use.
    order: BTreeMap<u64, PieceId>,
    lender: Option<Arc<DiskCache>>,
}

struct PieceEntry {
    piece: Arc<HeldPiece>,
    /// The blocks whose room is counted.
    reserved: u64,
    writers: u32,
    used: u64,
    used_at: Instant,
    pinned_until: u64,
}

#[derive(Default)]
pub(super) struct PieceIndex {
    entries: HashMap<PieceId, PieceEntry>,
    tiers: [TierSpace; 2],
    pins: BTreeSet<(u64, PieceId)>,
    pinned_bytes: u64,
    uses: u64,
    /// By the first byte, because an epoch misses a piece once for each small file in it.
    misses: MissHistory<(PieceId, u32)>,
    /// The pieces whose files the caller must delete.
    pub dropped: Vec<Arc<HeldPiece>>,
}

fn size_of_blocks(blocks: u64) -> u64 {
    if blocks == 0 { 0 } else { HEADER_BYTES + u64::from(blocks.count_ones()) * BLOCK_BYTES }
}

impl TierSpace {
    fn take(&mut self, bytes: u64) -> bool {
        let fits = self.bytes + bytes <= self.bytes_max && self.lender.as_ref().is_none_or(|cache| cache.lend(bytes));
        if fits {
            self.bytes += bytes;
        }
        fits
    }

    fn give_back(&mut self, bytes: u64) {
        self.bytes -= bytes;
        self.lender.iter().for_each(|cache| cache.take_back(bytes));
    }
}

impl PieceEntry {
    fn new(id: PieceId, tier: Tier, serial: u64) -> PieceEntry {
        let piece = HeldPiece { id, tier, serial, present: 0.into(), beyond: 0.into(), memory: None.into() };
        PieceEntry {
            piece: Arc::new(piece),
            reserved: 0,
            writers: 0,
            used: 0,
            used_at: Instant::now(),
            pinned_until: 0,
        }
    }
}

impl PieceIndex {
    pub fn new(cache: Option<Arc<DiskCache>>, memory_bytes: u64) -> PieceIndex {
        let disk_bytes = cache.as_ref().map_or(0, |cache| cache.bytes_max());
        let disk = TierSpace { bytes_max: disk_bytes, lender: cache, ..TierSpace::default() };
        let memory = TierSpace { bytes_max: memory_bytes, ..TierSpace::default() };
        PieceIndex { tiers: [disk, memory], ..PieceIndex::default() }
    }

    pub fn capacity_bytes(&self) -> u64 {
        self.tiers.iter().fold(0, |sum, tier| sum.saturating_add(tier.bytes_max))
    }

    pub fn usage(&self) -> (u64, u64) {
        (self.tiers.iter().map(|tier| tier.bytes).sum(), self.pinned_bytes)
    }

    /// Takes an entry out of all lists, to change it. Its room stays counted.
    fn detach(&mut self, id: PieceId) -> Option<PieceEntry> {
        let entry = self.entries.remove(&id)?;
        self.tiers[entry.piece.tier as usize].order.remove(&entry.used);
        if self.pins.remove(&(entry.pinned_until, id)) {
            self.pinned_bytes -= size_of_blocks(entry.reserved);
        }
        Some(entry)
    }

    /// The same, unless the piece was dropped.
    fn detach_piece(&mut self, piece: &Arc<HeldPiece>) -> Option<PieceEntry> {
        if self.has(piece) { self.detach(piece.id) } else { None }
    }

    /// Puts an entry back as the one that was used last.
    fn attach(&mut self, entry: PieceEntry) {
        let id = entry.piece.id;
        self.uses += 1;
        if entry.pinned_until > 0 {
            self.pins.insert((entry.pinned_until, id));
            self.pinned_bytes += size_of_blocks(entry.reserved);
        } else if entry.writers == 0 {
            self.tiers[entry.piece.tier as usize].order.insert(self.uses, id);
        }
        self.entries.insert(id, PieceEntry { used: self.uses, used_at: Instant::now(), ..entry });
    }

    pub fn has(&self, piece: &Arc<HeldPiece>) -> bool {
        self.entries.get(&piece.id).is_some_and(|entry| Arc::ptr_eq(&entry.piece, piece))
    }

    pub fn find(&mut self, id: PieceId, blocks: u64) -> Option<Arc<HeldPiece>> {
        let piece =
            self.entries.get(&id).filter(|entry| entry.piece.present.load(Acquire) & blocks != 0)?.piece.clone();
        let entry = self.detach(id)?;
        self.attach(entry);
        self.misses.note_hit(self.uses);
        Some(piece)
    }

    pub fn note_miss(&mut self, range: PieceRange) -> Admission {
        self.uses += 1;
        self.misses.note_miss((range.piece, range.start), self.uses)
    }

    /// Counts room for blocks. [`PieceIndex::release`] must follow.
    pub fn reserve(
        &mut self,
        id: PieceId,
        blocks: u64,
        tiers: &[Tier],
        evicts: &dyn Fn(u64, Duration) -> bool,
    ) -> Option<Arc<HeldPiece>> {
        let entry = match self.detach(id) {
            Some(entry) => {
                let tier = entry.piece.tier;
                let reserved = entry.reserved | blocks & !entry.piece.covered();
                let more = size_of_blocks(reserved) - size_of_blocks(entry.reserved);
                if !tiers.contains(&tier) || !self.make_room(tier, more, evicts) {
                    self.attach(entry);
                    return None;
                }
                PieceEntry { reserved, ..entry }
            }
            None => {
                let bytes = size_of_blocks(blocks);
                let free = tiers.iter().find(|tier| self.tiers[**tier as usize].take(bytes));
                let tier = free.or_else(|| tiers.iter().find(|tier| self.make_room(**tier, bytes, evicts)))?;
                PieceEntry { reserved: blocks, ..PieceEntry::new(id, *tier, random_number()) }
            }
        };
        let piece = entry.piece.clone();
        self.attach(PieceEntry { writers: entry.writers + 1, ..entry });
        Some(piece)
    }

    fn make_room(&mut self, tier: Tier, bytes: u64, evicts: &dyn Fn(u64, Duration) -> bool) -> bool {
        while !self.tiers[tier as usize].take(bytes) {
            if !self.evict_oldest(tier, evicts) {
                return false;
            }
        }
        true
    }

    fn evict_oldest(&mut self, tier: Tier, evicts: &dyn Fn(u64, Duration) -> bool) -> bool {
        let Some(oldest) = self.tiers[tier as usize].order.values().next() else { return false };
        let entry = &self.entries[oldest];
        evicts(entry.used, entry.used_at.elapsed()) && self.remove(&entry.piece.clone())
    }

    pub fn release(&mut self, piece: &Arc<HeldPiece>) {
        // The write may have made the file of a dropped piece again.
        let Some(mut entry) = self.detach_piece(piece) else { return self.dropped.push(piece.clone()) };
        entry.writers -= 1;
        if entry.writers == 0 {
            let written = entry.reserved & piece.present.load(Acquire);
            self.tiers[piece.tier as usize].give_back(size_of_blocks(entry.reserved) - size_of_blocks(written));
            entry.reserved = written;
        }
        if entry.reserved != 0 {
            self.attach(entry);
        }
    }

    /// Returns false if the piece was dropped before.
    pub fn remove(&mut self, piece: &Arc<HeldPiece>) -> bool {
        let Some(entry) = self.detach_piece(piece) else { return false };
        self.tiers[piece.tier as usize].give_back(size_of_blocks(entry.reserved));
        self.dropped.push(entry.piece);
        true
    }

    pub fn pin(&mut self, piece: &Arc<HeldPiece>, pinned_until: u64) {
        if let Some(entry) = self.detach_piece(piece) {
            self.attach(PieceEntry { pinned_until, ..entry });
        }
    }

    /// Adds a file that was found on the disk.
    pub fn restore(&mut self, id: PieceId, serial: u64, header: &PieceHeader) {
        let entry = PieceEntry::new(id, Tier::Disk, serial);
        entry.piece.publish(header);
        let is_pinned = header.pinned_until > 0;
        match self.entries.get(&id) {
            // This process has written it meanwhile.
            Some(known) if known.piece.serial == serial => return,
            Some(_) => return self.dropped.push(entry.piece),
            None => {}
        }
        if self.make_room(Tier::Disk, size_of_blocks(header.present), &|_, _| is_pinned) {
            self.attach(PieceEntry { reserved: header.present, pinned_until: header.pinned_until, ..entry });
        } else {
            self.dropped.push(entry.piece);
        }
    }

    /// Ends pins, and returns up to a tenth of the disk from unused pieces to the local cache.
    pub fn expire(&mut self, unix_seconds: u64) {
        while let Some((_, id)) = self.pins.first().filter(|(until, _)| *until <= unix_seconds) {
            self.pin(&self.entries[id].piece.clone(), 0);
        }
        let bytes_kept = self.tiers[Tier::Disk as usize].bytes_max / 10 * 9;
        while self.tiers[Tier::Disk as usize].bytes > bytes_kept
            && self.evict_oldest(Tier::Disk, &|used, idle| Admission::IF_FREE.evicts(used, idle))
        {}
    }
}
