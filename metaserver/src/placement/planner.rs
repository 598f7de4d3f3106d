//! Decides where replicas and leaders should be, one small step at a time. Pure.
//!
//! Not here: applying the steps (`mover.rs`). Invariants: a step changes one replica of one shard;
//! a balanced cluster gets no step; two replicas share a fault domain only if there are too few
//! domains.

use std::collections::{BTreeMap, BTreeSet};

use pando_types::shard_map::{Labels, Node, Shard, ShardMap};
use pando_types::{MapEpoch, NodeId, ShardId};

use crate::node::Loads;

/// A shard with more inodes is split, because sending its image would take minutes.
const SHARD_INODES_MAX: u64 = 100_000_000;
/// The fixed cost of leading a shard, in requests per second. It spreads idle shards by count.
const IDLE_WEIGHT: u64 = 100;

/// Returns the map after the next step, if one is needed. `alive` lists the nodes that can take a
/// replica. Replicas move for balance only if the cluster is `stable`, that is, matches the map.
pub(crate) fn next(map: &ShardMap, alive: &BTreeSet<NodeId>, stable: bool) -> Option<ShardMap> {
    let mut held: BTreeMap<NodeId, usize> = BTreeMap::new();
    map.shards.iter().flat_map(|s| &s.replicas).for_each(|node| *held.entry(*node).or_default() += 1);
    let needed = map.shards.iter().enumerate().find_map(|(at, shard)| Some((at, step(map, shard, alive, &held)?)));
    let (at, replicas) = needed.or_else(|| stable.then(|| balance(map, alive, &held)).flatten())?;
    let mut next = map.clone();
    next.epoch = MapEpoch(map.epoch.0 + 1);
    next.shards[at].replicas = replicas;
    Some(next)
}

/// The shard's next set of replicas, if it should change.
fn step(
    map: &ShardMap,
    shard: &Shard,
    alive: &BTreeSet<NodeId>,
    held: &BTreeMap<NodeId, usize>,
) -> Option<Vec<NodeId>> {
    let eligible: Vec<&Node> = map.nodes.iter().filter(|n| !n.draining).collect();
    let (stay, leave): (Vec<NodeId>, Vec<NodeId>) =
        shard.replicas.iter().partition(|id| eligible.iter().any(|node| node.id == **id));
    let free = eligible.iter().filter(|n| alive.contains(&n.id) && !stay.contains(&n.id)).count();
    let wanted = wanted(usize::from(map.replicas), stay.len(), free);
    let domain = |id: NodeId| map.node(id).map(|n| &n.labels);
    let stays: Vec<&Labels> = stay.iter().filter_map(|id| domain(*id)).collect();
    let newcomer = eligible
        .iter()
        .filter(|n| alive.contains(&n.id) && !shard.replicas.contains(&n.id))
        .min_by_key(|n| (shared_domains(&n.labels, &stays), held.get(&n.id).copied().unwrap_or(0), n.id));
    if stay.len() < wanted
        && let Some(newcomer) = newcomer
    {
        return Some(with(&shard.replicas, newcomer.id));
    }
    if !stay.is_empty()
        && let Some(leaver) = leave.first()
    {
        return Some(without(&shard.replicas, *leaver));
    }
    if stay.len() > wanted {
        return least_isolated(map, &stay).map(|leaver| without(&shard.replicas, leaver));
    }
    // Replace a replica that shares a fault domain, if another node shares less.
    let candidate = least_isolated(map, &stay)?;
    let others: Vec<&Labels> = stay.iter().filter(|id| **id != candidate).filter_map(|id| domain(*id)).collect();
    let present = shared_domains(domain(candidate)?, &others);
    let newcomer = newcomer.filter(|n| shared_domains(&n.labels, &others) < present)?;
    Some(with(&shard.replicas, newcomer.id))
}

/// Moves a replica to a node that has at least two fewer, unless that worsens the fault domains.
/// Returns the shard's position in the map and its new replicas.
fn balance(map: &ShardMap, alive: &BTreeSet<NodeId>, held: &BTreeMap<NodeId, usize>) -> Option<(usize, Vec<NodeId>)> {
    let count = |id: NodeId| held.get(&id).copied().unwrap_or(0);
    let mut best: Option<(usize, usize, Vec<NodeId>)> = None;
    for (at, shard) in map.shards.iter().enumerate() {
        for from in &shard.replicas {
            let others = without(&shard.replicas, *from);
            let labels: Vec<&Labels> = others.iter().filter_map(|id| map.node(*id)).map(|n| &n.labels).collect();
            let Some(present) = map.node(*from).map(|n| shared_domains(&n.labels, &labels)) else { continue };
            let eligible = map.nodes.iter().filter(|n| {
                !n.draining
                    && alive.contains(&n.id)
                    && !shard.replicas.contains(&n.id)
                    && count(n.id) + 2 <= count(*from)
                    && shared_domains(&n.labels, &labels) <= present
            });
            let Some(to) = eligible.min_by_key(|n| (count(n.id), n.id)) else { continue };
            let gain = count(*from) - count(to.id);
            if best.as_ref().is_none_or(|(most, ..)| gain > *most) {
                best = Some((gain, at, with(&others, to.id)));
            }
        }
    }
    best.map(|(_, at, replicas)| (at, replicas))
}

/// Returns the largest shard if it is too large, or if there are enough nodes for one more shard.
/// Otherwise few shards are better, because the same load gives larger batches.
pub(crate) fn to_split(map: &ShardMap, inodes: &BTreeMap<ShardId, u64>) -> Option<ShardId> {
    if map.shards.iter().any(|shard| !inodes.contains_key(&shard.id)) {
        return None;
    }
    let eligible = map.nodes.iter().filter(|node| !node.draining).count();
    let (largest, size) = inodes.iter().max_by_key(|(id, size)| (**size, std::cmp::Reverse(**id)))?;
    let spare = eligible >= (map.shards.len() + 1) * usize::from(map.replicas);
    (spare || *size > SHARD_INODES_MAX).then_some(*largest)
}

/// Returns the shard and new leader that best even out the nodes' loads.
///
/// The new leader must stay clearly below the old leader's current load, so that a fluctuating load
/// does not move a shard back and forth. Returns `None` while any shard's load is unknown.
pub(crate) fn to_transfer(map: &ShardMap, led: &Loads) -> Option<(ShardId, NodeId)> {
    let weight = |load: u32| u64::from(load) + IDLE_WEIGHT;
    let mut node_loads: BTreeMap<NodeId, u64> = BTreeMap::new();
    for shard in &map.shards {
        let (leader, load) = led.get(&shard.id)?;
        *node_loads.entry(*leader).or_default() += weight(*load);
    }
    let load_of = |id: NodeId| node_loads.get(&id).copied().unwrap_or(0);
    let mut best: Option<(u64, ShardId, NodeId)> = None;
    for shard in &map.shards {
        let (leader, load) = led[&shard.id];
        let others = shard.replicas.iter().filter(|id| **id != leader && map.node(**id).is_some_and(|n| !n.draining));
        let Some(to) = others.copied().min_by_key(|id| (load_of(*id), *id)) else { continue };
        let (now, then) = (load_of(leader), load_of(to) + weight(load));
        if then * 4 > now * 3 {
            continue;
        }
        // Proportional to the decrease in the sum of squared loads, so the steps terminate.
        let gain = weight(load).saturating_mul(now - then);
        if best.is_none_or(|(most, ..)| gain > most) {
            best = Some((gain, shard.id, to));
        }
    }
    best.map(|(_, shard, to)| (shard, to))
}

/// The number of replicas to aim for. An even number tolerates no more failures than the odd number
/// below it, so it is avoided, but existing replicas are not removed for that reason.
fn wanted(target: usize, stay: usize, free: usize) -> usize {
    let most = target.min(stay + free).max(1);
    if most.is_multiple_of(2) && most < target { stay.min(most).max(most - 1) } else { most }
}

/// How many of `others` share a node's machine, rack and zone. Compared in that order.
fn shared_domains(labels: &Labels, others: &[&Labels]) -> (usize, usize, usize) {
    let shared = |of: fn(&Labels) -> &String| {
        others.iter().filter(|other| !of(labels).is_empty() && of(other) == of(labels)).count()
    };
    (shared(|l| &l.node), shared(|l| &l.rack), shared(|l| &l.zone))
}

/// The replica that shares the most fault domains with the others. The newest node wins a tie.
fn least_isolated(map: &ShardMap, replicas: &[NodeId]) -> Option<NodeId> {
    let of = |id: NodeId| {
        let others: Vec<&Labels> =
            replicas.iter().filter(|r| **r != id).filter_map(|r| map.node(*r)).map(|n| &n.labels).collect();
        map.node(id).map(|n| shared_domains(&n.labels, &others))
    };
    replicas.iter().copied().max_by_key(|id| (of(*id), *id))
}

fn with(replicas: &[NodeId], node: NodeId) -> Vec<NodeId> {
    let mut with: Vec<NodeId> = replicas.to_vec();
    with.push(node);
    with.sort();
    with
}

fn without(replicas: &[NodeId], node: NodeId) -> Vec<NodeId> {
    replicas.iter().copied().filter(|r| *r != node).collect()
}

/// A status message if two replicas of a shard share a fault domain.
pub(crate) fn shared_domain(map: &ShardMap, shard: &Shard) -> Option<String> {
    let nodes: Vec<&Node> = shard.replicas.iter().filter_map(|id| map.node(*id)).collect();
    for (at, a) in nodes.iter().enumerate() {
        for b in &nodes[at + 1..] {
            let shares = |of: fn(&Labels) -> &String| !of(&a.labels).is_empty() && of(&a.labels) == of(&b.labels);
            let what = [("machine", shares(|l| &l.node)), ("rack", shares(|l| &l.rack)), ("zone", shares(|l| &l.zone))];
            if let Some((what, _)) = what.into_iter().find(|(_, shared)| *shared) {
                return Some(format!("replicas of shard {} on nodes {} and {} share a {what}", shard.id, a.id, b.id));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::SlotId;

    /// A map with one node per element of `zones`. The first node has the only replica.
    fn cluster(zones: &[&str]) -> ShardMap {
        let mut map = ShardMap::single(NodeId(1), "h:1".into());
        map.nodes[0].labels.zone = zones[0].into();
        for (at, zone) in zones.iter().enumerate().skip(1) {
            let id = NodeId(at as u64 + 1);
            let labels = Labels { zone: (*zone).into(), ..Labels::default() };
            map.nodes.push(Node { id, address: format!("h:{id}"), labels, draining: false });
        }
        map.next_node = NodeId(zones.len() as u64 + 1);
        map
    }

    fn all(map: &ShardMap) -> BTreeSet<NodeId> {
        map.nodes.iter().map(|n| n.id).collect()
    }

    /// The replicas after the last step. Asserts that each step is valid and changes one replica.
    fn final_replicas(mut map: ShardMap, alive: &BTreeSet<NodeId>) -> Vec<u64> {
        for _ in 0..50 {
            let Some(next) = next(&map, alive, true) else {
                return map.shards[0].replicas.iter().map(|id| id.0).collect();
            };
            assert_eq!((next.validate(), next.epoch.0), (Ok(()), map.epoch.0 + 1));
            let (a, b): (BTreeSet<_>, BTreeSet<_>) =
                (map.shards[0].replicas.iter().collect(), next.shards[0].replicas.iter().collect());
            assert_eq!(a.symmetric_difference(&b).count(), 1);
            map = next;
        }
        panic!("the planner does not terminate");
    }

    #[test]
    fn a_cluster_grows_to_three_replicas_and_never_to_two() {
        for (nodes, expected) in [(1, vec![1]), (2, vec![1]), (3, vec![1, 2, 3]), (5, vec![1, 2, 3])] {
            let map = cluster(&vec![""; nodes]);
            assert_eq!(final_replicas(map.clone(), &all(&map)), expected);
        }
        let mut map = cluster(&[""; 5]);
        map.replicas = 5;
        assert_eq!(final_replicas(map.clone(), &all(&map)), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn replicas_are_spread_over_zones_while_there_are_enough() {
        let map = cluster(&["a", "a", "a", "b", "c"]);
        assert_eq!(final_replicas(map.clone(), &all(&map)), [1, 4, 5]);
        let map = cluster(&["a", "a", "b"]);
        assert_eq!(final_replicas(map.clone(), &all(&map)), [1, 2, 3], "better two in a zone than one replica");
        let mut later = cluster(&["a", "a", "b", "c"]);
        later.shards[0].replicas = vec![NodeId(1), NodeId(2), NodeId(3)];
        assert_eq!(final_replicas(later.clone(), &all(&later)), [1, 3, 4], "a new zone gets a replica");
        assert!(shared_domain(&later, &later.shards[0]).unwrap().contains("nodes 1 and 2 share a zone"));
    }

    #[test]
    fn draining_node_loses_its_replica_after_a_replacement_is_added() {
        let mut map = cluster(&[""; 4]);
        map.shards[0].replicas = vec![NodeId(1), NodeId(2), NodeId(3)];
        map.nodes[0].draining = true;
        let first = next(&map, &all(&map), true).unwrap();
        assert_eq!(first.shards[0].replicas.len(), 4);
        assert_eq!(final_replicas(map, &(1..5).map(NodeId).collect()), [2, 3, 4]);
        let mut map = cluster(&[""; 3]);
        map.shards[0].replicas = vec![NodeId(1), NodeId(2), NodeId(3)];
        map.nodes[2].draining = true;
        assert_eq!(final_replicas(map.clone(), &all(&map)), [1, 2], "there is nobody to replace it");
        map.nodes.iter_mut().for_each(|n| n.draining = true);
        assert_eq!(final_replicas(map.clone(), &all(&map)), [1, 2, 3], "the last copies stay");
    }

    #[test]
    fn nodes_that_do_not_answer_get_no_replicas_and_lose_none() {
        let mut map = cluster(&[""; 4]);
        map.shards[0].replicas = vec![NodeId(1), NodeId(2), NodeId(3)];
        assert_eq!(final_replicas(map.clone(), &BTreeSet::from([NodeId(1), NodeId(4)])), [1, 2, 3]);
        let map = cluster(&[""; 3]);
        assert_eq!(final_replicas(map, &BTreeSet::from([NodeId(1), NodeId(2)])), [1]);
    }

    #[test]
    fn replica_balancing_ends_with_equal_counts() {
        let mut map = cluster(&[""; 6]);
        map.shards[0].replicas = vec![NodeId(1), NodeId(2), NodeId(3)];
        for cut in [100, 200, 300] {
            map.split(ShardId(0), &[(SlotId(cut), SlotId(cut + 99))]).unwrap();
        }
        assert_eq!(next(&map, &all(&map), false), None, "no balancing while replicas are moving");
        let mut steps = 0;
        while let Some(then) = next(&map, &all(&map), true) {
            assert_eq!(then.validate(), Ok(()));
            assert!(then.shards.iter().all(|shard| shard.replicas.len() == 3));
            (map, steps) = (then, steps + 1);
            assert!(steps < 20, "the planner does not terminate");
        }
        let held = |id| map.shards.iter().filter(|shard| shard.replicas.contains(&NodeId(id))).count();
        assert_eq!((1..=6).map(held).collect::<Vec<_>>(), [2; 6]);

        let sizes = |sizes: [u64; 4]| (0..4).map(ShardId).zip(sizes).collect::<BTreeMap<_, _>>();
        assert_eq!(to_split(&map, &sizes([5, 5, 9, 5])), None);
        assert_eq!(to_split(&map, &sizes([5, 5, SHARD_INODES_MAX + 1, 5])), Some(ShardId(2)));
        assert_eq!(to_split(&map, &BTreeMap::new()), None, "a shard does not answer");
        let six = cluster(&[""; 6]);
        assert_eq!(to_split(&six, &BTreeMap::from([(ShardId(0), 5)])), Some(ShardId(0)));
        let five = cluster(&[""; 5]);
        assert_eq!(to_split(&five, &BTreeMap::from([(ShardId(0), 5)])), None);
    }

    /// Balances three nodes that lead shards with these loads. Returns the result and the step
    /// count.
    fn balance_leaders(loads: [&[u32]; 3]) -> ([Vec<u32>; 3], usize) {
        let mut map = cluster(&[""; 3]);
        map.shards[0].replicas = vec![NodeId(1), NodeId(2), NodeId(3)];
        let count = loads.iter().map(|of| of.len()).sum::<usize>() as u32;
        for cut in 1..count {
            map.split(ShardId(0), &[(SlotId(cut * 100), SlotId(cut * 100 + 99))]).unwrap();
        }
        let given = (1..).map(NodeId).zip(loads).flat_map(|(node, of)| of.iter().map(move |load| (node, *load)));
        let mut led: BTreeMap<ShardId, (NodeId, u32)> = (0..).map(ShardId).zip(given).collect();
        let mut steps = 0;
        while let Some((shard, to)) = to_transfer(&map, &led) {
            led.entry(shard).and_modify(|(leader, _)| *leader = to);
            steps += 1;
            assert!(steps < 50, "the planner does not terminate");
        }
        let of = |id| led.values().filter(|(leader, _)| *leader == NodeId(id)).map(|(_, load)| *load).collect();
        ([of(1), of(2), of(3)], steps)
    }

    #[test]
    fn leader_balancing_evens_out_load_and_ends() {
        assert_eq!(balance_leaders([&[0; 6], &[], &[]]), ([vec![0; 2], vec![0; 2], vec![0; 2]], 4), "idle: by number");
        for balanced in [[&[0, 0][..], &[0], &[0]], [&[9000], &[10], &[10, 10]], [&[1000, 400], &[900], &[700]]] {
            assert_eq!(balance_leaders(balanced).1, 0, "{balanced:?} is balanced");
        }
        let (led, steps) = balance_leaders([&[5000, 4000, 20], &[30, 10], &[0]]);
        assert!(led.iter().all(|of| of.iter().sum::<u32>() <= 5030), "{led:?}");
        assert!(steps <= 3, "{steps}");
        assert_eq!(balance_leaders([&[9000, 10], &[10], &[10]]).0[0], [9000], "the other shard leaves the busy node");
    }

    #[test]
    fn leadership_stays_if_the_target_drains_or_a_load_is_unknown() {
        let mut map = cluster(&[""; 2]);
        map.shards[0].replicas = vec![NodeId(1), NodeId(2)];
        map.split(ShardId(0), &[(SlotId(100), SlotId(199))]).unwrap();
        let led = BTreeMap::from([(ShardId(0), (NodeId(1), 500)), (ShardId(1), (NodeId(1), 500))]);
        assert_eq!(to_transfer(&map, &led), Some((ShardId(0), NodeId(2))));
        assert_eq!(to_transfer(&map, &BTreeMap::from([(ShardId(0), (NodeId(1), 500))])), None);
        map.nodes[1].draining = true;
        assert_eq!(to_transfer(&map, &led), None);
    }

    /// A load change of one third does not undo a transfer.
    #[test]
    fn fluctuating_load_does_not_undo_a_transfer() {
        let mut map = cluster(&[""; 2]);
        map.shards[0].replicas = vec![NodeId(1), NodeId(2)];
        map.split(ShardId(0), &[(SlotId(100), SlotId(199))]).unwrap();
        map.split(ShardId(0), &[(SlotId(200), SlotId(299))]).unwrap();
        for other in (0..=14).map(|n| n * 100) {
            let led = [(NodeId(1), 3000), (NodeId(1), 3000), (NodeId(2), other)];
            let led: BTreeMap<ShardId, (NodeId, u32)> = (0..).map(ShardId).zip(led).collect();
            let (shard, to) = to_transfer(&map, &led).unwrap();
            for now in [2000, 3000, 4000] {
                let mut then = led.clone();
                then.insert(shard, (to, now));
                assert_eq!(to_transfer(&map, &then), None, "{led:?} then {then:?}");
            }
        }
    }

    #[test]
    fn a_removed_node_is_replaced() {
        let mut map = cluster(&[""; 4]);
        map.nodes.remove(1);
        map.shards[0].replicas = vec![NodeId(1), NodeId(3)];
        assert_eq!(final_replicas(map.clone(), &all(&map)), [1, 3, 4]);
    }
}
