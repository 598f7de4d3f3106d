//! Which cells of the write buffers are in use. A slot is divided into cells of one size.
//!
//! This module is pure. Invariant: each slot is in exactly one of the table's four states.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;

use ahash::RandomState;
use serde::{Deserialize, Serialize};

/// The largest cell.
pub(super) const SLOT_BYTES: usize = 64 << 10;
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
    slots: u32,
    used: HashMap<u32, UsedSlot, RandomState>,
    /// Slots without cells that still have memory.
    idle: BTreeSet<u32>,
    /// Slots without memory.
    empty: BTreeSet<u32>,
    /// Slots of a predecessor.
    left: BTreeSet<u32>,
    /// For each class: the used slots that have a free cell.
    partial: [BTreeSet<u32>; SIZE_CLASSES],
    /// The least number of idle slots since it was last asked for.
    idle_min: usize,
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
    pub fn add_empty(&mut self, slots: u32) {
        self.empty.extend(self.slots..self.slots + slots);
        self.slots += slots;
    }

    pub fn add_left(&mut self, slots: u32) {
        self.left.extend(self.slots..self.slots + slots);
        self.slots += slots;
    }

    /// Prefers low slots, so that the high ones stay idle and can be released together.
    pub fn take(&mut self, bytes: usize) -> Option<TakenCell> {
        assert!(bytes.is_power_of_two() && (SLOT_BYTES >> (SIZE_CLASSES - 1)..=SLOT_BYTES).contains(&bytes));
        let class = (SLOT_BYTES / bytes).ilog2() as u8;
        let written = self.partial[usize::from(class)].first().copied().or_else(|| self.idle.pop_first());
        let slot = written.or_else(|| self.empty.pop_first())?;
        self.idle_min = self.idle_min.min(self.idle.len());
        let used = self.used.entry(slot).or_insert(UsedSlot { class, cells: 0, is_left: false });
        let index = used.cells.trailing_ones() as u8;
        used.cells |= 1 << index;
        self.file_slot(slot);
        Some(TakenCell { address: CellAddress { slot, class, index }, has_memory: written.is_some() })
    }

    /// Returns false unless the address is a free cell in a slot of a predecessor.
    pub fn take_left(&mut self, CellAddress { slot, class, index }: CellAddress) -> bool {
        if usize::from(class) >= SIZE_CLASSES || u32::from(index) >= 1 << class {
            return false;
        }
        if self.left.remove(&slot) {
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
        self.idle.append(&mut self.left);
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
            self.idle.insert(slot);
        }
    }

    pub fn is_unused(&self) -> bool {
        self.used.is_empty() && self.left.is_empty()
    }

    pub fn idle_slots(&self) -> usize {
        self.idle.len()
    }

    /// The number of slots that have been idle since the last call.
    pub fn take_unneeded(&mut self) -> usize {
        std::mem::replace(&mut self.idle_min, self.idle.len())
    }

    /// Counts the last adjacent idle slots as empty. They lie within one extent.
    pub fn empty_last_idle(&mut self, slots_max: u32, extent_slots: u32) -> Range<u32> {
        let Some(&last) = self.idle.last() else { return 0..0 };
        let lowest = (last + 1).saturating_sub(slots_max).max(last - last % extent_slots);
        let mut first = last + 1;
        while first > lowest && self.idle.remove(&(first - 1)) {
            first -= 1;
        }
        self.empty.extend(first..=last);
        self.idle_min = self.idle_min.min(self.idle.len());
        first..last + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range_of(address: CellAddress) -> Range<usize> {
        let start = address.slot as usize * SLOT_BYTES + address.offset_in_slot();
        start..start + address.bytes()
    }

    #[test]
    fn cells_never_overlap_and_all_slots_come_back() {
        let mut table = CellTable::default();
        table.add_empty(300);
        let mut taken: Vec<CellAddress> = Vec::new();
        for step in 0..5000_usize {
            let random = step.wrapping_mul(2_654_435_761) >> 7;
            if taken.len() == 300 || (random % 5 < 2 && !taken.is_empty()) {
                table.free(taken.swap_remove(random % taken.len()));
                table.empty_last_idle(random as u32 % 3, 100);
                continue;
            }
            let address = table.take(512 << (random % 8)).unwrap().address;
            let new = range_of(address);
            assert!(taken.iter().map(|other| range_of(*other)).all(|old| old.end <= new.start || new.end <= old.start));
            taken.push(address);
        }
        taken.into_iter().for_each(|address| table.free(address));
        assert!(table.is_unused() && table.idle.len() + table.empty.len() == 300);
    }

    #[test]
    fn address_from_a_damaged_record_is_refused() {
        let mut table = CellTable::default();
        table.add_left(1);
        assert!(table.take_left(CellAddress { slot: 0, class: 1, index: 0 }));
        for (slot, class, index) in [(1, 1, 0), (0, 1, 0), (0, 1, 2), (0, 2, 1), (0, 200, 0)] {
            assert!(!table.take_left(CellAddress { slot, class, index }));
        }
        assert!(table.take(32 << 10).is_none());
        table.free_left();
        assert_eq!(table.take(32 << 10).unwrap().address.index, 1);
    }
}
