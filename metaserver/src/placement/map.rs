//! Changes the shard map in the state of shard 0, and fetches it on nodes without that state.
//!
//! Invariant: of two concurrent changes to one version of the map, the engine refuses one, which is
//! then applied to the newer version.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use pando_engine::read;
use pando_tasks::{Worker, WorkerGroup};
use pando_types::request::{AnnounceMap, ReadShardMap};
use pando_types::shard_map::ShardMap;
use pando_types::{Command, Errno, ErrorKind, FeatureLevel, FsError, MapEpoch, NodeId, Reply, ShardId};

use crate::node::LocalNode;
use crate::replica::Replica;

/// How often a change of the map is tried when it conflicts with concurrent changes.
const TRIES_MAX: usize = 8;
/// How often a node without a replica of shard 0 asks the others for the map.
const FETCH_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while the node has no map at all.
const FIRST_FETCH_INTERVAL: Duration = Duration::from_millis(100);

/// Applies `change` to the current map and commits the result, retrying on conflicts. `change`
/// returns whether it has changed the map.
pub(crate) async fn change_map(
    node: &LocalNode,
    root: &Replica,
    mut change: impl FnMut(&mut ShardMap) -> Result<bool, FsError>,
) -> Result<ShardMap, FsError> {
    for _ in 0..TRIES_MAX {
        let present = root.read(|view| pando_engine::read::shard_map(view)).await?;
        let mut map = present.ok_or_else(|| FsError::unavailable("the cluster is being created"))?;
        if !change(&mut map)? {
            return Ok(map);
        }
        map.epoch = MapEpoch(map.epoch.0 + 1);
        map.validate().map_err(|why| refused(Errno::EINVAL, &why))?;
        if set_map(root, map.clone()).await? {
            node.cluster.adopt(map.clone());
            return Ok(map);
        }
    }
    Err(FsError::unavailable("the shard map is being changed concurrently"))
}

/// Writes the next map. Returns false if another change was committed first.
pub(crate) async fn set_map(root: &Replica, map: ShardMap) -> Result<bool, FsError> {
    match root.proposer.propose_own(Command::SetShardMap(Box::new(map))).await? {
        Reply::Done => Ok(true),
        Reply::Refused(Errno::EAGAIN) => Ok(false),
        other => Err(FsError::bug(format!("a shard map was answered with {other:?}"))),
    }
}

/// The newest map: read from the state on shard 0, and the cached one on other shards.
pub(super) async fn newest_map(node: &LocalNode, replica: &Replica) -> Result<Arc<ShardMap>, FsError> {
    if replica.shard == ShardId(0)
        && let Some(map) = replica.read(|view| read::shard_map(view)).await?
    {
        return Ok(Arc::new(map));
    }
    node.cluster.map()
}

/// Keeps the map current on a node that is not a voter of shard 0. Runs until it is dropped.
pub(crate) async fn keep_current(worker: Worker, node: Arc<LocalNode>, seeds: Vec<String>) {
    for turn in 0..usize::MAX {
        let pause = if node.cluster.map().is_ok() { FETCH_INTERVAL } else { FIRST_FETCH_INTERVAL };
        // The next round asks another node, so it need not wait for the backoff.
        worker.wait_eagerly(tokio::time::timeout(pause, node.cluster.map_outdated.notified())).await;
        worker.round(fetch(&node, &seeds, turn)).await;
    }
}

async fn fetch(node: &LocalNode, seeds: &[String], turn: usize) -> Result<(), FsError> {
    // A voter that was replaced while it was down does not know that yet.
    if node.replica(ShardId(0)).is_some_and(|root| root.group.is_voter()) && !is_replaced(node) {
        return Ok(());
    }
    let mut others = others(node);
    others.extend(seeds.iter().filter(|seed| !others.contains(seed)).cloned().collect::<Vec<_>>());
    let Some(address) = others.get(turn % others.len().max(1)) else { return Ok(()) };
    let mut map = node.peers.ask_at(address, ReadShardMap).await?;
    if map.cluster == node.cluster.tag {
        // Remove the leader hints, which would become stale here.
        map.shards.iter_mut().for_each(|shard| shard.leader = None);
        node.cluster.adopt(map);
    }
    Ok(())
}

fn is_replaced(node: &LocalNode) -> bool {
    node.health().leader(ShardId(0)).is_some_and(|leader| !leader.voters.contains(&node.id()))
}

/// Sends each new map to all nodes while this one leads shard 0, because splits and merges wait for
/// it. Runs until it is dropped.
pub(crate) async fn announce(worker: Worker, node: Arc<LocalNode>) {
    let mut changes = node.cluster.changes();
    // A silent node must not delay the next map. It fetches the map itself.
    let sending = node.supervisor().group();
    loop {
        worker.wait(changes.changed()).await;
        worker.infallible_round(async { start_sending(&node, &sending) }).await;
    }
}

fn start_sending(node: &LocalNode, sending: &WorkerGroup) {
    let is_source = node.leader(ShardId(0)).is_ok() && node.cluster.level.present() >= FeatureLevel::ELASTICITY;
    let (true, Ok(map)) = (is_source, node.cluster.map()) else { return };
    let peers = node.peers.clone();
    sending.spawn("map-sender", async move {
        let others = map.nodes.iter().filter(|other| !map.shards[0].replicas.contains(&other.id));
        let request = AnnounceMap { map: Box::new(ShardMap::clone(&map)) };
        join_all(others.map(|other| peers.ask(other.id, request.clone()))).await;
    });
}

/// Answers an [`AnnounceMap`].
pub(crate) fn accept(node: &LocalNode, map: ShardMap) -> Result<(), FsError> {
    if map.cluster != node.cluster.tag || map.validate().is_err() {
        return Err(FsError::user(Errno::EINVAL));
    }
    node.cluster.adopt(map);
    Ok(())
}

/// The other nodes' addresses. A restarted node without a map takes them from its Raft groups.
fn others(node: &LocalNode) -> Vec<String> {
    let own_id = node.id();
    if let Ok(map) = node.cluster.map() {
        return map.nodes.iter().filter(|other| other.id != own_id).map(|other| other.address.clone()).collect();
    }
    let members = node.replicas().into_iter().flat_map(|replica| replica.group.members());
    let others: BTreeMap<NodeId, String> = members.filter(|(other, _)| *other != own_id).collect();
    others.into_values().collect()
}

/// The error for an operator's request that cannot be fulfilled.
pub(crate) fn refused(errno: Errno, why: &str) -> FsError {
    FsError { kind: ErrorKind::User, errno, detail: why.to_owned() }
}
