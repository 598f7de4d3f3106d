//! The background task that applies the planner's steps to the map, and the map to the replicas.
//!
//! Runs on every node: the leader of shard 0 changes the map, and each shard's leader changes its
//! group. Not here: the decisions (`planner.rs`). Invariants: a replica is added before another is
//! removed; each round starts from the current state, so interrupted work is repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pando_engine::keys::slots::Slots;
use pando_engine::read;
use pando_raft::Host;
use pando_types::request::{ReadShardMap, Replica};
use pando_types::shard_map::{ClusterTag, ShardMap};
use pando_types::{Command, Errno, FsError, NodeId, Reply, ShardId};
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tracing::{info, warn};

use super::members::{self, LiveNodes};
use super::{Loads, planner};
use crate::replicas::Replicas;
use crate::service::placement;
use crate::shard::Shard;
use crate::tasks::Tasks;

/// The time between two rounds. A change of the map starts a round at once.
const INTERVAL: Duration = Duration::from_millis(500);
/// How often shards are checked for splitting.
const SPLIT_INTERVAL: Duration = Duration::from_secs(10);
/// The least time between two leadership transfers for balance. Elections after a fault are
/// shorter.
const SPREAD_INTERVAL: Duration = Duration::from_secs(5);

/// Runs rounds until it is dropped.
pub(crate) async fn run(replicas: Arc<Replicas>) {
    let mut changes = replicas.cluster.changes();
    let (mut spread, mut looked) = (Instant::now(), Instant::now());
    let mut moving = BTreeMap::new();
    loop {
        if tokio::time::timeout(INTERVAL, changes.changed()).await.is_ok_and(|changed| changed.is_err()) {
            return;
        }
        replicas.shards().iter().for_each(|shard| shard.load.observe(shard.group.is_leader()));
        members::start_missed_splits(&replicas).await;
        let led: Vec<Arc<Shard>> = replicas.shards().into_iter().filter(|shard| shard.group.is_leader()).collect();
        let Some(map) = replicas.cluster.map().ok().filter(|_| !led.is_empty()) else {
            replicas.short_of_room.send_replace(BTreeSet::new());
            continue;
        };
        let is_small = map.nodes.len() == 1 && map.shards.iter().all(|shard| shard.replicas.len() == 1);
        let found = if is_small { BTreeMap::new() } else { ask_all(&replicas, &map).await };
        replicas.loads.send_replace(Arc::new(loads_of(&found)));
        let is_short = |held: &[Replica]| held.iter().any(|replica| replica.short_of_room);
        let short = found.iter().filter(|(_, held)| is_short(held)).map(|(node, _)| *node);
        replicas.short_of_room.send_replace(short.collect());
        if !is_small && spread.elapsed() > SPREAD_INTERVAL {
            spread = Instant::now();
            let spread = spread_leaders(&led, &map, &found).await;
            log_failure(spread, "shards are led as before for now");
        }
        moving.retain(|_, task: &mut Tasks| !task.0.iter().all(AbortHandle::is_finished));
        for shard in led {
            if shard.id == ShardId(0) && !is_small {
                log_failure(plan(&replicas, &shard, &found).await, "the shard map is left as it is for now");
            }
            if shard.id == ShardId(0) && looked.elapsed() > SPLIT_INTERVAL {
                looked = Instant::now();
                log_failure(split_if_needed(&replicas, &map, &found).await, "no shard is split for now");
            }
            members::stop_former(&replicas, &shard, &map, &found).await;
            // One task per shard, so that a slow replica delays only its own shard.
            moving.entry(shard.id).or_insert_with(|| {
                let (replicas, found) = (replicas.clone(), found.clone());
                Tasks(vec![tokio::spawn(async move { follow(&replicas, &shard, &found).await }).abort_handle()])
            });
        }
    }
}

/// Makes a shard's slots and voters match the map.
async fn follow(replicas: &Replicas, shard: &Shard, found: &LiveNodes) {
    log_failure(hand_slots_over(replicas, shard).await, "a shard is not split yet");
    log_failure(
        members::follow_map(replicas, shard, found).await,
        "the members of a shard are left as they are for now",
    );
}

pub(super) fn log_failure(result: Result<(), FsError>, what: &str) {
    if let Err(error) = result {
        warn!(%error, "{what}");
    }
}

/// Changes the map by one step of the planner.
async fn plan(replicas: &Replicas, root: &Shard, found: &LiveNodes) -> Result<(), FsError> {
    let map = replicas.cluster.map()?;
    let alive = found.keys().copied().collect();
    let Some(next) = planner::next(&map, &alive, is_settled(&map, found)) else { return Ok(()) };
    for (old, new) in map.shards.iter().zip(&next.shards).filter(|(old, new)| old != new) {
        info!(shard = %old.id, from = ?old.replicas, to = ?new.replicas, "replicas are moved");
    }
    set_map(root, next).await.map(|_| ())
}

/// Splits a shard if it is too large, or if there are enough nodes for one more shard.
async fn split_if_needed(replicas: &Replicas, map: &ShardMap, found: &LiveNodes) -> Result<(), FsError> {
    let alone = map.nodes.len() == 1;
    if !alone && !is_settled(map, found) {
        return Ok(());
    }
    let mut inodes = BTreeMap::new();
    for shard in &map.shards {
        inodes.insert(shard.id, replicas.totals(shard.id).await?.inodes);
    }
    match planner::to_split(map, &inodes) {
        Some(shard) => placement::split(replicas, shard).await.map(|_| ()),
        None => Ok(()),
    }
}

/// Whether every shard has the replicas that the map assigns, and all of them work.
fn is_settled(map: &ShardMap, found: &LiveNodes) -> bool {
    map.shards.iter().all(|shard| {
        shard.replicas.iter().all(|node| {
            let replica = found.get(node).and_then(|held| held.iter().find(|replica| replica.shard == shard.id));
            replica.is_some_and(|replica| replica.working && replica.voters == shard.replicas)
        })
    })
}

fn loads_of(found: &LiveNodes) -> Loads {
    let led = found.iter().flat_map(|(node, held)| held.iter().map(|replica| (*node, replica)));
    let led = led.filter(|(node, replica)| replica.leader == Some(*node));
    led.filter_map(|(node, replica)| Some((replica.shard, (node, replica.load?)))).collect()
}

/// Transfers the leadership of one shard, if the planner chooses one that this node leads.
async fn spread_leaders(led: &[Arc<Shard>], map: &ShardMap, found: &LiveNodes) -> Result<(), FsError> {
    if !is_settled(map, found) {
        return Ok(());
    }
    let Some((id, heir)) = planner::to_hand_over(map, &loads_of(found)) else { return Ok(()) };
    let Some(shard) = led.iter().find(|shard| shard.id == id) else { return Ok(()) };
    info!(shard = %id, to = %heir, "a shard is handed over: this node carries more than its part");
    shard.group.transfer(heir).await.map_err(|e| FsError::unavailable(e.to_string()))
}

/// Splits off the slots that the map assigns to new shards.
async fn hand_slots_over(replicas: &Replicas, shard: &Shard) -> Result<(), FsError> {
    let map = map_of_state(replicas, shard).await?;
    let surplus = shard.territory().slots.without(&Slots::of(map.slots_of(shard.id)));
    if surplus.is_empty() {
        return Ok(());
    }
    let members = shard.group.member_ids();
    if shard.group.members_are_changing() {
        return Err(FsError::unavailable("its members are changing"));
    }
    let mark = Host::first_mark(members).map_err(|e| FsError::bug(e.to_string()))?;
    for other in map.shards.iter().filter(|other| other.id != shard.id) {
        let slots = surplus.both(&Slots::of(map.slots_of(other.id))).runs().to_vec();
        if slots.is_empty() {
            continue;
        }
        match shard.proposer.propose_own(Command::Split { shard: other.id, slots, mark: mark.clone() }).await? {
            Reply::Done => info!(shard = %shard.id, new = %other.id, "a shard has been split"),
            Reply::Refused(Errno::EAGAIN) => return Err(FsError::unavailable("changes are under way in it")),
            reply => return Err(FsError::bug(format!("a split was answered with {reply:?}"))),
        }
    }
    Ok(())
}

/// Writes the next map. Returns false if another change was committed first.
pub(crate) async fn set_map(root: &Shard, map: ShardMap) -> Result<bool, FsError> {
    match root.proposer.propose_own(Command::SetShardMap(Box::new(map))).await? {
        Reply::Done => Ok(true),
        Reply::Refused(Errno::EAGAIN) => Ok(false),
        other => Err(FsError::bug(format!("a shard map was answered with {other:?}"))),
    }
}

/// The nodes that answer, with their replicas.
async fn ask_all(replicas: &Replicas, map: &ShardMap) -> LiveNodes {
    let pings = map.nodes.iter().map(|node| async move { Some((node.id, replicas.list_of(node.id).await?)) });
    futures::future::join_all(pings).await.into_iter().flatten().collect()
}

/// The newest map: read from the state on shard 0, and the cached one on other shards.
pub(super) async fn map_of_state(replicas: &Replicas, shard: &Shard) -> Result<Arc<ShardMap>, FsError> {
    if shard.id == ShardId(0)
        && let Some(map) = shard.read(|view| read::shard_map(view)).await?
    {
        return Ok(Arc::new(map));
    }
    replicas.cluster.map()
}

/// The other nodes' addresses. A restarted node without a map takes them from its Raft groups.
fn others(replicas: &Replicas) -> Vec<String> {
    let here = replicas.cluster.node;
    if let Ok(map) = replicas.cluster.map() {
        return map.nodes.iter().filter(|node| node.id != here).map(|node| node.address.clone()).collect();
    }
    let members = replicas.shards().into_iter().flat_map(|shard| shard.group.members());
    let others: BTreeMap<NodeId, String> = members.filter(|(node, _)| *node != here).collect();
    others.into_values().collect()
}

/// How often a node without a replica of shard 0 asks the others for the map.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while the node has no map at all.
const ASK_FIRST: Duration = Duration::from_millis(100);

/// Keeps the map current on a node that is not a voter of shard 0. Runs until it is dropped.
pub(crate) async fn ask_for_map(replicas: Arc<Replicas>, seeds: Vec<String>) {
    let mut turn = 0;
    loop {
        let pause = if replicas.cluster.map().is_ok() { ASK_INTERVAL } else { ASK_FIRST };
        let _ = tokio::time::timeout(pause, replicas.cluster.behind.notified()).await;
        if replicas.shard(ShardId(0)).is_some_and(|root| root.group.is_voter()) {
            continue;
        }
        let mut others = others(&replicas);
        others.extend(seeds.iter().filter(|seed| !others.contains(seed)).cloned().collect::<Vec<_>>());
        let Some(address) = others.get(turn % others.len().max(1)) else { continue };
        turn += 1;
        if let Ok(map) = replicas.nodes.ask_at(address, ReadShardMap).await
            && map.cluster == ClusterTag::of(replicas.cluster.id())
        {
            // Remove the leader hints, which would become stale here.
            let ids: Vec<ShardId> = map.shards.iter().map(|shard| shard.id).collect();
            replicas.cluster.adopt(ids.into_iter().fold(map, |map, id| map.led_by(id, None)));
        }
    }
}
