//! Chooses the slots of new directories and of fragments.
//!
//! Not here: moving slots between shards. Invariant: the chosen slot always belongs to a shard.

use pando_engine::{Kv, read};
use pando_types::command::{Create, NewNode};
use pando_types::hash::fnv1a;
use pando_types::limits::FRAGMENTS_PER_DIRECTORY;
use pando_types::shard_map::{ShardMap, SlotRange};
use pando_types::{FileName, FsError, InodeId, ShardId, SlotId};

use crate::node::{Loads, LocalNode};
use crate::replica::Replica;

/// The number of slots over which top-level directories are spread: enough to split a shard's load
/// finely, and few enough that each holds whole trees. Slot 0 belongs to the root.
const SPREAD_SLOTS: u64 = 1024;
/// The last of the spread slots.
pub(crate) const SPREAD_LAST: SlotId = SlotId(SPREAD_SLOTS as u32);
/// A slot with more inodes gets no further directories: a shard can be split between slots, not
/// within one.
const SLOT_INODES_MAX: u64 = 1 << 20;
/// Below this many requests per second, a shard keeps its new directories: creating one in another
/// shard costs several log entries.
const BUSY_REQUESTS: u32 = 5_000;
/// How many hashed slots are tried before any slot is accepted. This almost certainly finds a shard
/// that owns a hundredth of the spread slots.
const TRIES_MAX: u64 = 2048;

/// Sets the slot in the create of a directory. The inode count that it uses may be slightly old.
pub(crate) fn assign(node: &LocalNode, replica: &Replica, create: &mut Create) -> Result<(), FsError> {
    let NewNode::Directory { slot } = &mut create.node else { return Ok(()) };
    let usage =
        read::usage(&replica.kv.view(), create.parent.slot()).map_err(|e| FsError::unavailable(e.to_string()))?;
    let (map, loads) = (node.cluster.map()?, node.loads.borrow().clone());
    *slot = slot_of_new_directory(&map, &loads, usage.inodes, create.parent, &create.name);
    Ok(())
}

/// Chooses the slot of the new directory `name` in `parent`, whose slot holds `inodes` inodes.
///
/// By default a tree stays in one slot, so that a rename within it touches one shard. Top-level
/// directories are spread, because they separate users and projects. Deeper directories go to
/// another slot only if the parent's slot is full or its shard is busy.
fn slot_of_new_directory(map: &ShardMap, loads: &Loads, inodes: u64, parent: InodeId, name: &FileName) -> SlotId {
    if parent == InodeId::ROOT {
        return SlotId((fnv1a(name.as_bytes()) % SPREAD_SLOTS) as u32 + 1);
    }
    let own = map.shard_of(parent.slot()).map(|shard| shard.id);
    let other = own.and_then(|shard| less_busy(loads, shard));
    let to = other.or(own.filter(|_| inodes > SLOT_INODES_MAX));
    let hash = |attempt: u64| fnv1a(&[&parent.0.to_be_bytes(), &attempt.to_be_bytes()[..], name.as_bytes()].concat());
    to.and_then(|shard| slot_of_shard(map, shard, hash, |_| true)).unwrap_or(parent.slot())
}

/// The least busy shard led by another node, if `shard` is much busier than it and than the
/// average.
fn less_busy(loads: &Loads, shard: ShardId) -> Option<ShardId> {
    let (leader, load) = *loads.get(&shard)?;
    let sum: u64 = loads.values().map(|(_, load)| u64::from(*load)).sum();
    let is_busy = load > BUSY_REQUESTS && u64::from(load) * loads.len() as u64 * 4 > sum * 5;
    let others = loads.iter().filter(|(_, (node, other))| *node != leader && other.saturating_mul(2) < load);
    others.min_by_key(|(id, (_, load))| (*load, **id)).map(|(id, _)| *id).filter(|_| is_busy)
}

/// Chooses distinct slots for a directory's fragments, evenly over the shards. Within a shard they
/// are spread like top-level directories, so that a split moves some of them.
pub(crate) fn slots_of_fragments(map: &ShardMap, directory: InodeId) -> Vec<SlotId> {
    let mut slots: Vec<SlotId> = Vec::with_capacity(FRAGMENTS_PER_DIRECTORY);
    let hash = |at: usize, attempt: u64| {
        let input = [directory.0.to_be_bytes(), (at as u64).to_be_bytes(), attempt.to_be_bytes()];
        fnv1a(&input.concat())
    };
    for at in 0..FRAGMENTS_PER_DIRECTORY {
        let turn = hash(0, 0) as usize % map.shards.len().max(1) + at;
        let Some(shard) = map.shards.get(turn % map.shards.len().max(1)).map(|shard| shard.id) else { break };
        let slot = slot_of_shard(map, shard, |attempt| hash(at, attempt), |slot| !slots.contains(slot));
        slots.extend(slot);
    }
    slots
}

/// Chooses a `free` slot of `shard`: a hashed spread slot if possible, otherwise the first one.
fn slot_of_shard(
    map: &ShardMap,
    shard: ShardId,
    hash: impl Fn(u64) -> u64,
    free: impl Fn(&SlotId) -> bool,
) -> Option<SlotId> {
    let hashed = (1..=TRIES_MAX).map(|attempt| SlotId((hash(attempt) % SPREAD_SLOTS) as u32 + 1));
    let mut hashed = hashed.filter(|slot| map.shard_of(*slot).is_some_and(|owner| owner.id == shard));
    let mut any = map.ranges.iter().filter(|range| range.shard == shard).flat_map(all_of);
    hashed.find(&free).or_else(|| any.find(&free))
}

fn all_of(range: &SlotRange) -> impl Iterator<Item = SlotId> + use<> {
    (range.first.0..=range.last.0).map(SlotId)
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
        map.split(ShardId(0), &[(SlotId(5000), SlotId(5009))]).unwrap();
        map.split(ShardId(0), &[(SlotId(3), SlotId(3))]).unwrap();
        let directory = InodeId::new(SlotId(77), 5);
        let slots = slots_of_fragments(&map, directory);
        assert_eq!(slots, slots_of_fragments(&map, directory), "the same each time");
        assert_eq!(slots.iter().collect::<HashSet<_>>().len(), slots.len(), "all different");
        let mut owned: BTreeMap<ShardId, usize> = BTreeMap::new();
        slots.iter().for_each(|slot| *owned.entry(map.shard_of(*slot).unwrap().id).or_default() += 1);
        assert_eq!(owned.into_values().collect::<Vec<_>>(), [4, 4, 4, 1], "a shard of one slot has one");
    }

    #[test]
    fn top_level_directories_are_spread_and_deeper_ones_keep_the_slot() {
        let map = ShardMap::single(NodeId(1), "h:1".into());
        let slot_for = |parent, n: u32| slot_of_new_directory(&map, &Loads::new(), 1000, parent, &name(n));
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
            let slots: HashSet<_> =
                (0..500).map(|n| slot_of_new_directory(&map, loads, inodes, parent, &name(n))).collect();
            let mut shards = BTreeMap::new();
            slots.iter().for_each(|slot| *shards.entry(map.shard_of(*slot).unwrap().id).or_default() += 1);
            shards
        };
        let loads = |own, other| Loads::from([(ShardId(0), (NodeId(1), own)), (ShardId(1), (NodeId(2), other))]);
        let spread = placed(&Loads::new(), SLOT_INODES_MAX + 1);
        assert!(spread.len() == 1 && spread[&ShardId(0)] > 200, "within the shard: {spread:?}");
        let away = placed(&loads(9_000, 1_000), 10);
        assert!(away.len() == 1 && away[&ShardId(1)] > 100, "to the other: {away:?}");
        let stays = BTreeMap::from([(ShardId(0), 1)]);
        assert_eq!(placed(&loads(9_000, 8_000), 10), stays, "the other is as busy");
        assert_eq!(placed(&loads(900, 1), 10), stays, "there is little to do");
        let one_node = Loads::from([(ShardId(0), (NodeId(1), 9_000)), (ShardId(1), (NodeId(1), 1))]);
        assert_eq!(placed(&one_node, 10), stays, "the same node does the work");
    }

    fn name(n: u32) -> FileName {
        FileName::new(format!("user{n}").as_bytes()).unwrap()
    }
}
