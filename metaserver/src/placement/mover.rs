//! The background task with which the leader of each shard makes it match the map.
//!
//! Not here: changing the map (`coordinator.rs`). Invariants: a replica is added before another is
//! removed; each round starts from the current state, so interrupted work is repeated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pando_engine::keys::slots::Slots;
use pando_raft::Host;
use pando_types::{Command, Errno, FsError, Reply};
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use super::map::newest_map;
use super::{merges, survey, voters};
use crate::node::LocalNode;
use crate::node::health::LiveNodes;
use crate::replica::Replica;

/// The time between two rounds. A change of the map starts a round at once.
const INTERVAL: Duration = Duration::from_millis(500);

/// Runs rounds until it is dropped.
pub(crate) async fn run(node: Arc<LocalNode>) {
    let mut changes = node.cluster.changes();
    let mut moving = BTreeMap::new();
    for round in 0.. {
        if tokio::time::timeout(INTERVAL, changes.changed()).await.is_ok_and(|changed| changed.is_err()) {
            return;
        }
        node.sample_loads();
        voters::start_missed_splits(&node).await;
        let Ok(map) = node.cluster.map() else { continue };
        node.host.set_image_rate(map.placement.settings.move_rate);
        let live = Arc::new(survey::round(&node, &map, round).await);
        moving.retain(|_, task: &mut AbortOnDropHandle<()>| !task.is_finished());
        for replica in node.replicas().into_iter().filter(|replica| replica.group.is_leader()) {
            voters::stop_removed(&node, &replica, &map, &live).await;
            // One task per shard, so that a slow replica delays only its own shard.
            moving.entry(replica.shard).or_insert_with(|| {
                let (node, live) = (node.clone(), live.clone());
                AbortOnDropHandle::new(tokio::spawn(async move { follow(&node, replica, &live).await }))
            });
        }
    }
}

/// Makes a shard's slots and voters match the map.
async fn follow(node: &LocalNode, replica: Arc<Replica>, live: &LiveNodes) {
    if let Some(epoch) = replica.summary().frozen {
        let shard = replica.shard;
        // A merge waits until the replica is released.
        drop(replica);
        return log_failure(merges::await_outcome(node, shard, epoch).await, "a shard waits for its merge");
    }
    log_failure(apply_splits(node, &replica).await, "a shard is not split yet");
    log_failure(voters::follow_map(node, &replica, live).await, "cannot change the voters of a shard yet");
}

pub(super) fn log_failure(result: Result<(), FsError>, what: &str) {
    if let Err(error) = result {
        warn!(%error, "{what}");
    }
}

/// Splits off the slots that the map assigns to new shards.
async fn apply_splits(node: &LocalNode, replica: &Replica) -> Result<(), FsError> {
    let map = newest_map(node, replica).await?;
    let surplus = replica.summary().slots.without(&Slots::of(map.slots_of(replica.shard)));
    // This node may not have the map with a new shard yet.
    if surplus.is_empty() || map.shard(replica.shard).is_none() {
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
