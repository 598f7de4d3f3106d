//! Starts a replica from its disk.
//!
//! The steps: finish an interrupted image installation, reconcile the log with the machine, start
//! openraft (which applies committed entries), and enable elections.
//!
//! Invariants:
//! - a replica that may have granted a leader lease does not vote for the length of one lease;
//! - a group of one elects itself at once.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use futures::future::BoxFuture;
use openraft::{Config, SnapshotPolicy};
use pando_tasks::{Supervisor, WorkerKind, run_blocking};
use pando_types::{RaftId, ShardId};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::sleep::Sleep;
use super::{Group, GroupState, compact};
use crate::applier::{Applier, FlushPolicy, SharedMachine};
use crate::error::RaftError;
use crate::image::SpooledImage;
use crate::limits::{APPEND_ENTRIES_MAX, GROUP_QUEUE_MAX};
use crate::log::{Durable, GroupLog, LogDb};
use crate::machine::{Machine, MachineError};
use crate::options::RaftOptions;
use crate::suspension::Suspensions;
use crate::tasks::Alive;
use crate::transport::image_limits::{ImageRate, LogHolds};
use crate::transport::image_transfer::Receiver;
use crate::transport::{Consensus, Peers, Senders};

/// The inputs for starting a replica.
pub(crate) struct GroupParts {
    pub group: ShardId,
    pub id: RaftId,
    pub options: RaftOptions,
    pub log: Arc<LogDb>,
    pub images: PathBuf,
    pub image_rate: Arc<ImageRate>,
    pub machine: Box<dyn Machine>,
    pub peers: Arc<dyn Peers>,
    pub supervisor: Supervisor,
}

impl GroupParts {
    /// Starts the replica.
    pub fn start(self) -> BoxFuture<'static, Result<Group, RaftError>> {
        Box::pin(async move {
            let GroupParts { group, id, options, log, images, image_rate, machine, peers, supervisor } = self;
            let (alive, ended) = Alive::new();
            let durable = Durable::default();
            let policy = FlushPolicy { entries: options.flush_entries, bytes: options.flush_bytes };
            let machine_error = |source: MachineError| RaftError::Machine { group, source };
            let state = SharedMachine::open(machine, durable.clone(), policy).map_err(machine_error)?;
            let state = Arc::new(state);
            finish_installation(&images, group, &state).map_err(machine_error)?;

            let log_error = |e: std::io::Error| RaftError::Stopped { group, detail: e.to_string() };
            let mut group_log = GroupLog::open(log.clone(), group, durable, alive.clone()).map_err(log_error)?;
            let is_pristine = group_log.is_pristine().map_err(log_error)?;
            let has_promised = group_log.has_voted().map_err(log_error)?;
            reconcile(&mut group_log, is_pristine, &state, group)?;

            let config = Arc::new(config(&options, group)?);
            let holds = Arc::<LogHolds>::default();
            let closing = watch::Sender::new(false);
            let senders = Senders {
                peers,
                group,
                id,
                image_rate,
                holds: holds.clone(),
                closing: closing.subscribe(),
                _alive: alive.clone(),
            };
            let applier = Applier::new(state.clone(), alive.clone());
            let raft = Consensus::build(id.0, config, senders, group_log, applier).await;
            let raft = raft.map_err(|e| RaftError::Stopped { group, detail: e.to_string() })?;
            state.set_running();
            raft.run();

            let is_alone = is_alone(&raft, id).await;
            let silence = (has_promised && !is_alone).then(|| options.silence(id.node()));
            let inner = Arc::new(GroupState {
                group,
                id,
                suspensions: Suspensions::default(),
                metrics: raft.metrics(),
                raft,
                state: state.clone(),
                log,
                images: Receiver::new(&images, group, alive.clone()),
                holds,
                sleep: Sleep::new(Instant::now() + silence.unwrap_or_default()),
                transfer_term: AtomicU64::new(u64::MAX),
                proposals: Arc::default(),
                closing,
                ended: Mutex::new(ended),
                options,
            });
            let worker = supervisor.worker(WorkerKind::LogCompaction);
            let compaction =
                compact::run(worker, Arc::downgrade(&inner), state, inner.closing.subscribe(), alive.clone());
            supervisor.spawn(WorkerKind::LogCompaction.name(), compaction);
            let group = Group(inner);
            group.allow_elections(silence.is_some(), is_alone && !is_pristine, alive).await?;
            Ok(group)
        })
    }
}

impl Group {
    async fn allow_elections(&self, later: bool, at_once: bool, alive: Alive) -> Result<(), RaftError> {
        if !later {
            self.allow_campaigns();
            return if at_once { self.elect().await } else { Ok(()) };
        }
        let (inner, until) = (Arc::downgrade(&self.0), self.0.sleep.promised_until());
        let mut closing = self.0.closing.subscribe();
        pando_tasks::spawn_critical("election-timer", async move {
            tokio::select! {
                biased;
                _ = closing.wait_for(|closing| *closing) => {}
                () = tokio::time::sleep_until(until) => {
                    if let Some(inner) = inner.upgrade() {
                        Group(inner).allow_campaigns();
                    }
                }
            }
            drop(alive);
        });
        Ok(())
    }
}

/// Repeats the installation of an image, if a crash may have interrupted it.
fn finish_installation(images: &std::path::Path, group: ShardId, state: &SharedMachine) -> Result<(), MachineError> {
    let Some((mark, image)) = SpooledImage::pending(images, group).map_err(MachineError::new)? else { return Ok(()) };
    if state.applied_next() < mark.next_index() {
        tracing::info!(shard = %group, "installing the image that was received before the restart");
        run_blocking(|| state.install(mark, &image))?;
    }
    image.remove().map_err(MachineError::new)
}

/// Checks that log and machine belong together, and lets the log follow an installed image.
fn reconcile(log: &mut GroupLog, is_pristine: bool, state: &SharedMachine, group: ShardId) -> Result<(), RaftError> {
    let stopped = |detail: String| RaftError::Stopped { group, detail };
    let applied = state.applied();
    if let Some(purged) = log.purged().filter(|purged| purged.index >= state.applied_next()) {
        return Err(RaftError::Damaged(format!(
            "the state was lost or is an older copy (the log of shard {group} begins after entry {}, its state ends \
             before entry {})",
            purged.index,
            state.applied_next()
        )));
    }
    let Some(applied) = applied else { return Ok(()) };
    if is_pristine {
        return Err(RaftError::Damaged(format!("shard {group} has a state, but there is no log")));
    }
    log.reconcile(&applied).map_err(|e| stopped(e.to_string()))
}

async fn is_alone(raft: &Consensus, id: RaftId) -> bool {
    let voters = raft.with_raft_state(|state| state.membership_state.effective().voter_ids().collect::<Vec<_>>()).await;
    voters.is_ok_and(|voters| voters == [id.0])
}

fn config(options: &RaftOptions, group: ShardId) -> Result<Config, RaftError> {
    options.validate()?;
    let millis = |duration: std::time::Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: format!("shard-{group}"),
        heartbeat_interval: millis(options.heartbeat),
        election_timeout_min: millis(options.election_min),
        election_timeout_max: millis(options.election_max),
        max_payload_entries: APPEND_ENTRIES_MAX,
        max_append_entries: Some(APPEND_ENTRIES_MAX),
        // Flushing and purging are decided in compact.rs.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        api_channel_size: Some(GROUP_QUEUE_MAX),
        api_batch_capacity: Some(APPEND_ENTRIES_MAX),
        // Elections are enabled later, when the replica may vote.
        enable_elect: false,
        enable_pre_vote: Some(true),
        // A restarted leader serves nothing before it is elected again: its machine may be behind.
        enable_leader_restore: Some(false),
        backoff: Some("100ms 200ms ...1000ms".to_owned()),
        ..Config::default()
    };
    config.validate().map_err(|e| RaftError::Options(e.to_string()))
}
