//! Asks other nodes for their replicas.
//!
//! Invariant: only the leader of shard 0 asks all nodes of a large cluster in each round.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use pando_types::request::ReadShardSizes;
use pando_types::shard_map::ShardMap;
use pando_types::{FeatureLevel, NodeId, ShardId};
use tokio::time::{Instant, timeout};

use crate::node::LocalNode;
use crate::node::health::{ClusterHealth, LiveNodes};

/// Beside the nodes that concern it, a node asks so many others in turn.
const OTHERS_PER_ROUND: usize = 6;
const SIZES_TIME_MAX: Duration = Duration::from_millis(500);

/// Updates what this node knows of the cluster's health. Returns the answers of this round.
pub(super) async fn round(node: &LocalNode, map: &ShardMap, number: usize) -> LiveNodes {
    let mut health = ClusterHealth::clone(&node.health());
    let asked = to_ask(node, map, &health, number);
    let begun = Instant::now();
    let answers = join_all(asked.iter().map(|other| async { (*other, node.replica_statuses_of(*other).await) })).await;
    health.update(map, begun, answers);
    health.sizes = all_sizes(node, &health).await;
    // These questions can be late under a load that Raft withstands.
    health.down.retain(|shard| !node.replica(*shard).is_some_and(|replica| replica.group.leads_majority()));
    node.nodes_low_on_space
        .send_replace(health.live.keys().copied().filter(|id| health.is_low_on_space(*id)).collect());
    let fresh = asked.iter().filter_map(|other| Some((*other, health.live.get(other)?.clone()))).collect();
    node.health.send_replace(Arc::new(health));
    fresh
}

async fn all_sizes(node: &LocalNode, health: &ClusterHealth) -> BTreeMap<ShardId, u64> {
    if node.leader(ShardId(0)).is_err() {
        return BTreeMap::new();
    }
    // Older nodes cannot be asked. Their shards still split by load.
    if node.cluster.level.present() < FeatureLevel::ELASTICITY {
        return health.loads.keys().map(|shard| (*shard, 0)).collect();
    }
    let leading = BTreeSet::from_iter(health.loads.values().map(|(leader, _)| *leader));
    let others = leading.into_iter().filter(|other| *other != node.id());
    let answers = join_all(others.map(|other| timeout(SIZES_TIME_MAX, node.peers.ask(other, ReadShardSizes)))).await;
    answers.into_iter().filter_map(|answer| answer.ok()?.ok()).flatten().chain(own_sizes(node)).collect()
}

/// Answers a [`ReadShardSizes`].
pub(crate) fn own_sizes(node: &LocalNode) -> BTreeMap<ShardId, u64> {
    node.leaders().iter().filter_map(|leader| Some((leader.replica.shard, leader.load.state_bytes()?))).collect()
}

fn to_ask(node: &LocalNode, map: &ShardMap, health: &ClusterHealth, round: usize) -> BTreeSet<NodeId> {
    let all = map.nodes.iter().map(|other| other.id);
    let mut asked = node.peers.take_suspects();
    if node.leader(ShardId(0)).is_ok() {
        return all.collect();
    }
    asked.insert(node.id());
    asked.extend(health.silent_since.keys());
    for leader in node.leaders() {
        let shard = leader.replica.shard;
        asked.extend(leader.replica.group.members().into_keys());
        asked.extend(map.shard(shard).iter().flat_map(|shard| &shard.replicas));
        // A replica that has left the group must be stopped.
        asked.extend(health.live.keys().filter(|other| health.replica(**other, shard).is_some()));
    }
    let first = (node.id().0 as usize + round * OTHERS_PER_ROUND) % map.nodes.len().max(1);
    asked.extend(all.cycle().skip(first).take(OTHERS_PER_ROUND));
    asked.retain(|other| map.node(*other).is_some());
    asked
}
