//! The background task with which the leader of each shard makes it match the map.
//!
//! Not here: changing the map (`coordinator.rs`). Invariants: a replica is added before another is
//! removed; each round starts from the current state, so interrupted work is repeated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pando_engine::keys::slots::Slots;
use pando_raft::Host;
use pando_tasks::{Worker, WorkerKind};
use pando_types::{Command, Errno, FsError, Reply, ShardId};
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use super::map::newest_map;
use super::{merges, survey, voters};
use crate::node::LocalNode;
use crate::node::health::LiveNodes;
use crate::replica::Replica;

/// The time between two rounds. A change of the map starts a round at once.
const INTERVAL: Duration = Duration::from_millis(500);

/// Moves the replicas of one shard that this node leads. Each round is a task, so that a slow
/// replica delays only its own shard.
struct ShardMover {
    worker: Arc<Worker>,
    round: Option<AbortOnDropHandle<()>>,
}

impl ShardMover {
    fn new(node: &LocalNode, shard: ShardId) -> ShardMover {
        let worker = node.supervisor().for_shard(shard.0).worker(WorkerKind::ReplicaMoves);
        ShardMover { worker: Arc::new(worker), round: None }
    }

    fn is_busy(&self) -> bool {
        self.round.as_ref().is_some_and(|round| !round.is_finished())
    }

    fn start_round(&mut self, node: Arc<LocalNode>, replica: Arc<Replica>, live: Arc<LiveNodes>) {
        let worker = self.worker.clone();
        let supervisor = node.supervisor().clone();
        let round = supervisor.spawn(WorkerKind::ReplicaMoves.name(), async move {
            worker.round(follow(&node, replica, &live)).await;
            worker.back_off().await;
        });
        self.round = Some(AbortOnDropHandle::new(round));
    }
}

/// Runs rounds until it is dropped.
pub(crate) async fn run(worker: Worker, node: Arc<LocalNode>) {
    let mut changes = node.cluster.changes();
    let mut movers = BTreeMap::new();
    let mut number = 0;
    loop {
        worker.wait(tokio::time::timeout(INTERVAL, changes.changed())).await;
        worker.infallible_round(survey_and_move(&node, number, &mut movers)).await;
        number += 1;
    }
}

async fn survey_and_move(node: &Arc<LocalNode>, number: usize, movers: &mut BTreeMap<ShardId, ShardMover>) {
    node.sample_loads();
    voters::start_missed_splits(node).await;
    let Ok(map) = node.cluster.map() else { return };
    node.host.set_image_rate(map.placement.settings.move_rate);
    let live = Arc::new(survey::round(node, &map, number).await);
    movers.retain(|shard, mover| mover.is_busy() || node.replica(*shard).is_some_and(|own| own.group.is_leader()));
    for replica in node.replicas().into_iter().filter(|replica| replica.group.is_leader()) {
        voters::stop_removed(node, &replica, &map, &live).await;
        let mover = movers.entry(replica.shard).or_insert_with(|| ShardMover::new(node, replica.shard));
        if !mover.is_busy() {
            mover.start_round(node.clone(), replica, live.clone());
        }
    }
}

/// Makes a shard's slots and voters match the map.
async fn follow(node: &LocalNode, replica: Arc<Replica>, live: &LiveNodes) -> Result<(), FsError> {
    if let Some(epoch) = replica.summary().frozen {
        let shard = replica.shard;
        // A merge waits until the replica is released.
        drop(replica);
        let merged = merges::await_outcome(node, shard, epoch).await;
        return merged.inspect_err(|error| warn!(%error, "a shard waits for its merge"));
    }
    let split = apply_splits(node, &replica).await;
    log_failure(split.clone(), "a shard is not split yet");
    let moved = voters::follow_map(node, &replica, live).await;
    log_failure(moved.clone(), "cannot change the voters of a shard yet");
    split.and(moved)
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
