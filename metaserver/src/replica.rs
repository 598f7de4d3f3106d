//! One shard's replica on this node: its Raft group and its engine. It knows no client.
//!
//! The group orders log entries (`replica/propose.rs`), the state machine applies them
//! (`replica/machine.rs`), and reads see the result (`replica/read.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use pando_engine::keys::removed;
use pando_engine::keys::slots::Slots;
use pando_engine::kv::Batch;
use pando_engine::kv::any::AnyKv;
use pando_engine::{Applied, Effect, Engine, EngineError, Kv, Locks, read};
use pando_raft::{Flusher, Group, Host, ImageSource, Machine, MachineError, Peers, ProposeError, RaftError};
use pando_types::intent::IntentId;
use pando_types::limits::EFFECTS_QUEUED_MAX;
use pando_types::{LogEntry, NodeId, Reply, ShardId, Snapshots, Timestamp, codec};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tracing::{error, warn};

use crate::clock::Clock;
use crate::cluster::Cluster;
use crate::compare::ComparisonLock;
use crate::crowds::Crowds;
use crate::lease::Leases;
use crate::load::Load;
use crate::locks;
use crate::open_files::OpenFiles;
use crate::propose::{self, Proposer, ShardLog};
use crate::recall::Recalls;
use crate::sessions;
use crate::tasks::off_workers;
use digest::DigestSlot;

mod digest;
mod image;

/// How long a start waits for a leader. A single replica leads at once; several need an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// The first pause after a failed read of the state. It doubles with each retry.
const READ_PAUSE_MIN: Duration = Duration::from_millis(50);
/// The last pause before the replica halts.
const READ_PAUSE_MAX: Duration = Duration::from_millis(12_800);

/// A replica could not be started.
#[derive(Debug, thiserror::Error)]
pub enum ShardError {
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

/// A started shard.
pub struct Shard {
    /// Which.
    pub(crate) id: ShardId,
    pub(crate) group: Group,
    pub(crate) kv: Arc<AnyKv>,
    pub(crate) proposer: Proposer,
    pub(crate) sessions: sessions::Table,
    pub(crate) recalls: Recalls,
    pub(crate) leases: Leases,
    pub(crate) open_files: OpenFiles,
    pub(crate) locks: locks::Locks,
    /// Which directories are too much for one shard.
    pub(crate) crowds: Crowds,
    territory: watch::Receiver<Arc<Territory>>,
    /// Counts the attempts at cross-shard changes that this replica has coordinated.
    attempts: AtomicU64,
    /// What its clients ask of it.
    pub(crate) load: Load,
    pub(crate) digests: Arc<DigestSlot>,
    pub(crate) comparing: ComparisonLock,
    log: ShardLog,
    pub(crate) clock: Clock,
}

/// What a started shard leaves running.
pub struct Running {
    /// The shard.
    pub shard: Arc<Shard>,
    /// What the engine wants the leader to do.
    pub effects: mpsc::Receiver<Effect>,
    /// Serves the proposer; ends when the shard is dropped.
    pub proposing: JoinHandle<()>,
}

impl Shard {
    /// Opens the shard's state and starts its Raft replica. An existing replica resumes; a new one
    /// waits for a leader, or for [`Replica::found`].
    pub async fn start(
        host: &Host,
        id: ShardId,
        cluster: Arc<Cluster>,
        peers: Arc<dyn Peers>,
        kv: Arc<AnyKv>,
    ) -> Result<Running, ShardError> {
        let (effects_to, effects) = mpsc::channel(EFFECTS_QUEUED_MAX);
        let node = cluster.node;
        let (territory, known) = watch::channel(Arc::default());
        let clock = cluster.clock.clone();
        let (engine, digests, time) = (Engine::open(kv.clone(), id)?, Arc::default(), Arc::default());
        let replica = Replica { engine, territory, effects: effects_to, cluster, digests, time };
        let (digests, time) = (replica.digests.clone(), replica.time.clone());
        replica.publish();
        clock.reached(replica.engine.generation());
        replica.adopt_map()?;
        let group = host.start(id, node, replica, peers).await?;
        let log = ShardLog { group: group.clone(), time };
        let (proposer, proposing) = Proposer::start(log.clone(), clock.clone());
        let shard = Arc::new(Shard {
            id,
            group,
            kv,
            proposer,
            sessions: sessions::Table::default(),
            recalls: Recalls::default(),
            leases: Leases::default(),
            open_files: OpenFiles::default(),
            locks: locks::Locks::default(),
            crowds: Crowds::default(),
            territory: known,
            attempts: AtomicU64::new(0),
            load: Load::default(),
            digests,
            comparing: ComparisonLock::default(),
            log,
            clock,
        });
        Ok(Running { shard, effects, proposing })
    }

    /// Makes this replica the first voter of its group, and creates the root directory. Idempotent.
    pub async fn found(&self, node: NodeId, address: &str) -> Result<(), ShardError> {
        self.group.initialize(BTreeMap::from([(node, address.to_string())])).await?;
        self.wait_leader().await?;
        let first = propose::propose_empty(&self.log, &self.clock).await;
        first.map_err(|source| ShardError::FirstEntry { shard: self.id, source })
    }

    /// Whether a membership entry at index `members_at` or later includes this replica.
    pub fn is_member(&self, members_at: u64) -> bool {
        self.group.member_ids().contains_key(&self.group.raft_id()) && self.group.members_at() >= Some(members_at)
    }

    /// The shard's slots, intent locks and snapshots after the last applied entry.
    pub fn territory(&self) -> Arc<Territory> {
        self.territory.borrow().clone()
    }

    /// Waits at most `timeout` until the summary differs from `before`.
    pub async fn territory_changed(&self, before: &Arc<Territory>, patience: Duration) {
        self.wait_for(|territory| !Arc::ptr_eq(territory, before), patience).await;
    }

    /// Waits until `wanted` accepts the summary. Returns false on timeout.
    pub async fn wait_for(&self, wanted: impl FnMut(&Arc<Territory>) -> bool, patience: Duration) -> bool {
        let mut territory = self.territory.clone();
        tokio::time::timeout(patience, territory.wait_for(wanted)).await.is_ok_and(|found| found.is_ok())
    }

    /// Returns a unique id for an attempt at a cross-shard change.
    pub fn new_intent(&self, node: NodeId) -> IntentId {
        IntentId::new(self.id, self.group.term(), node, self.attempts.fetch_add(1, Ordering::Relaxed))
    }

    /// The time of the last change that this replica has applied.
    pub fn time(&self) -> Timestamp {
        propose::Log::time(&self.log)
    }

    /// Whether this replica is the only one.
    pub fn is_alone(&self) -> bool {
        self.group.member_ids().into_keys().eq([self.group.raft_id()])
    }

    /// Waits until the shard has a leader.
    pub async fn wait_leader(&self) -> Result<(), ShardError> {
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

/// The part of a shard's state that readers need in memory: slots, intent locks and snapshots.
#[derive(Debug, Default)]
pub(crate) struct Territory {
    pub slots: Slots,
    pub locks: Arc<Locks>,
    pub snapshots: Arc<Snapshots>,
}

/// The shard's state machine, driven by its group.
struct Replica {
    engine: Engine<AnyKv>,
    territory: watch::Sender<Arc<Territory>>,
    effects: mpsc::Sender<Effect>,
    cluster: Arc<Cluster>,
    digests: Arc<DigestSlot>,
    /// See [`ShardLog::time`].
    time: Arc<AtomicI64>,
}

impl Replica {
    /// Passes the shard map in the state, if there is one, to the node.
    fn adopt_map(&self) -> Result<(), MachineError> {
        if let Some(map) = read::shard_map(&self.engine.kv().view()).map_err(MachineError::new)? {
            self.cluster.adopt(map);
        }
        Ok(())
    }

    /// Applies entries, and retries after read errors so that a brief disk fault does not halt the
    /// replica.
    fn apply_patiently(&mut self, mark: &[u8], entries: &[LogEntry]) -> Result<Applied, EngineError> {
        let mut pause = READ_PAUSE_MIN;
        loop {
            match self.engine.apply(mark, entries) {
                Err(EngineError::Kv(error)) if !self.engine.has_halted() && pause <= READ_PAUSE_MAX => {
                    warn!(shard = %self.engine.shard(), %error, "the state cannot be read; it is tried again");
                    off_workers(|| std::thread::sleep(pause));
                    pause *= 2;
                }
                done => return done,
            }
        }
    }

    /// Publishes slots, locks and snapshots to readers. Call after the batch is written, so that a
    /// reader that finds no lock sees the new state.
    fn publish(&self) {
        self.time.store(self.engine.time().0, Ordering::Relaxed);
        let (slots, locks, snapshots) = (self.engine.slots(), self.engine.locks(), self.engine.snapshots());
        self.territory.send_if_modified(|known| {
            let changed =
                known.slots != *slots || !Arc::ptr_eq(&known.locks, locks) || !Arc::ptr_eq(&known.snapshots, snapshots);
            if changed {
                let (slots, locks, snapshots) = (slots.clone(), locks.clone(), snapshots.clone());
                *known = Arc::new(Territory { slots, locks, snapshots });
            }
            changed
        });
    }
}

impl Machine for Replica {
    fn applied(&self) -> Option<Vec<u8>> {
        self.engine.applied().map(<[u8]>::to_vec)
    }

    fn apply(&mut self, mark: &[u8], payloads: &[Bytes]) -> Result<Vec<Bytes>, MachineError> {
        let entries = payloads.iter().map(|p| codec::decode(p)).collect::<Result<Vec<LogEntry>, _>>();
        let applied = entries
            .map_err(MachineError::new)
            .and_then(|entries| {
                // Advance first, so that an answer that shows the change also carries its
                // generation.
                entries.iter().for_each(|entry| self.cluster.clock.reached(entry.generation));
                self.apply_patiently(mark, &entries).map_err(MachineError::new)
            })
            .inspect_err(|error| error!(shard = %self.engine.shard(), %error, "this shard's replica halts"))?;
        self.cluster.clock.reached(self.engine.generation());
        self.publish();
        if applied.effects.contains(&Effect::ShardMapChanged) {
            self.adopt_map()?;
        }
        if applied.effects.iter().any(|effect| matches!(effect, Effect::Split(_))) {
            self.cluster.split.notify_one();
        }
        for effect in applied.effects {
            if self.effects.try_send(effect).is_err() {
                break;
            }
        }
        let mut answers: Vec<Bytes> =
            applied.replies.iter().map(|replies: &Vec<Reply>| codec::encode(replies).into()).collect();
        if payloads.last().is_some_and(|last| digest::is_entry(last))
            && let (Some(index), Some(answer)) = (pando_raft::index_of_mark(mark), answers.last_mut())
        {
            self.digests.take_view(self.engine.kv().clone(), self.engine.shard(), index);
            *answer = codec::encode(&index).into();
        }
        Ok(answers)
    }

    fn ends_batch(&self) -> fn(&[u8]) -> bool {
        digest::is_entry
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        self.engine.kv().flush().map_err(MachineError::new)
    }

    fn flusher(&mut self) -> Option<Flusher> {
        let kv = self.engine.kv().clone();
        Some(Box::new(move || kv.flush().map_err(MachineError::new)))
    }

    fn write_image(&mut self) -> Result<Box<dyn ImageSource>, MachineError> {
        image::write(self.engine.kv().clone(), self.engine.shard())
    }

    fn read_image(
        &mut self,
        mark: &[u8],
        chunks: &mut dyn Iterator<Item = Result<Bytes, MachineError>>,
    ) -> Result<(), MachineError> {
        image::read(self.engine.kv(), self.engine.shard(), chunks)?;
        self.engine = Engine::open(self.engine.kv().clone(), self.engine.shard()).map_err(MachineError::new)?;
        // The mark comes last: a crash before it leaves a state without one, and the image is read again.
        self.engine.apply(mark, &[]).map_err(MachineError::new)?;
        self.cluster.clock.reached(self.engine.generation());
        self.publish();
        self.adopt_map()
    }
}
