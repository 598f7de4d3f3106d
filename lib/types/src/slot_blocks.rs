//! What the slots are used for.
//!
//! The root has slot 0, and its subdirectories are spread over the next 1,024. Large or busy trees
//! and fragments use the extra slots. Each private block is for one tenant with shards of its own.
//! Invariant: no inode gets a slot that needs more than [`USED_SLOT_BITS`].

use crate::ids::SlotId;

/// The inode numbers that clients give to files in snapshots have no room for more.
pub const USED_SLOT_BITS: u32 = 11;
/// Enough to split a shard's load finely, and few enough that each holds whole trees.
pub const SPREAD_SLOTS: u32 = 1024;
/// Ranges are inclusive.
pub const EXTRA_SLOTS: (SlotId, SlotId) = (SlotId(SPREAD_SLOTS + 1), SlotId(FIRST_PRIVATE - 1));
pub const LAST_USED_SLOT: SlotId = SlotId((1 << USED_SLOT_BITS) - 1);
const FIRST_PRIVATE: u32 = 1536;
const BLOCK_SLOTS: u32 = 8;

/// The slots of a private block, if there are so many blocks.
pub fn private_block(number: u32) -> Option<(SlotId, SlotId)> {
    let first = number.checked_mul(BLOCK_SLOTS)?.checked_add(FIRST_PRIVATE)?;
    (first <= LAST_USED_SLOT.0).then(|| (SlotId(first), SlotId(first + BLOCK_SLOTS - 1)))
}

pub fn private_block_of(slot: SlotId) -> Option<(SlotId, SlotId)> {
    private_block(slot.0.checked_sub(FIRST_PRIVATE)? / BLOCK_SLOTS)
}

/// The order in which a split cuts. An extra slot follows every second spread slot, so that both
/// parts get some.
pub fn split_order(slot: SlotId) -> (u32, SlotId) {
    (if slot.0 <= SPREAD_SLOTS { slot.0 } else { 2 * (slot.0 - SPREAD_SLOTS) }, slot)
}

/// The ranges of `cut` and of all slots that follow it in [`split_order`].
pub fn slots_from(cut: SlotId) -> Vec<(SlotId, SlotId)> {
    let (place, _) = split_order(cut);
    let first_spread = SlotId(place + u32::from(cut.0 > SPREAD_SLOTS));
    let first_other = SlotId(SPREAD_SLOTS + place.div_ceil(2).max(1));
    let ranges = [(first_spread, SlotId(SPREAD_SLOTS)), (first_other, SlotId(SlotId::COUNT - 1))];
    ranges.into_iter().filter(|(first, last)| first <= last).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_after_a_cut_agree_with_the_order() {
        let slots = [0, 1, 2, 3, 1023, 1024, 1025, 1026, 1535, 1536, 1600, SlotId::COUNT - 1].map(SlotId);
        for cut in slots {
            for slot in slots {
                let follows = slots_from(cut).iter().any(|(first, last)| (*first..=*last).contains(&slot));
                assert_eq!(follows, split_order(slot) >= split_order(cut), "{slot} and the cut {cut}");
            }
        }
    }

    #[test]
    fn private_blocks_end_with_the_used_slots() {
        assert_eq!([63, 64].map(private_block), [Some((SlotId(2040), LAST_USED_SLOT)), None]);
        assert_eq!([1535, 1543].map(SlotId).map(private_block_of), [None, private_block(0)]);
    }
}
