//! Routes a request: slot -> shard -> address of the presumed leader.
//!
//! Not here: retrying. Invariants: the map's epoch never decreases. A wrong guess costs a redirect,
//! and never causes a wrong answer.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dashmap::DashSet;
use pando_rpc::{Detours, Pool, RpcError};
use pando_tasks::Supervisor;
use pando_types::epoch::{Generation, Incarnation, MapEpoch};
use pando_types::request::{RequestMessage, ResponseMessage};
use pando_types::shard_map::{ClusterTag, Shard, ShardMap};
use pando_types::{FeatureLevel, FsError, NodeId, ShardId, SlotId};
use parking_lot::RwLock;

use crate::avoided_servers::AvoidedServers;
use crate::outages::ShardOutages;

pub(crate) type SlotsByShard = BTreeMap<ShardId, Vec<(SlotId, SlotId)>>;

/// The routing state of a client.
pub(crate) struct Router {
    pool: Arc<Pool>,
    detours: Arc<Detours>,
    /// The configured addresses. They are used until there is a map, and if no replica answers.
    seeds: Vec<String>,
    /// The index of the current seed, modulo their number.
    seed: AtomicUsize,
    table: RwLock<RoutingTable>,
    generation: AtomicU64,
    /// The servers whose last attempt failed, so that each outage of a server is logged once.
    unreachable: DashSet<String>,
    pub(crate) avoided: AvoidedServers,
    pub(crate) outages: ShardOutages,
    /// Set once a server has said that this client is evicted or its certificate is revoked.
    pub(crate) shut_out: OnceLock<FsError>,
    /// Supervises all background work of this client.
    pub(crate) supervisor: Supervisor,
    /// The highest feature level in any answer.
    pub(crate) level: std::sync::atomic::AtomicU16,
}

#[derive(Default)]
struct RoutingTable {
    map: Option<ShardMap>,
    /// The server to try for each shard whose leader in the map failed or is unknown.
    choice: HashMap<ShardId, Choice>,
    /// Leaders that failed to answer. A map of the same epoch that still names them is outdated.
    failed: HashMap<ShardId, NodeId>,
}

/// A server to try. The replicas are tried in the map's order, then a seed.
#[derive(Clone, Copy)]
enum Choice {
    Replica(NodeId),
    Seed,
}

/// Fails once a background task of a client has panicked, because its work is left half done.
#[inline]
pub fn check_no_panic(supervisor: &Supervisor) -> Result<(), FsError> {
    match supervisor.first_panic() {
        None => Ok(()),
        Some(panic) => Err(FsError::bug(format!("{panic}; connect again, and please report the bug"))),
    }
}

impl Router {
    /// `seeds` must not be empty.
    pub(crate) fn new<'a>(seeds: impl IntoIterator<Item = &'a str>, pool: Pool) -> Router {
        let pool = Arc::new(pool);
        let supervisor = Supervisor::default();
        Router {
            detours: Detours::new(pool.clone(), supervisor.clone()),
            pool,
            seeds: seeds.into_iter().map(|seed| seed.trim().to_owned()).collect(),
            seed: AtomicUsize::new(0),
            table: RwLock::default(),
            generation: AtomicU64::new(Generation::FIRST.0),
            unreachable: DashSet::new(),
            avoided: AvoidedServers::default(),
            outages: ShardOutages::default(),
            shut_out: OnceLock::new(),
            supervisor,
            level: 0.into(),
        }
    }

    /// Fails if this client may never send a request again.
    pub(crate) fn check_usable(&self) -> Result<(), FsError> {
        check_no_panic(&self.supervisor)?;
        self.shut_out.get().cloned().map_or(Ok(()), Err)
    }

    pub(crate) fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Makes one attempt, through another node if the link to this one is broken.
    pub(crate) async fn call(
        &self,
        address: &str,
        message: &RequestMessage,
        timeout: Duration,
    ) -> Result<ResponseMessage, RpcError> {
        let direct = || self.pool.call(address, message, timeout);
        self.detours.call(address, message, timeout, direct, || self.forwarders()).await
    }

    fn forwarders(&self) -> Vec<String> {
        if self.level() < FeatureLevel::FORWARDING {
            return Vec::new();
        }
        self.read(|table| table.map.iter().flat_map(|map| &map.nodes).map(|node| node.address.clone()).collect())
    }

    pub(crate) fn seeds(&self) -> &[String] {
        &self.seeds
    }

    /// The number of distinct addresses among the seeds and in the map.
    pub(crate) fn server_count(&self) -> usize {
        let mut all: BTreeSet<String> = self.seeds.iter().cloned().collect();
        self.read(|table| all.extend(table.map.iter().flat_map(|map| &map.nodes).map(|node| node.address.clone())));
        all.len()
    }

    /// Whether no server has ever sent a map, and `failed` attempts have covered all seeds.
    pub(crate) fn has_tried_all_seeds(&self, failed: usize) -> bool {
        self.read(|t| t.map.is_none()) && failed >= self.seeds.len()
    }

    /// Epoch of the map in use; 0 before there is one.
    pub(crate) fn epoch(&self) -> MapEpoch {
        self.read(|t| t.map.as_ref().map_or(MapEpoch(0), |m| m.epoch))
    }

    /// The cluster of the map in use; unknown before there is a map.
    pub(crate) fn cluster(&self) -> ClusterTag {
        self.read(|t| t.map.as_ref().map_or(ClusterTag::UNKNOWN, |m| m.cluster))
    }

    /// The incarnation of the map in use. It never changes, because inode ids belong to it.
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.read(|t| t.map.as_ref().map_or(Incarnation::FIRST, |m| m.incarnation))
    }

    /// Highest generation seen.
    pub(crate) fn generation(&self) -> Generation {
        Generation(self.generation.load(Ordering::Relaxed))
    }

    /// Records the generation that an answer carried.
    pub(crate) fn observe_generation(&self, generation: Generation) {
        self.generation.fetch_max(generation.0, Ordering::Relaxed);
    }

    /// The shard that owns a slot; shard 0 before there is a map.
    pub(crate) fn shard(&self, slot: SlotId) -> ShardId {
        self.read(|t| t.map.as_ref().and_then(|m| m.shard_of(slot)).map_or(ShardId(0), |s| s.id))
    }

    /// Whether a merge has replaced a shard.
    pub(crate) fn is_retired(&self, shard: ShardId) -> bool {
        self.read(|table| table.map.as_ref().is_some_and(|map| map.is_retired(shard)))
    }

    /// Every shard, with one of its slots; shard 0 before there is a map.
    pub(crate) fn shards(&self) -> Vec<(ShardId, SlotId)> {
        let mut shards: Vec<(ShardId, SlotId)> = self.read(|t| {
            t.map
                .as_ref()
                .map_or(vec![(ShardId(0), SlotId(0))], |m| m.ranges.iter().map(|r| (r.shard, r.first)).collect())
        });
        shards.sort_unstable();
        shards.dedup_by_key(|(shard, _)| *shard);
        shards
    }

    /// The first and the last slot of each of a shard's ranges.
    pub(crate) fn slots(&self, shard: ShardId) -> Vec<(SlotId, SlotId)> {
        self.read(|table| {
            let ranges = table.map.iter().flat_map(|map| &map.ranges).filter(|range| range.shard == shard);
            ranges.map(|range| (range.first, range.last)).collect()
        })
    }

    /// [`Router::slots`] of every shard.
    pub(crate) fn all_slots(&self) -> SlotsByShard {
        let mut all = SlotsByShard::new();
        self.read(|table| {
            for range in table.map.iter().flat_map(|map| &map.ranges) {
                all.entry(range.shard).or_default().push((range.first, range.last));
            }
        });
        all
    }

    /// The highest feature level that a server has reported.
    pub(crate) fn level(&self) -> FeatureLevel {
        FeatureLevel(self.level.load(Ordering::Relaxed)).max(FeatureLevel::FIRST)
    }

    /// The comma-separated addresses of all nodes.
    pub(crate) fn addresses(&self) -> String {
        let all = |map: &ShardMap| map.nodes.iter().map(|node| node.address.clone()).collect::<Vec<_>>().join(",");
        self.read(|table| table.map.as_ref().map(all)).unwrap_or_else(|| self.seeds.join(","))
    }

    /// The server to ask about a slot.
    pub(crate) fn address(&self, slot: SlotId) -> String {
        self.read(|table| {
            let map = table.map.as_ref()?;
            let shard = map.shard_of(slot)?;
            let node = match table.choice.get(&shard.id) {
                Some(Choice::Seed) => self.stand_in_for_seed(map, shard)?,
                Some(Choice::Replica(node)) => *node,
                None => shard.leader.or_else(|| shard.replicas.first().copied())?,
            };
            map.address_of(node).map(str::to_owned)
        })
        .unwrap_or_else(|| self.current_seed().to_owned())
    }

    fn current_seed(&self) -> &str {
        &self.seeds[self.seed.load(Ordering::Relaxed) % self.seeds.len()]
    }

    /// Another node, if the seed is one of the replicas that have just failed, or does not answer
    /// either. It knows where the shard has gone, or that it is down.
    fn stand_in_for_seed(&self, map: &ShardMap, shard: &Shard) -> Option<NodeId> {
        let seed = self.current_seed();
        let is_replica = shard.replicas.iter().any(|node| map.address_of(*node) == Some(seed));
        if !is_replica && !self.avoided.contains(seed) {
            return None;
        }
        let others = Vec::from_iter(map.nodes.iter().map(|node| node.id).filter(|id| !shard.replicas.contains(id)));
        Some(others[self.seed.load(Ordering::Relaxed).checked_rem(others.len())?])
    }

    /// The replica of a slot's shard that has this turn, unless it is avoided or presumably leads.
    pub(crate) fn follower(&self, slot: SlotId, turn: usize) -> Option<String> {
        let replica = self.read(|table| {
            let map = table.map.as_ref()?;
            let replicas = &map.shard_of(slot)?.replicas;
            map.address_of(replicas[turn.checked_rem(replicas.len())?]).map(str::to_owned)
        });
        replica.filter(|address| *address != self.address(slot) && !self.avoided.contains(address))
    }

    /// Uses a map that a server sent. Returns false if the map is invalid, is older than the one in
    /// use, or belongs to another cluster or incarnation.
    pub(crate) fn adopt(&self, mut map: ShardMap) -> bool {
        if let Some((shard, leader)) = map.as_leader_hint() {
            return self.adopt_leader(&map, shard, leader);
        }
        if let Err(problem) = map.validate() {
            tracing::warn!(problem, "ignoring a shard map from a server");
            return false;
        }
        let mut table = self.table.write();
        let is_other = |known: &ShardMap| known.cluster != map.cluster || known.incarnation != map.incarnation;
        if table.map.as_ref().is_some_and(|known| known.epoch > map.epoch || is_other(known)) {
            return false;
        }
        // A server knows only the leaders of its own replicas. Keep the other known leaders.
        for shard in map.shards.iter_mut().filter(|shard| shard.leader.is_none()) {
            let known = table.map.as_ref().and_then(|known| leader_of(known, shard.id));
            shard.leader = known.filter(|leader| shard.replicas.contains(leader));
        }
        let is_same_epoch = table.map.as_ref().is_some_and(|m| m.epoch == map.epoch);
        let RoutingTable { choice, failed, .. } = &mut *table;
        let names_failed_leader =
            |id: ShardId| is_same_epoch && failed.contains_key(&id) && failed.get(&id).copied() == leader_of(&map, id);
        choice.retain(|id, _| names_failed_leader(*id));
        failed.retain(|id, _| choice.contains_key(id));
        table.map = Some(map);
        true
    }

    /// Returns false unless `hint` belongs to the map in use.
    fn adopt_leader(&self, hint: &ShardMap, shard: ShardId, leader: NodeId) -> bool {
        let identity = |map: &ShardMap| (map.cluster, map.incarnation, map.epoch);
        let mut table = self.table.write();
        let Some(map) = table.map.take_if(|map| identity(map) == identity(hint)) else { return false };
        table.map = Some(map.led_by(shard, Some(leader)));
        if table.failed.get(&shard) != Some(&leader) {
            table.failed.remove(&shard);
            table.choice.remove(&shard);
        }
        true
    }

    /// Records that a server answered, and logs the end of its outage.
    pub(crate) fn mark_reachable(&self, address: &str) {
        if self.unreachable.contains(address) && self.unreachable.remove(address).is_some() {
            tracing::warn!(address, "the metadata server answers again");
        }
    }

    /// Logs that a server cannot be reached, and moves on to the next one.
    pub(crate) fn mark_unreachable(&self, slot: SlotId, address: &str, reason: &str) {
        if self.unreachable.insert(address.to_owned()) {
            tracing::warn!(address, reason, "the metadata server does not answer; retrying, with the others too");
        }
        self.try_next_server(slot, address);
    }

    /// Moves on after `address` failed for a slot: to the shard's next replica, then to a seed,
    /// then to the first replica again.
    pub(crate) fn try_next_server(&self, slot: SlotId, address: &str) {
        if self.address(slot) != address {
            return; // another request has moved on already
        }
        let mut guard = self.table.write();
        let table = &mut *guard;
        let Some(shard) = table.map.as_ref().and_then(|m| m.shard_of(slot)) else {
            self.seed.fetch_add(1, Ordering::Relaxed);
            return;
        };
        if matches!(table.choice.get(&shard.id), Some(Choice::Seed)) {
            self.seed.fetch_add(1, Ordering::Relaxed);
        }
        let next = match table.choice.get(&shard.id).copied() {
            Some(Choice::Seed) => shard.replicas.first().copied(),
            Some(Choice::Replica(current)) => next_replica(&shard.replicas, current),
            None => {
                shard.leader.map_or(shard.replicas.get(1).copied(), |current| next_replica(&shard.replicas, current))
            }
        };
        if let (None, Some(leader)) = (table.choice.get(&shard.id), shard.leader) {
            table.failed.insert(shard.id, leader);
        }
        table.choice.insert(shard.id, next.map_or(Choice::Seed, Choice::Replica));
    }

    fn read<T>(&self, visit: impl FnOnce(&RoutingTable) -> T) -> T {
        visit(&self.table.read())
    }
}

fn leader_of(map: &ShardMap, shard: ShardId) -> Option<NodeId> {
    map.shard(shard)?.leader
}

/// The replica after this one, if it is not the last.
fn next_replica(replicas: &[NodeId], current: NodeId) -> Option<NodeId> {
    let at = replicas.iter().position(|n| *n == current)?;
    replicas.get(at + 1).copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::shard_map::{Labels, Node};

    fn three_replicas() -> ShardMap {
        let mut map = ShardMap::single(NodeId(1), "a:1".into());
        map.next_node = NodeId(4);
        for (id, address) in [(2, "b:1"), (3, "c:1")] {
            let (id, labels) = (NodeId(id), Labels::default());
            map.nodes.push(Node { id, address: address.into(), labels, draining: false });
            let NodeId(id) = id;
            map.shards[0].replicas.push(NodeId(id));
        }
        map
    }

    #[test]
    fn every_replica_and_the_seed_are_asked_in_turn() {
        let router = Router::new(["seed:1"], Pool::new());
        let slot = SlotId(7);
        assert_eq!(router.address(slot), "seed:1");
        assert!(router.adopt(three_replicas()));
        let mut asked = Vec::new();
        for _ in 0..5 {
            let address = router.address(slot);
            router.try_next_server(slot, &address);
            asked.push(address);
        }
        assert_eq!(asked, ["a:1", "b:1", "c:1", "seed:1", "a:1"]);
    }

    #[test]
    fn failure_seen_by_many_requests_skips_one_server() {
        let router = Router::new(["seed:1"], Pool::new());
        router.adopt(three_replicas());
        for _ in 0..3 {
            router.try_next_server(SlotId(0), "a:1");
        }
        assert_eq!(router.address(SlotId(0)), "b:1");
    }

    #[test]
    fn without_a_map_the_seeds_are_asked_in_turn() {
        let router = Router::new("a:1, b:1".split(','), Pool::new());
        let mut asked = Vec::new();
        for _ in 0..3 {
            let address = router.address(SlotId(0));
            router.try_next_server(SlotId(0), &address);
            asked.push(address);
        }
        assert_eq!(asked, ["a:1", "b:1", "a:1"]);
        assert!(!router.has_tried_all_seeds(1) && router.has_tried_all_seeds(2) && router.server_count() == 2);
        router.adopt(three_replicas());
        assert!(!router.has_tried_all_seeds(9), "a server has accepted this client");
    }

    /// An outdated server keeps naming the dead leader. The client must still try the others.
    #[test]
    fn outdated_map_does_not_restore_a_failed_leader() {
        let router = Router::new(["seed:1"], Pool::new());
        let led_by = |leader| three_replicas().led_by(ShardId(0), Some(NodeId(leader)));
        assert!(router.adopt(led_by(3)));
        let mut asked = Vec::new();
        for _ in 0..4 {
            let address = router.address(SlotId(0));
            router.try_next_server(SlotId(0), &address);
            router.adopt(led_by(3));
            asked.push(address);
        }
        assert_eq!(asked, ["c:1", "seed:1", "a:1", "b:1"]);
        router.adopt(led_by(2));
        assert_eq!(router.address(SlotId(0)), "b:1", "a new leader is used");
    }

    #[test]
    fn hint_names_a_new_leader_but_not_a_failed_one_or_one_of_another_map() {
        let router = Router::new(["seed:1"], Pool::new());
        let mut map = three_replicas();
        router.adopt(map.clone());
        router.try_next_server(SlotId(0), "a:1");
        assert!(router.adopt(map.leader_hint(ShardId(0), NodeId(1))));
        assert_eq!(router.address(SlotId(0)), "b:1");
        assert!(router.adopt(map.leader_hint(ShardId(0), NodeId(3))));
        assert_eq!(router.address(SlotId(0)), "c:1");
        map.epoch = MapEpoch(9);
        assert!(!router.adopt(map.leader_hint(ShardId(0), NodeId(2))));
        assert_eq!(router.address(SlotId(0)), "c:1");
        assert_eq!(router.epoch(), MapEpoch(1));
    }

    #[test]
    fn map_without_a_leader_keeps_the_known_leader() {
        let router = Router::new(["seed:1"], Pool::new());
        router.adopt(three_replicas().led_by(ShardId(0), Some(NodeId(3))));
        router.adopt(three_replicas().led_by(ShardId(0), None));
        assert_eq!(router.address(SlotId(0)), "c:1");
        let mut moved = three_replicas().led_by(ShardId(0), None);
        moved.epoch = MapEpoch(7);
        moved.shards[0].replicas.pop();
        router.adopt(moved);
        assert_eq!(router.address(SlotId(0)), "a:1", "the old leader has no replica");
    }

    #[test]
    fn older_foreign_and_invalid_maps_are_ignored() {
        let router = Router::new(["seed:1"], Pool::new());
        let mut new = three_replicas();
        new.epoch = MapEpoch(5);
        new.shards[0].leader = Some(NodeId(3));
        assert!(router.adopt(new));
        assert!(!router.adopt(three_replicas()));
        assert_eq!(router.address(SlotId(0)), "c:1");
        let mut others = three_replicas();
        (others.epoch, others.cluster) = (MapEpoch(9), ClusterTag::of("another"));
        assert!(!router.adopt(others));
        let mut broken = three_replicas();
        broken.epoch = MapEpoch(9);
        broken.ranges.clear();
        assert!(!router.adopt(broken));
    }
}
