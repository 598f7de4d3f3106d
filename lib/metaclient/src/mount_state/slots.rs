//! The slots of the write buffers that no shard has.
//!
//! This module is pure. Not here: the cells within a shard's slots (`cells.rs`).
//! Invariant: each slot is in one of the table's three sets, or in one shard.

use std::collections::BTreeSet;
use std::ops::Range;

/// The size of a slot, and so of the largest cell.
pub(super) const SLOT_BYTES: usize = 64 << 10;

/// A slot without cells.
#[derive(Debug, Clone, Copy)]
pub(super) struct FreeSlot {
    pub number: u32,
    /// It has been written since its memory was last released.
    pub has_memory: bool,
}

#[derive(Default)]
pub(super) struct SlotTable {
    count: u32,
    /// Slots that still have memory.
    idle: BTreeSet<u32>,
    /// Slots without memory.
    empty: BTreeSet<u32>,
    /// Slots of a predecessor.
    left: BTreeSet<u32>,
    /// The least number of idle slots since it was last asked for.
    idle_min: usize,
}

impl SlotTable {
    pub fn add_empty(&mut self, slots: u32) {
        self.empty.extend(self.count..self.count + slots);
        self.count += slots;
    }

    pub fn add_left(&mut self, slots: u32) {
        self.left.extend(self.count..self.count + slots);
        self.count += slots;
    }

    /// Prefers low slots, so that the high ones stay idle and can be released together.
    pub fn take(&mut self, slots_max: usize) -> Vec<FreeSlot> {
        let has_memory = !self.idle.is_empty();
        let source = if has_memory { &mut self.idle } else { &mut self.empty };
        let numbers = std::iter::from_fn(|| source.pop_first()).take(slots_max);
        let taken = numbers.map(|number| FreeSlot { number, has_memory }).collect();
        self.idle_min = self.idle_min.min(self.idle.len());
        taken
    }

    pub fn put_back(&mut self, slots: impl IntoIterator<Item = FreeSlot>) {
        for slot in slots {
            let set = if slot.has_memory { &mut self.idle } else { &mut self.empty };
            let is_new = set.insert(slot.number);
            assert!(is_new, "a slot is put back once");
        }
    }

    /// Returns false unless the slot is a predecessor's.
    pub fn take_left(&mut self, slot: u32) -> bool {
        self.left.remove(&slot)
    }

    pub fn free_left(&mut self) {
        self.idle.append(&mut self.left);
    }

    /// Whether no shard and no predecessor has a slot.
    pub fn is_unused(&self) -> bool {
        self.idle.len() + self.empty.len() == self.count as usize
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
