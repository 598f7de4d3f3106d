//! Starts and stops the replicas of this node.
//!
//! Not here: which replicas a node should have (`placement/`). Invariant: a replica's tasks end
//! before its group is stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use pando_engine::keys::slots::Slots;
use pando_engine::kv::any::AnyKv;
use pando_engine::{Kv, read};
use pando_raft::{Host, MachineError, PeerAnswer, RaftError};
use pando_segments::Store;
use pando_types::request::{Ask, ListReplicas, Replica};
use pando_types::{FsError, NodeId, RaftId, ShardId};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;
use tracing::{info, warn};

use crate::cluster::Cluster;
use crate::gc::Collector;
use crate::peers::Nodes;
use crate::placement::Loads;
use crate::room::Room;
use crate::sessions;
use crate::shard::{self, Running, Shard, ShardError};
use crate::tasks::{Tasks, off_workers};

/// A node that does not answer within this time counts as down.
const PING_TIMEOUT: Duration = Duration::from_millis(800);
/// The pause between two attempts to start the replica of a newly split shard.
const SPLIT_RETRY: Duration = Duration::from_millis(500);
/// How long pending proposals may take when the server stops.
const PROPOSALS_GRACE: Duration = Duration::from_secs(5);
/// How long pending proposals may take on a removed replica. They cannot succeed.
const FORMER_GRACE: Duration = Duration::from_millis(200);

/// See the module.
pub(crate) struct Replicas {
    pub cluster: Arc<Cluster>,
    pub nodes: Arc<Nodes>,
    pub host: Host,
    pub kv: Arc<AnyKv>,
    pub store: Store,
    /// What is asked of the cluster's shards, while this node leads one.
    pub loads: watch::Sender<Arc<Loads>>,
    /// Nodes whose disks are nearly full, while this node leads a shard.
    pub short_of_room: watch::Sender<BTreeSet<NodeId>>,
    /// Silence after which a session is ended.
    pub session_ttl: Duration,
    /// See [`crate::Config::trim_rate`].
    pub trim_rate: u32,
    /// See [`crate::Parts::room`].
    pub room: Option<Room>,
    pub running: RwLock<BTreeMap<ShardId, Entry>>,
    /// One replica is started or stopped at a time.
    pub changing: Mutex<()>,
}

/// A running replica.
pub(crate) struct Entry {
    shard: Arc<Shard>,
    collector: Arc<Collector>,
    tasks: Tasks,
    proposing: JoinHandle<()>,
    /// The slots that the first image of a new replica may bring.
    expected: Slots,
}

impl Entry {
    /// Whether the replica has any of these slots, or may get them with its first image.
    fn overlaps(&self, slots: &Slots) -> bool {
        let territory = self.shard.territory();
        let own = if territory.slots.is_empty() { &self.expected } else { &territory.slots };
        !own.both(slots).is_empty()
    }
}

fn unavailable(error: &dyn std::fmt::Display) -> FsError {
    FsError::unavailable(error.to_string())
}

/// Starts the replicas that splits create. Runs until it is dropped.
pub(crate) async fn follow_splits(replicas: Arc<Replicas>) {
    loop {
        replicas.cluster.split.notified().await;
        while let Err(error) = replicas.start_split().await {
            warn!(%error, "a new shard's replica cannot be started yet");
            tokio::time::sleep(SPLIT_RETRY).await;
        }
        // Entries from before a split must not be replayed onto slots that the new shard owns.
        for shard in replicas.shards() {
            if let Err(error) = shard.group.forget_log().await {
                warn!(shard = %shard.id, %error, "the log of before a split is still there");
            }
        }
    }
}

impl Replicas {
    /// The replica of a shard.
    pub fn shard(&self, id: ShardId) -> Option<Arc<Shard>> {
        self.read(|running| running.get(&id).map(|entry| entry.shard.clone()))
    }

    /// All of them.
    pub fn shards(&self) -> Vec<Arc<Shard>> {
        self.read(|running| running.values().map(|entry| entry.shard.clone()).collect())
    }

    /// What collects the garbage of a shard.
    pub fn collector(&self, id: ShardId) -> Option<Arc<Collector>> {
        self.read(|running| running.get(&id).map(|entry| entry.collector.clone()))
    }

    /// The status of each replica on this node.
    pub fn list(&self) -> Vec<Replica> {
        let short_of_room = self.room.as_ref().is_some_and(Room::is_short);
        let replica = |shard: &Arc<Shard>| Replica {
            shard: shard.id,
            leader: shard.group.leader(),
            term: shard.group.term(),
            applied: shard.group.applied_index(),
            voters: shard.group.voters(),
            working: shard.group.is_working(),
            load: shard.load.per_second(),
            short_of_room,
        };
        self.shards().iter().map(replica).collect()
    }

    /// The status of each replica on any node. Returns `None` if that node does not answer.
    pub async fn list_of(&self, node: NodeId) -> Option<Vec<Replica>> {
        if node == self.cluster.node {
            return Some(self.list());
        }
        tokio::time::timeout(PING_TIMEOUT, self.nodes.ask(node, ListReplicas)).await.ok()?.ok()
    }

    /// Sends a request to a shard's leader on another node. A local replica supplies the leader
    /// hint.
    pub async fn ask_shard<R: Ask>(&self, shard: ShardId, request: R) -> Result<R::Answer, FsError> {
        let hint = self.shard(shard).and_then(|shard| shard.group.leader()).filter(|node| *node != self.cluster.node);
        self.nodes.ask_shard(shard, hint, request).await
    }

    /// Delivers a Raft message to a local replica.
    pub async fn receive(&self, shard: ShardId, message: &[u8]) -> PeerAnswer {
        self.host.receive(shard, message).await
    }

    /// Starts an empty replica of a shard that owns `slots`, unless one runs already, and returns
    /// its id. Fails as unavailable while another local replica has not applied the split of these
    /// slots. For `voter`, see [`Host::join`].
    pub async fn start_new(&self, id: ShardId, slots: Slots, voter: Option<RaftId>) -> Result<RaftId, FsError> {
        let _alone = self.changing.lock().await;
        // Start split shards first, so that their state is not erased as a leftover below.
        self.start_split_alone().await.map_err(|e| unavailable(&e))?;
        if self.shard(id).is_none() && !self.host.recorded().map_err(|e| unavailable(&e))?.contains(&id) {
            let other =
                self.read(|running| running.iter().find(|(_, entry)| entry.overlaps(&slots)).map(|(id, _)| *id));
            if let Some(other) = other {
                let why = format!("the replica of shard {other} here has not handed the slots of shard {id} over yet");
                return Err(FsError::unavailable(why));
            }
            shard::erase(&self.kv, id).map_err(|e| unavailable(&e))?;
            self.host.join(id, voter).await.map_err(|e| unavailable(&e))?;
        }
        self.start_alone(id, slots).await.map(|shard| shard.group.raft_id()).map_err(|e| unavailable(&e))
    }

    /// Starts the replicas that a split has created in the state and that have no log yet.
    pub async fn start_split(&self) -> Result<(), ShardError> {
        let _alone = self.changing.lock().await;
        self.start_split_alone().await
    }

    async fn start_split_alone(&self) -> Result<(), ShardError> {
        self.finish_removals().await?;
        let recorded = self.host.recorded()?;
        let begun = read::shards(&self.kv.view()).map_err(MachineError::new)?;
        for id in begun.into_iter().filter(|id| !recorded.contains(id)) {
            // Make the state durable first. After a crash, the new log would not match an older
            // state.
            off_workers(|| self.kv.flush()).map_err(MachineError::new)?;
            let engine = pando_engine::Engine::open(self.kv.clone(), id)?;
            let mark = engine.applied().unwrap_or_default().to_vec();
            drop(engine);
            if self.host.seed(id, self.cluster.node, &mark).await? {
                self.start_alone(id, Slots::default()).await?;
            } else {
                // The split was made without this node.
                shard::erase(&self.kv, id)?;
            }
        }
        Ok(())
    }

    /// Completes interrupted removals of replicas. Call it before starting any replica.
    pub async fn finish_removals(&self) -> Result<(), ShardError> {
        for id in read::removed_shards(&self.kv.view()).map_err(MachineError::new)? {
            self.host.erase(id).await?;
            shard::erase(&self.kv, id)?;
        }
        Ok(())
    }

    /// Starts a replica, unless it runs already.
    pub async fn start(&self, id: ShardId) -> Result<Arc<Shard>, ShardError> {
        let _alone = self.changing.lock().await;
        self.start_alone(id, Slots::default()).await
    }

    /// Starts a replica, unless it runs already. The caller holds the `changing` lock.
    async fn start_alone(&self, id: ShardId, expected: Slots) -> Result<Arc<Shard>, ShardError> {
        if let Some(shard) = self.shard(id) {
            return Ok(shard);
        }
        let Running { shard, effects, proposing } =
            Shard::start(&self.host, id, self.cluster.clone(), self.nodes.clone(), self.kv.clone()).await?;
        let collector = Arc::new(Collector::new(shard.clone(), self.nodes.clone(), self.store.clone(), self.trim_rate));
        let tasks = Tasks(vec![
            tokio::spawn(sessions::expire(shard.clone(), self.session_ttl)).abort_handle(),
            tokio::spawn(collector.clone().run(effects)).abort_handle(),
            tokio::spawn(collector.clone().run_history()).abort_handle(),
            tokio::spawn(collector.clone().run_leaks()).abort_handle(),
        ]);
        let entry = Entry { shard: shard.clone(), collector, tasks, proposing, expected };
        self.running.write().unwrap_or_else(PoisonError::into_inner).insert(id, entry);
        info!(shard = %id, "this node has a replica");
        Ok(shard)
    }

    /// Stops a replica that is no member any more, and forgets its log; one that does not run is fine. `members_at` as in
    /// [`pando_types::request::StopReplica`].
    pub async fn stop(&self, id: ShardId, members_at: u64) -> Result<(), FsError> {
        let _alone = self.changing.lock().await;
        if self.shard(id).is_some_and(|shard| shard.is_member(members_at)) {
            return Err(FsError::unavailable("this node is a member by a later entry of the log"));
        }
        if self.take(id, FORMER_GRACE).await {
            self.host.stop(id).await.map_err(|e| unavailable(&e))?;
            shard::note_removed(&self.kv, id).map_err(|e| unavailable(&e))?;
            self.host.erase(id).await.map_err(|e| unavailable(&e))?;
            shard::erase(&self.kv, id).map_err(|e| unavailable(&e))?;
            info!(shard = %id, "this node has no replica any more");
        }
        Ok(())
    }

    /// Stops everything; nothing can be started afterwards.
    pub async fn shutdown(&self) -> Result<(), RaftError> {
        let _alone = self.changing.lock().await;
        // Collect only ids: a reference to a replica would keep its proposer task alive.
        let ids: Vec<ShardId> = self.read(|running| running.keys().copied().collect());
        for id in ids {
            self.take(id, PROPOSALS_GRACE).await;
        }
        self.host.shutdown().await
    }

    /// Stops a replica's tasks, but not its Raft group. Returns whether the replica was running.
    async fn take(&self, id: ShardId, grace: Duration) -> bool {
        let entry = self.running.write().unwrap_or_else(PoisonError::into_inner).remove(&id);
        let Some(Entry { shard, collector, tasks, proposing, .. }) = entry else { return false };
        drop((tasks, collector, shard));
        if tokio::time::timeout(grace, proposing).await.is_err() {
            warn!(shard = %id, "changes were still under way when the replica stopped");
        }
        true
    }

    fn read<T>(&self, look: impl FnOnce(&BTreeMap<ShardId, Entry>) -> T) -> T {
        look(&self.running.read().unwrap_or_else(PoisonError::into_inner))
    }
}
