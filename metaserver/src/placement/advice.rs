//! Says how many nodes the load and the data need, and which nodes to drain.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use pando_types::placement::PoolAdvice;
use pando_types::shard_map::{Node, Shard, ShardMap};
use pando_types::{FsError, NodeId, ShardId};

use super::planner::shared_domains;
use crate::node::LocalNode;
use crate::node::health::ClusterHealth;

/// A node should be this full, in percent. The rest is for bursts, and for the loss of others.
const TARGET_PERCENT: u64 = 60;

/// The advice of the leader of shard 0. It reads only memory.
pub(crate) fn read(node: &LocalNode) -> Result<Vec<PoolAdvice>, FsError> {
    node.leader(ShardId(0))?;
    let health = node.health();
    if !health.is_complete {
        return Err(FsError::unavailable("the leader of shard 0 has not asked all nodes yet"));
    }
    Ok(advise(&*node.cluster.map()?, &health))
}

fn advise(map: &ShardMap, health: &ClusterHealth) -> Vec<PoolAdvice> {
    let of_nodes = map.nodes.iter().map(|node| node.labels.pool.as_str());
    let pools = BTreeSet::from_iter(of_nodes.chain(map.shards.iter().map(|shard| map.placement.pool_of(shard.id))));
    pools.into_iter().map(|pool| advise_pool(map, health, pool)).collect()
}

fn advise_pool(map: &ShardMap, health: &ClusterHealth, pool: &str) -> PoolAdvice {
    let shards = Vec::from_iter(map.shards.iter().filter(|shard| map.placement.pool_of(shard.id) == pool));
    let leaders = Vec::from_iter(shards.iter().filter_map(|shard| health.leader(shard.id)));
    let ops_per_second = leaders.iter().filter_map(|leader| leader.load).map(u64::from).sum();
    let state_bytes: u64 = shards.iter().filter_map(|shard| health.sizes.get(&shard.id)).sum();
    let is_complete = leaders.iter().filter(|leader| leader.load.is_some()).count() == shards.len()
        && shards.iter().all(|shard| health.sizes.contains_key(&shard.id));

    let settings = &map.placement.settings;
    let nodes_for =
        |amount: u64, capacity: u64| (amount * 100).div_ceil(capacity.saturating_mul(TARGET_PERCENT)) as u32;
    let needed_for_load = nodes_for(ops_per_second, settings.node_ops.into());
    let needed_for_data = nodes_for(state_bytes * u64::from(map.replicas), settings.node_bytes);

    let members = map.nodes.iter().filter(|node| node.labels.pool == pool);
    let is_leaving = |node: &Node| node.draining || !health.live.contains_key(&node.id);
    let (gone, mut working): (Vec<&Node>, Vec<&Node>) =
        members.partition(|node| is_leaving(node) && held_by(map, health, node.id) == 0);
    working.retain(|node| !node.draining);
    let nodes = working.len() as u32;
    let needed = needed_for_load.max(needed_for_data).max(map.replicas.into()).max(if is_complete { 0 } else { nodes });
    PoolAdvice {
        pool: pool.to_owned(),
        nodes,
        needed,
        ops_per_second,
        needed_for_load,
        state_bytes,
        needed_for_data,
        is_complete,
        drain: to_drain(map, health, working, needed as usize),
        remove: gone.iter().map(|node| node.id).collect(),
    }
}

/// The shards that need a node. Any node may still vote in one without a leader.
fn held_by(map: &ShardMap, health: &ClusterHealth, node: NodeId) -> usize {
    let votes = |shard: &Shard| health.leader(shard.id).is_none_or(|leader| leader.voters.contains(&node));
    map.shards.iter().filter(|shard| shard.replicas.contains(&node) || votes(shard)).count()
}

/// Chooses silent nodes first, then those of the fullest fault domains, then the newest.
fn to_drain(map: &ShardMap, health: &ClusterHealth, mut nodes: Vec<&Node>, needed: usize) -> Vec<NodeId> {
    let mut drain = Vec::new();
    while nodes.len() > needed {
        let labels = Vec::from_iter(nodes.iter().map(|node| &node.labels));
        let rank = |node: &&&Node| {
            let (machine, rack, zone) = shared_domains(&node.labels, &labels);
            let has_root = map.shards[0].replicas.contains(&node.id);
            (!health.live.contains_key(&node.id), zone, rack, machine, Reverse(has_root), node.id)
        };
        let Some(chosen) = nodes.iter().max_by_key(rank).map(|node| node.id) else { break };
        nodes.retain(|node| node.id != chosen);
        drain.push(chosen);
    }
    drain
}

#[cfg(test)]
mod tests {
    use super::super::fixture_test::Fixture;
    use super::*;

    fn advice(cluster: &mut Fixture) -> PoolAdvice {
        cluster.survey();
        advise(&cluster.map, &cluster.health).remove(0)
    }

    #[test]
    fn advice_follows_load_and_data_and_never_shrinks_on_missing_figures() {
        let mut cluster = Fixture::new(6, &[[1, 2, 3], [4, 5, 6]]);
        assert_eq!(advice(&mut cluster).drain, [6, 5, 4].map(NodeId));
        cluster.loads.extend([(0, Some(60_000)), (1, Some(61_000))]);
        assert_eq!(advice(&mut cluster).needed, 5);
        cluster.loads.insert(1, None);
        assert_eq!(advice(&mut cluster).needed, 6);
        cluster.bytes.insert(0, 512 << 30);
        assert_eq!(advice(&mut cluster).needed, 10);
    }

    #[test]
    fn drain_keeps_all_zones_and_only_empty_nodes_may_be_removed() {
        let mut cluster = Fixture { silent: vec![2, 7], ..Fixture::new(7, &[[1, 2, 3], [4, 5, 6]]) };
        for (node, zone) in cluster.map.nodes.iter_mut().zip(["a", "a", "a", "b", "b", "c", "c"]) {
            node.labels.zone = zone.into();
        }
        let advice = advice(&mut cluster);
        assert_eq!((advice.drain, advice.remove), ([2, 5, 3].map(NodeId).into(), vec![NodeId(7)]));
    }
}
