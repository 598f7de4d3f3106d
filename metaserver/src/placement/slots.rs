//! Chooses the slots of new directories and of fragments.
//!
//! Not here: moving slots between shards. Invariant: the chosen slot always belongs to a shard.

use pando_engine::keys::slots::Slots;
use pando_engine::{Kv, read};
use pando_types::command::{Create, NewNode};
use pando_types::hash::fnv1a;
use pando_types::limits::FRAGMENTS_PER_DIRECTORY;
use pando_types::shard_map::ShardMap;
use pando_types::slot_blocks::{EXTRA_SLOTS, LAST_USED_SLOT, SPREAD_SLOTS};
use pando_types::{FileName, FsError, InodeId, ShardId, SlotId};

use crate::node::{Loads, LocalNode};
use crate::replica::Replica;

/// A slot with more inodes gets no further directories: a shard can be split between slots, not
/// within one.
const SLOT_INODES_MAX: u64 = 1 << 20;
/// Below this part of what a node can answer, a shard keeps its new directories: creating one in
/// another shard costs several log entries.
const BUSY_DIVISOR: u32 = 10;
/// The slots that one tree uses in another shard: enough for a split to divide them.
const SLOTS_PER_SHARD: u64 = 8;
/// The slots in which a full tree looks for room, before it leaves its shard.
const PROBES_MAX: u64 = 32;

/// Sets the slot in the create of a directory. The inode counts that it uses may be slightly old.
pub(crate) fn assign(node: &LocalNode, replica: &Replica, create: &mut Create) -> Result<(), FsError> {
    let NewNode::Directory { slot } = &mut create.node else { return Ok(()) };
    let view = replica.kv.view();
    let is_full = |slot| read::usage(&view, slot).is_ok_and(|usage| usage.inodes > SLOT_INODES_MAX);
    let map = node.cluster.map()?;
    let health = node.health();
    *slot = slot_of_new_directory(&map, &health.loads, is_full, create.parent, &create.name);
    // A directory can do without the shard that would be best for it.
    if create.parent != InodeId::ROOT && map.shard_of(*slot).is_some_and(|shard| health.down.contains(&shard.id)) {
        *slot = create.parent.slot();
    }
    Ok(())
}

/// Chooses the slot of the new directory `name` in `parent`.
///
/// By default a tree stays in one slot, so that a rename within it touches one shard. Top-level
/// directories are spread, because they separate users and projects. Deeper directories go to
/// another slot only if the parent's slot is full or its shard is busy.
fn slot_of_new_directory(
    map: &ShardMap,
    loads: &Loads,
    is_full: impl Fn(SlotId) -> bool,
    parent: InodeId,
    name: &FileName,
) -> SlotId {
    let home = parent.slot();
    let Some(own) = map.shard_of(home).map(|shard| shard.id) else { return home };
    let is_allowed = |slot: &SlotId| map.shard_of(*slot).is_some_and(|shard| have_one_owner(map, own, shard.id));
    let of_name = fnv1a(name.as_bytes());
    if parent == InodeId::ROOT {
        let first = (of_name % u64::from(SPREAD_SLOTS)) as u32;
        return (0..SPREAD_SLOTS)
            .map(|step| SlotId((first + step) % SPREAD_SLOTS + 1))
            .find(is_allowed)
            .unwrap_or(home);
    }
    let variant = mix(parent.0, of_name);
    if let Some(other) = less_busy(map, loads, own) {
        return slot_of_shard(map, other, mix(home.0.into(), variant % SLOTS_PER_SHARD), &[]).unwrap_or(home);
    }
    if !is_full(home) {
        return home;
    }
    // Only the slots of this shard are known to have room. Once it has none, the tree goes on in
    // all shards.
    let near = (0..PROBES_MAX).filter_map(|probe| slot_of_shard(map, own, mix(home.0.into(), probe), &[]));
    let with_room = Vec::from_iter(near.filter(|slot| !is_full(*slot)).take(SLOTS_PER_SHARD as usize));
    if !with_room.is_empty() {
        return with_room[variant as usize % with_room.len()];
    }
    let family = Vec::from_iter(map.shards.iter().filter(|shard| have_one_owner(map, own, shard.id)));
    slot_of_shard(map, family[variant as usize % family.len()].id, mix(variant, 0), &[]).unwrap_or(home)
}

fn mix(one: u64, other: u64) -> u64 {
    // The low bits of this hash depend only on the low bits of its input.
    fnv1a(&[one.to_le_bytes(), other.to_le_bytes()].concat()) >> 16
}

/// Whether two shards are both ordinary, or both of one tenant.
fn have_one_owner(map: &ShardMap, one: ShardId, other: ShardId) -> bool {
    map.placement.reserved.get(&one) == map.placement.reserved.get(&other)
}

/// The least busy shard led by another node, if `shard` is much busier than it and than the
/// average.
fn less_busy(map: &ShardMap, loads: &Loads, shard: ShardId) -> Option<ShardId> {
    let (leader, load) = *loads.get(&shard)?;
    if load <= map.placement.settings.node_ops / BUSY_DIVISOR {
        return None;
    }
    let family = loads.iter().filter(|(other, _)| have_one_owner(map, shard, **other));
    let sum: u64 = family.clone().map(|(_, (_, load))| u64::from(*load)).sum();
    if u64::from(load) * family.clone().count() as u64 * 4 <= sum * 5 {
        return None;
    }
    let others = family.filter(|(_, (node, other))| *node != leader && other.saturating_mul(2) < load);
    others.min_by_key(|(id, (_, load))| (*load, **id)).map(|(id, _)| *id)
}

/// Chooses distinct slots for a directory's fragments, evenly over the shards that `is_up` accepts.
/// Within a shard they are scattered, so that a split moves some of them.
pub(crate) fn slots_of_fragments(map: &ShardMap, directory: InodeId, is_up: impl Fn(ShardId) -> bool) -> Vec<SlotId> {
    let mut slots: Vec<SlotId> = Vec::with_capacity(FRAGMENTS_PER_DIRECTORY);
    let Some(own) = map.shard_of(directory.slot()).map(|shard| shard.id) else { return slots };
    let shards = map.shards.iter().map(|shard| shard.id).filter(|id| have_one_owner(map, own, *id) && is_up(*id));
    let seed = mix(directory.slot().0.into(), directory.0 % SLOTS_PER_SHARD);
    for (at, shard) in (0..FRAGMENTS_PER_DIRECTORY as u64).zip(shards.cycle().skip(seed as usize % map.shards.len())) {
        slots.extend(slot_of_shard(map, shard, mix(seed, at), &slots));
    }
    slots
}

/// Chooses a slot of `shard` that is not `taken`. It avoids the spread slots, because trees that
/// share a slot depend on each other's shards.
fn slot_of_shard(map: &ShardMap, shard: ShardId, hash: u64, taken: &[SlotId]) -> Option<SlotId> {
    let free = Slots::of(map.slots_of(shard)).without(&Slots::of(taken.iter().map(|slot| (*slot, *slot))));
    let last = if map.placement.reserved.contains_key(&shard) { LAST_USED_SLOT } else { EXTRA_SLOTS.1 };
    let choices = [EXTRA_SLOTS.0, SlotId(1)].map(|first| free.intersection(&Slots::of([(first, last)])));
    let slots = choices.into_iter().find(|slots| !slots.is_empty())?;
    slots.nth((hash % u64::from(slots.count())) as u32)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, HashSet};

    use pando_types::NodeId;

    use super::*;

    #[test]
    fn fragments_are_spread_evenly_over_shards_of_any_size() {
        let mut map = ShardMap::single(NodeId(1), "h:1".into());
        map.split(ShardId(0), &[(SlotId(600), SlotId(900))]).unwrap();
        map.split(ShardId(0), &[(SlotId(1500), SlotId(1509))]).unwrap();
        map.split(ShardId(0), &[(SlotId(3), SlotId(3))]).unwrap();
        let directory = InodeId::new(SlotId(77), 5);
        let slots = slots_of_fragments(&map, directory, |_| true);
        assert_eq!(slots, slots_of_fragments(&map, directory, |_| true), "the same each time");
        assert_eq!(slots.iter().collect::<HashSet<_>>().len(), slots.len(), "all different");
        let mut owned: BTreeMap<ShardId, usize> = BTreeMap::new();
        slots.iter().for_each(|slot| *owned.entry(map.shard_of(*slot).unwrap().id).or_default() += 1);
        assert_eq!(owned.into_values().collect::<Vec<_>>(), [4, 4, 4, 1], "a shard of one slot has one");
    }

    #[test]
    fn top_level_directories_are_spread_and_deeper_ones_keep_the_slot() {
        let map = ShardMap::single(NodeId(1), "h:1".into());
        let slot_for = |parent, n: u32| slot_of_new_directory(&map, &Loads::new(), |_| false, parent, &name(n));
        let slots: HashSet<_> = (0..1000).map(|n| slot_for(InodeId::ROOT, n)).collect();
        assert!(slots.len() > 500 && !slots.contains(&SlotId(0)) && slots.iter().all(|s| s.0 <= 1024));
        assert_eq!(slot_for(InodeId::new(SlotId(77), 5), 1), SlotId(77));
        assert_eq!(slot_for(InodeId::ROOT, 1), SlotId(858), "golden: a stored placement");
    }

    #[test]
    fn new_directory_avoids_a_full_slot_or_a_busy_shard() {
        let mut map = ShardMap::single(NodeId(1), "h:1".into());
        map.split(ShardId(0), &[(SlotId(600), SlotId(900))]).unwrap();
        let parent = InodeId::new(SlotId(77), 5);
        let placed = |loads: &Loads, inodes| -> BTreeMap<ShardId, usize> {
            let slots: HashSet<_> = (0..500)
                .map(|n| {
                    slot_of_new_directory(
                        &map,
                        loads,
                        |slot| slot == parent.slot() && inodes > SLOT_INODES_MAX,
                        parent,
                        &name(n),
                    )
                })
                .collect();
            let mut shards = BTreeMap::new();
            slots.iter().for_each(|slot| *shards.entry(map.shard_of(*slot).unwrap().id).or_default() += 1);
            shards
        };
        let loads = |own, other| Loads::from([(ShardId(0), (NodeId(1), own)), (ShardId(1), (NodeId(2), other))]);
        let spread = placed(&Loads::new(), SLOT_INODES_MAX + 1);
        assert!(spread.len() == 1 && spread[&ShardId(0)] > 4, "within the shard: {spread:?}");
        let away = placed(&loads(9_000, 1_000), 10);
        assert!(away.len() == 1 && away[&ShardId(1)] > 4, "to the other: {away:?}");
        let stays = BTreeMap::from([(ShardId(0), 1)]);
        assert_eq!(placed(&loads(9_000, 8_000), 10), stays, "the other is as busy");
        assert_eq!(placed(&loads(900, 1), 10), stays, "there is little to do");
        let one_node = Loads::from([(ShardId(0), (NodeId(1), 9_000)), (ShardId(1), (NodeId(1), 1))]);
        assert_eq!(placed(&one_node, 10), stays, "the same node does the work");
    }

    #[test]
    fn full_tree_leaves_its_shard_but_not_its_owner_or_the_used_slots() {
        let mut map = ShardMap::single(NodeId(1), "h:1".into());
        map.split(ShardId(0), &[(SlotId(1200), SlotId(1400))]).unwrap();
        let own = map.split(ShardId(0), &[(SlotId(858), SlotId(858)), (SlotId(2040), SlotId(9000))]).unwrap();
        let reservation = pando_types::placement::ShardReservation { root: SlotId(858), pool: "p".into() };
        map.placement.reserved.insert(own, reservation);
        let place = |parent, n| slot_of_new_directory(&map, &Loads::new(), |_| true, parent, &name(n));
        let all = |parent| (0..500).map(move |n| place(parent, n)).chain(slots_of_fragments(&map, parent, |_| true));
        let common: HashSet<_> = all(InodeId::new(SlotId(77), 5)).collect();
        assert!(common.len() > 200 && common.iter().all(|slot| (EXTRA_SLOTS.0..=EXTRA_SLOTS.1).contains(slot)));
        assert!(all(InodeId::new(SlotId(858), 5)).all(|slot| matches!(slot.0, 858 | 2040..=2047)));
        assert_eq!(place(InodeId::ROOT, 1), SlotId(859));
    }

    fn name(n: u32) -> FileName {
        FileName::new(format!("user{n}").as_bytes()).unwrap()
    }
}
