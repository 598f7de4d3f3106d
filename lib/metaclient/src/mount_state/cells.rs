//! Which cells of one shard of the write buffers are in use. A slot has cells of one size.
//!
//! This module is pure. Not here: the slots that no shard has (`slots.rs`).
//! Invariant: each slot of the shard is either used or spare.

use std::collections::{BTreeSet, HashMap};

use ahash::RandomState;
use serde::{Deserialize, Serialize};

use super::slots::{FreeSlot, SLOT_BYTES, SlotTable};

/// A shard takes and returns this many slots at once, so a stream needs the shared table once for
/// 2 MiB.
const BATCH_SLOTS: usize = 32;
/// A slot has 1, 2, 4 and up to 128 cells.
const SIZE_CLASSES: usize = 8;

/// The place of a write buffer, as records name it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CellAddress {
    slot: u32,
    /// The logarithm of the number of cells in the slot.
    class: u8,
    index: u8,
}

pub(super) struct TakenCell {
    pub address: CellAddress,
    /// Its slot has been written since its memory was last released.
    pub has_memory: bool,
}

#[derive(Default)]
pub(super) struct CellTable {
    used: HashMap<u32, UsedSlot, RandomState>,
    /// For each class: the used slots that have a free cell.
    partial: [BTreeSet<u32>; SIZE_CLASSES],
    /// The last one is used next.
    spare: Vec<FreeSlot>,
}

struct UsedSlot {
    class: u8,
    /// A bit for each cell in use.
    cells: u128,
    /// Its other cells may have a predecessor's data.
    is_left: bool,
}

impl CellAddress {
    pub(super) fn slot(self) -> u32 {
        self.slot
    }

    pub(super) fn bytes(self) -> usize {
        SLOT_BYTES >> self.class
    }

    pub(super) fn offset_in_slot(self) -> usize {
        usize::from(self.index) * self.bytes()
    }
}

impl UsedSlot {
    fn has_free_cell(&self) -> bool {
        !self.is_left && self.cells.count_ones() < 1 << self.class
    }
}

impl CellTable {
    /// `None` if the shard needs more slots.
    pub fn take(&mut self, bytes: usize) -> Option<TakenCell> {
        assert!(bytes.is_power_of_two() && (SLOT_BYTES >> (SIZE_CLASSES - 1)..=SLOT_BYTES).contains(&bytes));
        let class = (SLOT_BYTES / bytes).ilog2() as u8;
        let partial = self.partial[usize::from(class)].first().map(|&number| FreeSlot { number, has_memory: true });
        let FreeSlot { number: slot, has_memory } = partial.or_else(|| self.spare.pop())?;
        let used = self.used.entry(slot).or_insert(UsedSlot { class, cells: 0, is_left: false });
        let index = used.cells.trailing_ones() as u8;
        used.cells |= 1 << index;
        self.file_slot(slot);
        Some(TakenCell { address: CellAddress { slot, class, index }, has_memory })
    }

    /// Returns false if the table has no slot left.
    pub fn refill(&mut self, slots: &mut SlotTable) -> bool {
        self.spare.extend(slots.take(BATCH_SLOTS).into_iter().rev());
        !self.spare.is_empty()
    }

    pub fn has_surplus(&self) -> bool {
        self.spare.len() >= 2 * BATCH_SLOTS
    }

    pub fn return_surplus(&mut self, slots: &mut SlotTable) {
        slots.put_back(self.spare.drain(..self.spare.len().saturating_sub(BATCH_SLOTS)));
    }

    pub fn return_spare(&mut self, slots: &mut SlotTable) {
        slots.put_back(self.spare.drain(..));
    }

    /// The spare slots that have memory.
    pub fn idle_slots(&self) -> usize {
        self.spare.iter().filter(|slot| slot.has_memory).count()
    }

    /// Returns false unless the address is a free cell in a slot of a predecessor.
    pub fn take_left(&mut self, slots: &mut SlotTable, CellAddress { slot, class, index }: CellAddress) -> bool {
        if usize::from(class) >= SIZE_CLASSES || u32::from(index) >= 1 << class {
            return false;
        }
        if slots.take_left(slot) {
            self.used.insert(slot, UsedSlot { class, cells: 0, is_left: true });
        }
        match self.used.get_mut(&slot) {
            Some(used) if used.is_left && used.class == class && used.cells & 1 << index == 0 => {
                used.cells |= 1 << index;
                true
            }
            _ => false,
        }
    }

    pub fn free_left(&mut self) {
        self.used.values_mut().for_each(|used| used.is_left = false);
        for slot in Vec::from_iter(self.used.keys().copied()) {
            self.file_slot(slot);
        }
    }

    pub fn free(&mut self, address: CellAddress) {
        let used = self.used.get_mut(&address.slot).expect("the slot of a cell is in use");
        assert!(used.cells & 1 << address.index != 0, "a cell is freed once");
        used.cells &= !(1 << address.index);
        self.file_slot(address.slot);
    }

    /// Puts a used slot into the sets that match its cells.
    fn file_slot(&mut self, slot: u32) {
        let used = &self.used[&slot];
        let partial = &mut self.partial[usize::from(used.class)];
        if used.cells != 0 && used.has_free_cell() {
            partial.insert(slot);
        } else {
            partial.remove(&slot);
        }
        if used.cells == 0 && !used.is_left {
            self.used.remove(&slot);
            self.spare.push(FreeSlot { number: slot, has_memory: true });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn range_of(address: CellAddress) -> Range<usize> {
        let start = address.slot as usize * SLOT_BYTES + address.offset_in_slot();
        start..start + address.bytes()
    }

    #[test]
    fn cells_of_all_shards_never_overlap_and_all_slots_come_back() {
        let mut slots = SlotTable::default();
        slots.add_empty(600);
        let mut shards: [CellTable; 3] = Default::default();
        let mut taken: Vec<(usize, CellAddress)> = Vec::new();
        for step in 0..20_000_usize {
            let random = step.wrapping_mul(2_654_435_761) >> 7;
            let frees_of_five = if step / 1000 % 2 == 0 { 1 } else { 4 };
            if taken.len() == 400 || (random % 5 < frees_of_five && !taken.is_empty()) {
                let (shard, address) = taken.swap_remove(random % taken.len());
                shards[shard].free(address);
                if shards[shard].has_surplus() {
                    shards[shard].return_surplus(&mut slots);
                }
                slots.empty_last_idle(random as u32 % 3, 100);
                continue;
            }
            let shard = &mut shards[random % 3];
            let bytes = SLOT_BYTES.min(512 << (random % 32));
            let cell = shard.take(bytes).unwrap_or_else(|| {
                assert!(shard.refill(&mut slots));
                shard.take(bytes).unwrap()
            });
            let new = range_of(cell.address);
            let mut others = taken.iter().map(|(_, other)| range_of(*other));
            assert!(others.all(|old| old.end <= new.start || new.end <= old.start));
            taken.push((random % 3, cell.address));
        }
        assert!(!slots.is_unused());
        taken.into_iter().for_each(|(shard, address)| shards[shard].free(address));
        shards.iter_mut().for_each(|shard| shard.return_spare(&mut slots));
        assert!(slots.is_unused());
    }

    #[test]
    fn address_from_a_damaged_record_is_refused() {
        let mut slots = SlotTable::default();
        slots.add_left(1);
        let mut table = CellTable::default();
        assert!(table.take_left(&mut slots, CellAddress { slot: 0, class: 1, index: 0 }));
        for (slot, class, index) in [(1, 1, 0), (0, 1, 0), (0, 1, 2), (0, 2, 1), (0, 200, 0)] {
            assert!(!table.take_left(&mut slots, CellAddress { slot, class, index }));
        }
        assert!(table.take(32 << 10).is_none());
        table.free_left();
        assert_eq!(table.take(32 << 10).unwrap().address.index, 1);
    }
}
