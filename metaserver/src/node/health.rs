//! What a node has last heard from the other nodes, and what follows from it. Pure.
//!
//! Not here: asking them (`placement/survey.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pando_types::shard_map::{Shard, ShardMap};
use pando_types::status::Replica as ReplicaStatus;
use pando_types::{NodeId, ShardId};
use tokio::time::Instant;

use super::Loads;

/// A shard is down when half of its voters have been silent for this long.
const DOWN_AFTER: Duration = Duration::from_secs(2);
/// A shard is hot above this part of what a node can answer, and quiet below the other. Two shards
/// that saturate a node get only half each.
const HOT_PERCENT: u64 = 45;
const QUIET_DIVISOR: u32 = 16;

/// Nodes that answer, with their replicas.
pub(crate) type LiveNodes = BTreeMap<NodeId, Arc<Vec<ReplicaStatus>>>;

#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterHealth {
    pub live: LiveNodes,
    pub silent_since: BTreeMap<NodeId, Instant>,
    /// The last round has asked all nodes.
    pub is_complete: bool,
    /// The shards without a majority.
    pub down: BTreeSet<ShardId>,
    /// The node that claims each shard in the latest term.
    leaders: BTreeMap<ShardId, NodeId>,
    pub loads: Loads,
    /// The bytes of state of each shard. Only the leader of shard 0 asks for them.
    pub sizes: BTreeMap<ShardId, u64>,
    activities: BTreeMap<ShardId, (ShardActivity, Instant)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShardActivity {
    Quiet,
    Busy,
    Hot,
}

impl ClusterHealth {
    /// Takes the answers of one round, which began at `asked`.
    pub fn update(&mut self, map: &ShardMap, asked: Instant, answers: Vec<(NodeId, Option<Vec<ReplicaStatus>>)>) {
        self.is_complete = answers.len() == map.nodes.len();
        for (node, answer) in answers {
            if let Some(replicas) = answer {
                self.live.insert(node, Arc::new(replicas));
                self.silent_since.remove(&node);
            } else {
                self.live.remove(&node);
                self.silent_since.entry(node).or_insert(asked);
            }
        }
        let members = BTreeSet::from_iter(map.nodes.iter().map(|node| node.id));
        self.live.retain(|node, _| members.contains(node));
        self.silent_since.retain(|node, _| members.contains(node));
        self.down = map.shards.iter().filter(|shard| self.lacks_majority(shard)).map(|shard| shard.id).collect();
        self.find_leaders(map);
        self.activities = map.shards.iter().map(|shard| (shard.id, self.activity(map, shard.id, asked))).collect();
    }

    fn find_leaders(&mut self, map: &ShardMap) {
        let all = self.live.iter().flat_map(|(node, held)| held.iter().map(|replica| (*node, replica)));
        let mut claims = Vec::from_iter(all.filter(|(node, replica)| replica.leader == Some(*node)));
        claims.retain(|(_, replica)| map.shard(replica.shard).is_some() && !self.down.contains(&replica.shard));
        claims.sort_by_key(|(_, replica)| replica.term);
        self.leaders = claims.iter().map(|(node, replica)| (replica.shard, *node)).collect();
        let load = |(shard, node): (&ShardId, &NodeId)| Some((*shard, (*node, self.replica(*node, *shard)?.load?)));
        self.loads = self.leaders.iter().filter_map(load).collect();
    }

    fn lacks_majority(&self, shard: &Shard) -> bool {
        if self.silent_since.is_empty() {
            return false;
        }
        // The map changes before the voters do.
        let known = shard.replicas.iter().filter_map(|node| self.replica(*node, shard.id));
        let newest = known.filter(|replica| !replica.voters.is_empty()).max_by_key(|replica| replica.applied);
        let voters = newest.map_or(&shard.replicas, |replica| &replica.voters);
        voters.iter().filter(|node| self.is_silent_for(**node, DOWN_AFTER)).count() * 2 >= voters.len()
    }

    fn activity(&self, map: &ShardMap, shard: ShardId, now: Instant) -> (ShardActivity, Instant) {
        // Without its sources' past, a merged shard would wait again before each further merge.
        let inherited = || self.activities.get(&map.placement.merged.get(&shard)?.sources[0]);
        let before = self.activities.get(&shard).or_else(inherited).copied().unwrap_or((ShardActivity::Quiet, now));
        let node_ops = map.placement.settings.node_ops;
        let activity = match self.loads.get(&shard) {
            None => before.0,
            Some((_, load)) if u64::from(*load) * 100 > u64::from(node_ops) * HOT_PERCENT => ShardActivity::Hot,
            Some((_, load)) if *load > node_ops / QUIET_DIVISOR => ShardActivity::Busy,
            Some(_) => ShardActivity::Quiet,
        };
        if activity == before.0 { before } else { (activity, now) }
    }

    pub fn has_been(&self, shard: ShardId, activity: ShardActivity, time: Duration) -> bool {
        self.activities.get(&shard).is_some_and(|(known, since)| *known == activity && since.elapsed() >= time)
    }

    pub fn is_silent_for(&self, node: NodeId, time: Duration) -> bool {
        self.silent_since.get(&node).is_some_and(|since| since.elapsed() >= time)
    }

    pub fn is_low_on_space(&self, node: NodeId) -> bool {
        self.live.get(&node).is_some_and(|held| held.iter().any(|replica| replica.short_of_room))
    }

    pub fn replica(&self, node: NodeId, shard: ShardId) -> Option<&ReplicaStatus> {
        self.live.get(&node)?.iter().find(|replica| replica.shard == shard)
    }

    /// The status of a shard's leader.
    pub fn leader(&self, shard: ShardId) -> Option<&ReplicaStatus> {
        self.replica(*self.leaders.get(&shard)?, shard)
    }

    /// Whether a shard has a leader and the replicas that the map assigns, and all of them work.
    pub fn is_stable(&self, shard: &Shard) -> bool {
        let agrees = |replica: &ReplicaStatus| replica.working && replica.voters == shard.replicas;
        self.leader(shard.id).is_some()
            && shard.replicas.iter().all(|node| self.replica(*node, shard.id).is_some_and(agrees))
    }
}
