//! A map and the health of a cluster that follows it at once, for the tests of the pure policies.

use std::collections::BTreeMap;
use std::time::Duration;

use pando_types::shard_map::{Labels, Node, Shard, ShardMap};
use pando_types::status::Replica as ReplicaStatus;
use pando_types::{NodeId, ShardId, SlotId};
use tokio::time::Instant;

use crate::node::health::ClusterHealth;

pub struct Fixture {
    pub map: ShardMap,
    pub health: ClusterHealth,
    pub silent: Vec<u64>,
    /// By shard. Without an entry, the first live replica leads, and there is no load or state.
    pub leaders: BTreeMap<u32, u64>,
    pub loads: BTreeMap<u32, Option<u32>>,
    pub bytes: BTreeMap<u32, u64>,
}

impl Fixture {
    /// Shard `n` has slot `n`, and shard 0 all others.
    pub fn new<const N: usize>(nodes: u64, shards: &[[u64; N]]) -> Fixture {
        let mut map = ShardMap::single(NodeId(1), String::new());
        let node = |id| Node { id: NodeId(id), address: format!("h:{id}"), labels: Labels::default(), draining: false };
        map.nodes = (1..=nodes).map(node).collect();
        map.next_node = NodeId(nodes + 1);
        for slot in (1..shards.len() as u32).map(SlotId) {
            map.split(ShardId(0), &[(slot, slot)]).unwrap();
        }
        for (shard, replicas) in map.shards.iter_mut().zip(shards) {
            shard.replicas = replicas.map(NodeId).into();
        }
        let (leaders, loads, bytes) = Default::default();
        let mut fixture = Fixture { map, health: ClusterHealth::default(), silent: Vec::new(), leaders, loads, bytes };
        fixture.survey();
        fixture
    }

    fn status(&self, shard: &Shard) -> ReplicaStatus {
        let first_live = shard.replicas.iter().copied().find(|node| !self.silent.contains(&node.0));
        ReplicaStatus {
            shard: shard.id,
            leader: self.leaders.get(&shard.id.0).copied().map(NodeId).or(first_live),
            term: 1,
            applied: 1,
            voters: shard.replicas.clone(),
            working: true,
            load: self.loads.get(&shard.id.0).copied().unwrap_or(Some(0)),
            short_of_room: false,
        }
    }

    pub fn survey(&mut self) {
        let answers = self.map.nodes.iter().map(|node| {
            let held = self.map.shards.iter().filter(|shard| shard.replicas.contains(&node.id));
            (node.id, (!self.silent.contains(&node.id.0)).then(|| held.map(|shard| self.status(shard)).collect()))
        });
        let answers = answers.collect();
        self.health.update(&self.map, Instant::now(), answers);
        let size = |shard: &Shard| (shard.id, self.bytes.get(&shard.id.0).copied().unwrap_or(0));
        self.health.sizes = self.map.shards.iter().map(size).collect();
    }

    pub async fn wait(&mut self, seconds: u64) {
        self.survey();
        tokio::time::advance(Duration::from_secs(seconds)).await;
        self.survey();
    }

    pub fn replicas(&self, shard: usize) -> Vec<u64> {
        self.map.shards[shard].replicas.iter().map(|node| node.0).collect()
    }
}
