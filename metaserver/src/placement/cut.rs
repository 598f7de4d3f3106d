//! Chooses the slots that a split gives to the new shard. Pure.

use std::collections::BTreeMap;

use pando_engine::keys::slots::Slots;
use pando_engine::keys::usage::SlotUsage;
use pando_types::SlotId;
use pando_types::request::SplitGoal;
use pando_types::slot_blocks::{SPREAD_SLOTS, private_block_of, slots_from, split_order};

/// So many bytes of files take about as much state, in extents and segments, as one inode.
const BYTES_PER_INODE: u64 = 16 << 20;
/// A split for size or load must give each part at least this part of the whole.
const PART_DIVISOR: u64 = 10;

/// Empty if the shard cannot be cut. `requests` is a sample of those for each slot.
pub(super) fn upper_half(
    slots: &Slots,
    goal: SplitGoal,
    usages: &BTreeMap<SlotId, SlotUsage>,
    requests: BTreeMap<SlotId, u64>,
) -> Slots {
    let sizes = usages.iter().map(|(slot, usage)| (*slot, usage.inodes + usage.bytes / BYTES_PER_INODE));
    let mut weights = if goal == SplitGoal::Load { requests } else { sizes.collect() };
    if goal == SplitGoal::Spread {
        // New directories go there.
        (0..=SPREAD_SLOTS).for_each(|slot| *weights.entry(SlotId(slot)).or_default() += 1);
        // Or there, in a tenant's own shard.
        if let Some((first, last)) = slots.nth(0).and_then(private_block_of) {
            (first.0..=last.0).for_each(|slot| *weights.entry(SlotId(slot)).or_default() += 1);
        }
    }
    let mut weights = Vec::from_iter(weights.into_iter().filter(|(slot, _)| slots.has(*slot)));
    weights.sort_by_key(|(slot, _)| split_order(*slot));
    let sum: u64 = weights.iter().map(|(_, weight)| weight).sum();
    let mut smaller_part = if goal == SplitGoal::Spread { 1 } else { sum.div_ceil(PART_DIVISOR).max(1) };
    let mut before = 0;
    let mut cut = None;
    for (slot, weight) in weights {
        if before.min(sum - before) >= smaller_part {
            smaller_part = before.min(sum - before);
            cut = Some(slot);
        }
        before += weight;
    }
    cut.map_or(Slots::default(), |cut| slots.intersection(&Slots::of(slots_from(cut))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn by_load(requests: &[(u32, u64)]) -> Slots {
        let requests = requests.iter().map(|(slot, count)| (SlotId(*slot), *count)).collect();
        upper_half(&Slots::all(), SplitGoal::Load, &BTreeMap::new(), requests)
    }

    #[test]
    fn cut_halves_the_load_and_gives_both_parts_extra_slots() {
        let half = by_load(&[(5, 30), (6, 20), (7, 40), (900, 10)]);
        assert_eq!([6, 7].map(|slot| half.has(SlotId(slot))), [false, true]);
        assert_eq!([1027, 1028].map(|extra| half.has(SlotId(extra))), [false, true]);
        assert!(by_load(&[(5, 95), (6, 5)]).is_empty(), "one slot has nearly all of it");
    }

    #[test]
    fn own_shard_of_a_tenant_can_give_away_its_unused_slots() {
        let usages = [(SlotId(1536), SlotUsage { inodes: 1000, bytes: 0 })].into();
        let half = upper_half(&Slots::of([(SlotId(1536), SlotId(1543))]), SplitGoal::Spread, &usages, BTreeMap::new());
        assert_eq!(half.runs(), [(SlotId(1537), SlotId(1543))]);
    }

    #[test]
    fn one_tree_is_cut_between_its_slots() {
        let first = SPREAD_SLOTS + 5;
        let usages = [5, first, first + 9, first + 20].map(|slot| (SlotId(slot), SlotUsage { inodes: 9, bytes: 0 }));
        let half = upper_half(&Slots::all(), SplitGoal::Size, &usages.into(), BTreeMap::new());
        assert_eq!(usages.map(|(slot, _)| half.has(slot)), [false, false, true, true]);
    }
}
