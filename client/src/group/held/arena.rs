//! The address space for the pieces that are held in memory.
//!
//! A process may have only 65,530 mappings, so a mapping for each piece would limit the cache to
//! 256 GiB. Not here: what the pieces hold (`memory.rs`).
//!
//! Invariant: a slot has one owner, and a free slot takes no memory and reads as zeros.

use std::io;
use std::sync::Arc;

use memmap2::{Advice, MmapOptions, MmapRaw, UncheckedAdvice};
use pando_types::cache_group::message::PIECE_BYTES;
use parking_lot::Mutex;

const SLOT_BYTES: usize = PIECE_BYTES as usize;
/// The slots of one mapping, which then has 256 MiB.
const REGION_SLOTS: usize = 64;

/// Regions are never unmapped, so these are at most as many as the cache has ever held.
static FREE_SLOTS: Mutex<Vec<(Arc<MmapRaw>, usize)>> = Mutex::new(Vec::new());

/// The memory for one piece.
pub(super) struct ArenaSlot {
    region: Arc<MmapRaw>,
    offset: usize,
}

impl ArenaSlot {
    pub(super) fn new() -> io::Result<ArenaSlot> {
        let mut free = FREE_SLOTS.lock();
        if free.is_empty() {
            let region = Arc::new(map_region()?);
            let first = region.as_ptr().align_offset(SLOT_BYTES);
            free.extend((0..REGION_SLOTS).rev().map(|slot| (region.clone(), first + slot * SLOT_BYTES)));
        }
        let (region, offset) = free.pop().expect("a new region has slots");
        Ok(ArenaSlot { region, offset })
    }

    /// Fills the slot with huge pages if it can. The kernel takes back a huge page in one step, so
    /// a job hardly waits for it. These are only hints, and the second needs Linux 5.14.
    pub(super) fn populate(&self) {
        // The pages stay after the last advice, and the parts of the region join again.
        for advice in [Advice::HugePage, Advice::PopulateWrite, Advice::NoHugePage] {
            let _ = self.region.advise_range(advice, self.offset, SLOT_BYTES);
        }
    }

    pub(super) fn as_mut_ptr(&self) -> *mut u8 {
        self.region.as_mut_ptr().wrapping_add(self.offset)
    }

    /// Lets the kernel take the pages of a range when it needs memory.
    ///
    /// # Safety
    ///
    /// No reference may point into the range.
    pub(super) unsafe fn free_lazily(&self, offset: usize, length: usize) -> io::Result<()> {
        assert!(offset + length <= SLOT_BYTES, "the range lies in the slot");
        // SAFETY: see above.
        unsafe { self.region.unchecked_advise_range(UncheckedAdvice::Free, self.offset + offset, length) }
    }
}

impl Drop for ArenaSlot {
    fn drop(&mut self) {
        // SAFETY: the owner is gone. A pipe or a socket keeps the old pages that it refers to.
        let dropped = unsafe { self.region.unchecked_advise_range(UncheckedAdvice::DontNeed, self.offset, SLOT_BYTES) };
        if dropped.is_ok() {
            FREE_SLOTS.lock().push((self.region.clone(), self.offset));
        }
    }
}

/// Has one more slot than it gives out, so that those can be aligned for huge pages.
fn map_region() -> io::Result<MmapRaw> {
    let region = MmapRaw::from(MmapOptions::new().len((REGION_SLOTS + 1) * SLOT_BYTES).no_reserve_swap().map_anon()?);
    // A huge page would take memory for absent blocks. This fails on a kernel that has none.
    let _ = region.advise(Advice::NoHugePage);
    region.advise(Advice::DontDump)?;
    region.advise(Advice::DontFork)?;
    // The kernel joins parts of a mapping again only if it had a page before it was split.
    // SAFETY: the mapping is new and writable, and nobody else has it.
    unsafe { region.as_mut_ptr().write_volatile(0) };
    Ok(region)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_that_threads_fill_at_once_share_their_mapping() {
        let fill = || {
            let slots = [(); 4].map(|()| ArenaSlot::new().unwrap());
            slots.iter().step_by(2).for_each(ArenaSlot::populate);
            slots
        };
        let threads = Vec::from_iter((0..16).map(|_| std::thread::spawn(fill)));
        let slots = Vec::from_iter(threads.into_iter().flat_map(|thread| thread.join().unwrap()));
        let has_slot = |line: &&str| {
            let (start, end) = line.split_once(' ').unwrap().0.split_once('-').unwrap();
            let range = usize::from_str_radix(start, 16).unwrap()..usize::from_str_radix(end, 16).unwrap();
            slots.iter().any(|slot| range.contains(&slot.as_mut_ptr().addr()))
        };
        let mappings = std::fs::read_to_string("/proc/self/maps").unwrap().lines().filter(has_slot).count();
        assert!(mappings <= 4, "{mappings} mappings");
    }

    #[test]
    fn slot_that_is_used_again_has_none_of_its_old_bytes() {
        for _ in 0..3 {
            let slot = ArenaSlot::new().unwrap();
            // SAFETY: the byte lies in the slot, which is this test's own.
            assert_eq!(unsafe { slot.as_mut_ptr().add(SLOT_BYTES - 1).replace(7) }, 0);
        }
    }
}
