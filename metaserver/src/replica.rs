//! One shard's replica on this node: its Raft group and its engine. It knows no client.
//!
//! The group orders log entries (`replica/propose.rs`), the state machine applies them
//! (`replica/machine.rs`), and reads see the result (`replica/read.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pando_engine::keys::removed;
use pando_engine::keys::slots::Slots;
use pando_engine::kv::Batch;
use pando_engine::kv::any::AnyKv;
use pando_engine::{Effect, Engine, EngineError, IntentLocks, Kv};
use pando_raft::{Group, Host, MachineError, Peers, ProposeError, RaftError};
use pando_types::intent::IntentId;
use pando_types::limits::EFFECTS_QUEUED_MAX;
use pando_types::{Command, FeatureLevel, FsError, MapEpoch, NodeId, Projects, Reply, ShardId, Snapshots, Timestamp};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::cluster::Cluster;
use crate::cluster::clock::Clock;
use crate::scheduler::{Scheduler, Turn, Work};
use digest::{ComparisonLock, DigestSlot};
use last_change::LastChange;
use machine::StateMachine;
use propose::{Proposer, ShardLog};

mod digest;
pub(crate) mod image;
mod last_change;
mod machine;
pub(crate) mod propose;
mod read;
mod silence;

/// How long a start waits for a leader. A single replica leads at once; several need an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// A replica could not be started.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// The state cannot be read.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The shard map in the state cannot be read.
    #[error(transparent)]
    Machine(#[from] MachineError),
    /// The group did not start.
    #[error(transparent)]
    Raft(#[from] RaftError),
    /// The first log entry was not committed.
    #[error("the first log entry of shard {shard} failed: {source}")]
    FirstEntry {
        /// The shard.
        shard: ShardId,
        /// The cause.
        source: ProposeError,
    },
}

/// A running replica of one shard.
pub(crate) struct Replica {
    pub shard: ShardId,
    pub group: Group,
    pub kv: Arc<AnyKv>,
    pub proposer: Proposer,
    pub scheduler: Arc<Scheduler>,
    pub clock: Clock,
    pub digests: Arc<DigestSlot>,
    pub comparing: ComparisonLock,
    pub silence: Arc<silence::LoggedSilence>,
    summary: watch::Receiver<Arc<ShardSummary>>,
    /// Counts the attempts at cross-shard changes that this replica has coordinated.
    attempts: AtomicU64,
    log: ShardLog,
    last_change: Arc<parking_lot::Mutex<LastChange>>,
}

/// The result of [`Replica::start`].
pub(crate) struct StartedReplica {
    pub replica: Replica,
    /// The effects of applied entries, which only a leader performs.
    pub effects: mpsc::Receiver<Effect>,
    /// The proposer's task. It ends after the replica is dropped.
    pub proposing: JoinHandle<()>,
}

impl Replica {
    /// Opens the shard's state and starts its Raft replica. An existing replica resumes; a new one
    /// waits for a leader, or for [`Replica::found`].
    pub async fn start(
        host: &Host,
        shard: ShardId,
        cluster: Arc<Cluster>,
        peers: Arc<dyn Peers>,
        kv: Arc<AnyKv>,
    ) -> Result<StartedReplica, ReplicaError> {
        let (effects_to, effects) = mpsc::channel(EFFECTS_QUEUED_MAX);
        let node = cluster.node;
        let (summary_to, summary) = watch::channel(Arc::default());
        let (clock, level) = (cluster.clock.clone(), cluster.level.clone());
        let (engine, digests, time) = (Engine::open(kv.clone(), shard)?, Arc::default(), Arc::default());
        let scheduler = Arc::new(Scheduler::new(cluster.schedulers_need_ticks.clone()));
        let machine = StateMachine {
            engine,
            summary: summary_to,
            effects: effects_to,
            cluster,
            digests,
            time,
            scheduler,
            last_change: Arc::default(),
            silence: Arc::default(),
            precomputed: None,
        };
        let silence = machine.silence.clone();
        let last_change = machine.last_change.clone();
        machine.note_change();
        let (digests, time, scheduler) = (machine.digests.clone(), machine.time.clone(), machine.scheduler.clone());
        level.raise(machine.engine.level()).map_err(MachineError::new)?;
        machine.publish();
        clock.advance_to(machine.engine.generation());
        machine.adopt_map()?;
        let group = host.start(shard, node, machine, peers).await?;
        let log = ShardLog { group: group.clone(), time };
        let (proposer, proposing) = Proposer::start(log.clone(), clock.clone(), level);
        let (comparing, attempts) = (ComparisonLock::default(), AtomicU64::new(0));
        let replica = Replica {
            shard,
            group,
            kv,
            proposer,
            scheduler,
            clock,
            digests,
            comparing,
            silence,
            summary,
            attempts,
            log,
            last_change,
        };
        Ok(StartedReplica { replica, effects, proposing })
    }

    /// Makes this replica the first voter of its group, and creates the root directory. Idempotent.
    pub async fn found(&self, node: NodeId, address: &str, level: FeatureLevel) -> Result<(), ReplicaError> {
        self.group.initialize(BTreeMap::from([(node, address.to_string())])).await?;
        self.wait_leader().await?;
        let first = propose::propose_empty(&self.log, &self.clock, level).await;
        first.map_err(|source| ReplicaError::FirstEntry { shard: self.shard, source })
    }

    /// Commits an entry of this level, which the node must have reached.
    pub async fn enter_level(&self, level: FeatureLevel) -> Result<(), ProposeError> {
        self.clock.wait_checked().await;
        propose::propose_empty(&self.log, &self.clock, level).await
    }

    /// Whether a membership entry at index `members_at` or later includes this replica.
    pub fn is_member(&self, members_at: u64) -> bool {
        self.group.member_ids().contains_key(&self.group.raft_id()) && self.group.members_at() >= Some(members_at)
    }

    /// The shard's slots, intent locks and snapshots after the last applied entry.
    pub fn summary(&self) -> Arc<ShardSummary> {
        self.summary.borrow().clone()
    }

    /// The table of projects, unless it is empty.
    pub fn projects_if_any(&self) -> Option<Arc<Projects>> {
        Some(&self.summary.borrow().projects).filter(|table| !table.is_empty()).cloned()
    }

    /// Waits until the clients leave room for a step of background work. Hold the turn during it.
    pub async fn background_turn(&self, work: Work<'_>) -> Option<Turn<'_>> {
        self.scheduler.background_turn(&self.projects_if_any()?, work).await
    }

    /// Proposes a command of the leader that nobody waits for, in its turn.
    pub async fn propose_in_background(&self, command: Command) -> Result<Reply, FsError> {
        let _turn = self.background_turn(Work::Change(&command)).await;
        self.proposer.propose_own(command).await
    }

    /// Waits at most `timeout` until the summary differs from `before`.
    pub async fn summary_changed(&self, before: &Arc<ShardSummary>, timeout: Duration) {
        self.wait_for(|summary| !Arc::ptr_eq(summary, before), timeout).await;
    }

    /// Waits until `wanted` accepts the summary. Returns false on timeout.
    pub async fn wait_for(&self, wanted: impl FnMut(&Arc<ShardSummary>) -> bool, timeout: Duration) -> bool {
        let mut summary = self.summary.clone();
        tokio::time::timeout(timeout, summary.wait_for(wanted)).await.is_ok_and(|found| found.is_ok())
    }

    /// Returns a unique id for an attempt at a cross-shard change.
    pub fn new_intent(&self, node: NodeId) -> IntentId {
        IntentId::new(self.shard, self.group.term(), node, self.attempts.fetch_add(1, Ordering::Relaxed))
    }

    /// The time of the last change that this replica has applied.
    pub fn time(&self) -> Timestamp {
        propose::Log::time(&self.log)
    }

    /// About how much of the disk the records of the shard's slots take.
    pub fn state_bytes(&self) -> u64 {
        let summary = self.summary();
        let runs = summary.slots.runs().iter();
        runs.map(|(first, last)| self.kv.approximate_bytes(&first.0.to_be_bytes(), &(last.0 + 1).to_be_bytes())).sum()
    }

    /// Fails unless the shard has so many slots.
    pub fn require_slot_count(&self, count: Option<u32>) -> Result<(), FsError> {
        let slots = pando_engine::read::slots(&self.kv.view(), self.shard).map_err(|error| self.read_error(error))?;
        if count.is_some_and(|count| count != slots.count()) {
            return Err(FsError::unavailable(format!("shard {} is being split", self.shard)));
        }
        Ok(())
    }

    pub fn last_change(&self) -> LastChange {
        *self.last_change.lock()
    }

    /// Whether this replica is the only one.
    pub fn is_alone(&self) -> bool {
        self.group.member_ids().into_keys().eq([self.group.raft_id()])
    }

    /// Waits until the shard has a leader.
    pub async fn wait_leader(&self) -> Result<(), ReplicaError> {
        self.group.wait_leader(LEADER_TIMEOUT).await?;
        Ok(())
    }
}

/// Durably removes a shard's state and its removal marker.
pub(crate) fn erase(kv: &Arc<AnyKv>, id: ShardId) -> Result<(), MachineError> {
    image::erase(kv, id)?;
    let mut batch = Batch::default();
    batch.delete(removed::key(id));
    kv.write(batch).and_then(|()| kv.flush()).map_err(MachineError::new)
}

/// Durably marks a replica for removal, so that an interrupted removal can resume.
pub(crate) fn note_removed(kv: &Arc<AnyKv>, id: ShardId) -> Result<(), MachineError> {
    let mut batch = Batch::default();
    batch.put(removed::key(id), removed::encode());
    kv.write(batch).and_then(|()| kv.flush()).map_err(MachineError::new)
}

/// The part of a shard's state that readers need in memory.
#[derive(Debug, Default, Clone)]
pub(crate) struct ShardSummary {
    /// Counts the images that have begun to replace the state. During one there are no slots.
    pub images: u64,
    pub slots: Slots,
    /// The map under which the shard was frozen for a merge.
    pub frozen: Option<MapEpoch>,
    pub locks: Arc<IntentLocks>,
    pub snapshots: Arc<Snapshots>,
    pub projects: Arc<Projects>,
}
