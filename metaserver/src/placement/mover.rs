//! The background task that applies the planner's steps to the map, and the map to the replicas.
//!
//! Runs on every node: the leader of shard 0 changes the map, and each shard's leader changes its
//! group. Not here: the decisions (`planner.rs`). Invariants: a replica is added before another is
//! removed; each round starts from the current state, so interrupted work is repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pando_engine::keys::slots::Slots;
use pando_raft::Host;
use pando_types::shard_map::ShardMap;
use pando_types::status::Replica as ReplicaStatus;
use pando_types::{Command, Errno, FeatureLevel, FsError, Reply, ShardId};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use super::map::{newest_map, set_map};
use super::voters::{self, LiveNodes};
use super::{planner, shards};
use crate::node::{Loads, LocalNode};
use crate::replica::Replica;

/// The time between two rounds. A change of the map starts a round at once.
const INTERVAL: Duration = Duration::from_millis(500);
/// How often shards are checked for splitting.
const SPLIT_INTERVAL: Duration = Duration::from_secs(10);
/// The least time between two leadership transfers for balance. Elections after a fault are
/// shorter.
const SPREAD_INTERVAL: Duration = Duration::from_secs(5);

/// Runs rounds until it is dropped.
pub(crate) async fn run(node: Arc<LocalNode>) {
    let mut changes = node.cluster.changes();
    let (mut spread, mut split_checked) = (Instant::now(), Instant::now());
    let mut moving = BTreeMap::new();
    loop {
        if tokio::time::timeout(INTERVAL, changes.changed()).await.is_ok_and(|changed| changed.is_err()) {
            return;
        }
        node.sample_loads();
        voters::start_missed_splits(&node).await;
        let led: Vec<Arc<Replica>> = node.replicas().into_iter().filter(|replica| replica.group.is_leader()).collect();
        let Some(map) = node.cluster.map().ok().filter(|_| !led.is_empty()) else {
            node.nodes_low_on_space.send_replace(BTreeSet::new());
            continue;
        };
        let is_single_node = map.nodes.len() == 1 && map.shards.iter().all(|shard| shard.replicas.len() == 1);
        let live = Arc::new(if is_single_node { BTreeMap::new() } else { ask_all(&node, &map).await });
        node.loads.send_replace(Arc::new(loads_of(&live)));
        let is_low = |held: &[ReplicaStatus]| held.iter().any(|replica| replica.short_of_room);
        let low = live.iter().filter(|(_, held)| is_low(held)).map(|(node, _)| *node);
        node.nodes_low_on_space.send_replace(low.collect());
        if !is_single_node && spread.elapsed() > SPREAD_INTERVAL {
            spread = Instant::now();
            let spread = spread_leaders(&led, &map, &live).await;
            log_failure(spread, "cannot transfer a shard's leadership yet");
        }
        moving.retain(|_, task: &mut AbortOnDropHandle<()>| !task.is_finished());
        for replica in led {
            if replica.shard == ShardId(0) && !is_single_node {
                log_failure(plan(&node, &replica, &live).await, "cannot change the shard map yet");
            }
            if replica.shard == ShardId(0) && split_checked.elapsed() > SPLIT_INTERVAL {
                split_checked = Instant::now();
                log_failure(split_if_needed(&node, &map, &live).await, "cannot split a shard yet");
            }
            voters::stop_removed(&node, &replica, &map, &live).await;
            // One task per shard, so that a slow replica delays only its own shard.
            moving.entry(replica.shard).or_insert_with(|| {
                let (node, live) = (node.clone(), live.clone());
                AbortOnDropHandle::new(tokio::spawn(async move { follow(&node, &replica, &live).await }))
            });
        }
    }
}

/// Makes a shard's slots and voters match the map.
async fn follow(node: &LocalNode, replica: &Replica, live: &LiveNodes) {
    log_failure(apply_splits(node, replica).await, "a shard is not split yet");
    log_failure(voters::follow_map(node, replica, live).await, "cannot change the voters of a shard yet");
}

pub(super) fn log_failure(result: Result<(), FsError>, what: &str) {
    if let Err(error) = result {
        warn!(%error, "{what}");
    }
}

/// Changes the map by one step of the planner.
async fn plan(node: &LocalNode, root: &Replica, live: &LiveNodes) -> Result<(), FsError> {
    let map = node.cluster.map()?;
    let alive = live.keys().copied().collect();
    let Some(next) = planner::next(&map, &alive, is_stable(&map, live)) else { return Ok(()) };
    for (old, new) in map.shards.iter().zip(&next.shards).filter(|(old, new)| old != new) {
        info!(shard = %old.id, from = ?old.replicas, to = ?new.replicas, "replicas are moved");
    }
    set_map(root, next).await.map(|_| ())
}

/// Splits a shard if it is too large, or if there are enough nodes for one more shard.
async fn split_if_needed(node: &LocalNode, map: &ShardMap, live: &LiveNodes) -> Result<(), FsError> {
    let alone = map.nodes.len() == 1;
    // A split at the first level would raise it, and so end the way back to the older program.
    if node.cluster.level.present() < FeatureLevel::INCARNATIONS || (!alone && !is_stable(map, live)) {
        return Ok(());
    }
    let mut inodes = BTreeMap::new();
    for shard in &map.shards {
        inodes.insert(shard.id, node.totals(shard.id).await?.inodes);
    }
    match planner::to_split(map, &inodes) {
        Some(shard) => shards::split(node, shard).await.map(|_| ()),
        None => Ok(()),
    }
}

/// Whether every shard has the replicas that the map assigns, and all of them work.
fn is_stable(map: &ShardMap, live: &LiveNodes) -> bool {
    map.shards.iter().all(|shard| {
        shard.replicas.iter().all(|node| {
            let replica = live.get(node).and_then(|held| held.iter().find(|replica| replica.shard == shard.id));
            replica.is_some_and(|replica| replica.working && replica.voters == shard.replicas)
        })
    })
}

fn loads_of(live: &LiveNodes) -> Loads {
    let led = live.iter().flat_map(|(node, held)| held.iter().map(|replica| (*node, replica)));
    let led = led.filter(|(node, replica)| replica.leader == Some(*node));
    led.filter_map(|(node, replica)| Some((replica.shard, (node, replica.load?)))).collect()
}

/// Transfers the leadership of one shard, if the planner chooses one that this node leads.
async fn spread_leaders(led: &[Arc<Replica>], map: &ShardMap, live: &LiveNodes) -> Result<(), FsError> {
    if !is_stable(map, live) {
        return Ok(());
    }
    let Some((id, successor)) = planner::to_transfer(map, &loads_of(live)) else { return Ok(()) };
    let Some(replica) = led.iter().find(|replica| replica.shard == id) else { return Ok(()) };
    info!(shard = %id, to = %successor, "transferring leadership to balance the load");
    replica.group.transfer(successor).await.map_err(|e| FsError::unavailable(e.to_string()))
}

/// Splits off the slots that the map assigns to new shards.
async fn apply_splits(node: &LocalNode, replica: &Replica) -> Result<(), FsError> {
    let map = newest_map(node, replica).await?;
    let surplus = replica.summary().slots.without(&Slots::of(map.slots_of(replica.shard)));
    if surplus.is_empty() {
        return Ok(());
    }
    let members = replica.group.member_ids();
    if replica.group.members_are_changing() {
        return Err(FsError::unavailable("its members are changing"));
    }
    let mark = Host::first_mark(members).map_err(|e| FsError::bug(e.to_string()))?;
    for other in map.shards.iter().filter(|other| other.id != replica.shard) {
        let slots = surplus.intersection(&Slots::of(map.slots_of(other.id))).runs().to_vec();
        if slots.is_empty() {
            continue;
        }
        match replica.proposer.propose_own(Command::Split { shard: other.id, slots, mark: mark.clone() }).await? {
            Reply::Done => info!(shard = %replica.shard, new = %other.id, "a shard has been split"),
            Reply::Refused(Errno::EAGAIN) => return Err(FsError::unavailable("the shard has changes in progress")),
            reply => return Err(FsError::bug(format!("a split was answered with {reply:?}"))),
        }
    }
    Ok(())
}

/// The nodes that answer, with their replicas.
async fn ask_all(node: &LocalNode, map: &ShardMap) -> LiveNodes {
    let pings =
        map.nodes.iter().map(|other| async move { Some((other.id, node.replica_statuses_of(other.id).await?)) });
    futures::future::join_all(pings).await.into_iter().flatten().collect()
}
