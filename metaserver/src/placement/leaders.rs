//! Decides which replicas should lead. Pure.
//!
//! Invariants: every node leads a shard if its replicas allow that; a fluctuating load moves no
//! shard back and forth.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pando_types::shard_map::{Shard, ShardMap};
use pando_types::{NodeId, ShardId};

use crate::node::health::ClusterHealth;

/// The fixed cost of leading a shard is this part of a node. It spreads idle shards by count.
const IDLE_DIVISOR: u32 = 500;
/// Each transfer costs the shard's clients their leases.
const TRANSFERS_MAX: usize = 16;

/// A shard that may change its leader.
struct Movable<'a> {
    shard: &'a Shard,
    leader: NodeId,
    weight: u64,
}

#[derive(Clone, Copy, Default)]
struct NodeLoad {
    shards: usize,
    weight: u64,
}

struct Leadership<'a> {
    movable: Vec<Movable<'a>>,
    /// The nodes whose whole load is known.
    nodes: BTreeMap<NodeId, NodeLoad>,
    /// Those of them that may get a shard.
    targets: BTreeSet<NodeId>,
    /// A node with this weight would answer more if it could.
    saturation: u64,
}

/// The shards that should get another leader, each with that leader.
pub(super) fn transfers(map: &ShardMap, health: &ClusterHealth) -> Vec<(ShardId, NodeId)> {
    let mut leadership = Leadership::new(map, health);
    let mut transfers = Vec::new();
    while transfers.len() < TRANSFERS_MAX {
        let steps = leadership.most_useful().map(|step| vec![step]);
        let Some(steps) = steps.or_else(|| leadership.targets.iter().find_map(|node| leadership.chain_to(*node)))
        else {
            break;
        };
        steps.iter().for_each(|(shard, to)| leadership.transfer(*shard, *to));
        transfers.extend(steps);
    }
    transfers
}

impl<'a> Leadership<'a> {
    fn new(map: &'a ShardMap, health: &ClusterHealth) -> Leadership<'a> {
        let idle_weight = u64::from(map.placement.settings.node_ops.div_ceil(IDLE_DIVISOR));
        let mut nodes = BTreeMap::from_iter(health.live.keys().map(|node| (*node, NodeLoad::default())));
        let mut movable = Vec::new();
        for shard in &map.shards {
            let Some(leader) = health.leader(shard.id).and_then(|status| status.leader) else { continue };
            let (Some((_, load)), Some(sum)) = (health.loads.get(&shard.id), nodes.get_mut(&leader)) else {
                nodes.remove(&leader);
                continue;
            };
            let weight = u64::from(*load) + idle_weight;
            sum.shards += 1;
            sum.weight += weight;
            if health.is_stable(shard) && !map.placement.is_merging(shard.id) {
                movable.push(Movable { shard, leader, weight });
            }
        }
        movable.retain(|led| nodes.contains_key(&led.leader));
        let targets = map.nodes.iter().filter(|node| !node.draining && nodes.contains_key(&node.id));
        let saturation = u64::from(map.placement.settings.node_ops) * 9 / 10;
        Leadership { saturation, movable, targets: targets.map(|node| node.id).collect(), nodes }
    }

    fn transfer(&mut self, shard: ShardId, to: NodeId) {
        let at = self.movable.iter().position(|led| led.shard.id == shard).expect("a shard moves once");
        let Movable { leader, weight, .. } = self.movable.remove(at);
        let from = self.nodes[&leader];
        self.nodes.insert(leader, NodeLoad { shards: from.shards - 1, weight: from.weight - weight });
        let sum = self.nodes.entry(to).or_default();
        *sum = NodeLoad { shards: sum.shards + 1, weight: sum.weight + weight };
    }

    /// The transfer that best evens out the loads. The new leader must stay clearly below the
    /// present load of the old one. If that is saturated, it need only be so beforehand.
    fn most_useful(&self) -> Option<(ShardId, NodeId)> {
        let mut best: Option<(u64, ShardId, NodeId)> = None;
        for Movable { shard, leader, weight } in &self.movable {
            let others = shard.replicas.iter().filter(|node| *node != leader && self.targets.contains(node));
            let Some(to) = others.min_by_key(|node| self.nodes[node].weight) else { continue };
            let now = self.nodes[leader].weight;
            let then = self.nodes[to].weight + weight;
            let compared = if now >= self.saturation { then - weight } else { then };
            if then >= now || compared * 4 > now * 3 {
                continue;
            }
            // Proportional to the decrease in the sum of squared loads, so the steps terminate.
            let gain = weight.saturating_mul(now - then);
            if best.is_none_or(|(most, ..)| gain > most) {
                best = Some((gain, shard.id, *to));
            }
        }
        best.map(|(_, shard, to)| (shard, to))
    }

    /// For a node that leads nothing: the fewest transfers that pass it a shard from a node that
    /// leads several.
    fn chain_to(&self, unused: NodeId) -> Option<Vec<(ShardId, NodeId)>> {
        if self.nodes[&unused].shards > 0 {
            return None;
        }
        let mut seen = BTreeSet::from([unused]);
        let mut next = VecDeque::from([(unused, Vec::new())]);
        while let Some((node, steps)) = next.pop_front() {
            for led in self.movable.iter().filter(|led| led.shard.replicas.contains(&node)) {
                if !seen.insert(led.leader) {
                    continue;
                }
                let steps = [&steps[..], &[(led.shard.id, node)]].concat();
                if self.nodes[&led.leader].shards > 1 {
                    return Some(steps);
                }
                if self.targets.contains(&led.leader) {
                    next.push_back((led.leader, steps));
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture_test::Fixture;
    use super::*;

    /// Nodes that all have every shard, and lead shards with these loads.
    fn leading<const N: usize>(loads: [&[u32]; N]) -> Fixture {
        let given = Vec::from_iter((1..).zip(loads).flat_map(|(node, of)| of.iter().map(move |load| (node, *load))));
        let replicas: [u64; N] = std::array::from_fn(|at| at as u64 + 1);
        let mut cluster = Fixture::new(N as u64, &vec![replicas; given.len()]);
        for (shard, (node, load)) in (0..).zip(given) {
            cluster.leaders.insert(shard, node);
            cluster.loads.insert(shard, Some(load));
        }
        cluster
    }

    /// Returns the number of transfers.
    fn settle(cluster: &mut Fixture) -> usize {
        let mut count = 0;
        loop {
            cluster.survey();
            let steps = transfers(&cluster.map, &cluster.health);
            if steps.is_empty() {
                return count;
            }
            count += steps.len();
            assert!(count < 50, "the planner does not terminate");
            cluster.leaders.extend(steps.into_iter().map(|(shard, node)| (shard.0, node.0)));
        }
    }

    fn led_by(cluster: &Fixture, node: u64) -> Vec<u32> {
        cluster.health.loads.values().filter(|(leader, _)| leader.0 == node).map(|(_, load)| *load).collect()
    }

    #[test]
    fn leader_balancing_evens_out_load_and_ends() {
        assert_eq!(settle(&mut leading([&[0; 6], &[], &[]])), 4, "idle: by number");
        for balanced in [[&[0, 0][..], &[0], &[0]], [&[9000], &[10], &[10, 10]], [&[1000, 400], &[900], &[700]]] {
            assert_eq!(settle(&mut leading(balanced)), 0, "{balanced:?} is balanced");
        }
        let mut cluster = leading([&[5000, 4000, 20], &[30, 10], &[0]]);
        assert!(settle(&mut cluster) <= 3);
        assert!((1..=3).all(|node| led_by(&cluster, node).iter().sum::<u32>() <= 5030));
        let mut cluster = leading([&[9000, 10], &[10], &[10]]);
        settle(&mut cluster);
        assert_eq!(led_by(&cluster, 1), [9000], "the other shard leaves the busy node");
    }

    #[test]
    fn leadership_stays_if_the_target_drains_or_a_load_is_unknown() {
        let mut cluster = leading([&[500, 500], &[]]);
        cluster.map.nodes[1].draining = true;
        assert_eq!(settle(&mut cluster), 0);
        cluster.map.nodes[1].draining = false;
        cluster.loads.insert(1, None);
        assert_eq!(settle(&mut cluster), 0);
        cluster.loads.insert(1, Some(500));
        assert_eq!(settle(&mut cluster), 1);
    }

    /// A load change of one third does not undo a transfer.
    #[test]
    fn fluctuating_load_does_not_undo_a_transfer() {
        for other in (0..=14).map(|n| n * 100) {
            let mut cluster = leading([&[3000, 3000], &[other]]);
            assert_eq!(settle(&mut cluster), 1);
            for now in [2000, 3000, 4000] {
                cluster.loads.insert(0, Some(now));
                assert_eq!(settle(&mut cluster), 0, "{other} and {now}");
            }
        }
    }

    #[test]
    fn node_without_a_leader_gets_one_through_its_neighbours() {
        let mut cluster = Fixture::new(4, &[[1, 2], [1, 2], [2, 3], [3, 4]]);
        assert_eq!(settle(&mut cluster), 3);
        assert!((1..=4).all(|node| led_by(&cluster, node).len() == 1));
    }
}
