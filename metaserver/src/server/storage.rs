//! Opens the databases, starts the node, and restarts it after a disk failure such as a full disk.
//!
//! A failed database accepts no writes until it is reopened. Clients retry meanwhile, and may see
//! no error.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pando_engine::kv::any::AnyKv;
use pando_engine::kv::rocks::{MEMTABLE_BYTES_MAX, RocksKv, RocksSizes};
use pando_raft::{Host, RaftError, RaftOptions};
use pando_rpc::Pool;
use pando_segments::Disk;
use pando_tasks::{WorkerKind, run_blocking};
use pando_types::NodeId;
use pando_types::request::Secret;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use super::backup_keys::BackupKeys;
use super::config::Config;
use super::error::ServerError;
use super::join::NodeMembership;
use super::reserve::Reserve;
use super::running_node::{NodeParts, RunningNode};
use super::store::StoreUse;
use super::{availability, damage, last_map, removal, restored, token_file};
use crate::cluster::clock::Clock;
use crate::cluster::level::NodeLevel;
use crate::node::disk_space::DiskSpace;
use crate::service::Service;

/// The pause before each attempt to restart a node whose disk has failed.
const RESTART_INTERVAL: Duration = Duration::from_secs(2);
/// A node that has peers keeps its reserve until its disk has failed for this long: the others
/// serve meanwhile, and a program that is still filling the disk would take the reserve too.
const RESERVE_DELAY: Duration = Duration::from_secs(15);
/// A node that has run this long counts as recovered from its last disk failure.
const RECOVERED_AFTER: Duration = Duration::from_secs(60);
/// The number of memtables that fit in the disk space that is kept free. Flushes and compactions of
/// small levels need most of that space at once.
const MEMTABLES_RESERVED: u64 = 16;
/// Smaller memtables would produce too many tiny files.
const MEMTABLE_BYTES_MIN: u64 = 1 << 20;

/// Everything that is needed to start the node, kept across its restarts.
pub(super) struct Storage {
    pub(super) config: Config,
    pub(super) state: PathBuf,
    pub(super) log: PathBuf,
    pub(super) node: NodeId,
    pub(super) cluster: String,
    pub(super) level: Arc<NodeLevel>,
    pub(super) token: Secret,
    pub(super) store_use: StoreUse,
    pub(super) pool: Arc<Pool>,
    pub(super) session_ttl: Duration,
    pub(super) service: Arc<Service>,
    pub(super) reserve: Reserve,
}

impl Storage {
    pub(super) fn open_state(&self) -> Result<Arc<AnyKv>, ServerError> {
        damage::check_state_files(&self.state)?;
        let sizes = RocksSizes {
            cache_bytes: self.config.cache_bytes,
            memtable_bytes: self.memtable_bytes(),
            background_jobs: pando_tasks::MachineLimits::of_process().database_jobs(),
        };
        let kv = run_blocking(|| RocksKv::open_with(&self.state, sizes));
        let kv = kv.map_err(|source| ServerError::State { dir: self.state.clone(), source })?;
        Ok(Arc::new(AnyKv::Rocks(kv.blocking_through(|work| run_blocking(work)))))
    }

    pub(super) fn open_log(&self, accept_loss: bool) -> Result<Host, RaftError> {
        let mut options =
            RaftOptions { accept_loss, confirm_reads: self.config.confirm_reads, ..RaftOptions::default() };
        options.write_buffer_bytes = options.write_buffer_bytes.min(self.memtable_bytes());
        run_blocking(|| Host::open(&self.log, options))
    }

    fn memtable_bytes(&self) -> usize {
        Disk::of(&self.config.data).map_or(MEMTABLE_BYTES_MAX, |disk| {
            (disk.reserved / MEMTABLES_RESERVED).clamp(MEMTABLE_BYTES_MIN, MEMTABLE_BYTES_MAX as u64) as usize
        })
    }

    /// Starts the node on its databases; damage is an error (see `damage.rs`).
    pub(super) async fn start_without_repair(&self, membership: NodeMembership) -> Result<RunningNode, ServerError> {
        let restored = restored::load(&self.config.data, self.level.present())?;
        let (kv, host) = (self.open_state()?, self.open_log(false)?);
        let parts = NodeParts {
            node: self.node,
            level: self.level.clone(),
            token: self.token.clone(),
            kv,
            host,
            store: self.store_use.store.clone(),
            transport: self.pool.clone(),
            clock: Clock::system(),
            session_ttl: self.session_ttl,
            trim_rate: self.config.trim_rate,
            mounts_max: self.config.mounts_max,
            disk_space: Some(DiskSpace::of(self.config.data.clone())),
            backup_interval: crate::backup::INTERVAL,
            backup_keys: BackupKeys::of(&self.config),
        };
        let running = RunningNode::start(parts, membership).await?;
        running.node.cluster.set_restored(restored);
        running.node.cluster.has_other_token_file.store(self.has_other_token_file(), Ordering::Relaxed);
        last_map::save(&self.config.data, &running.node.cluster).ok();
        self.reserve.refill();
        Ok(running)
    }

    /// Only a node's first start needs the file, so it may be missing.
    fn has_other_token_file(&self) -> bool {
        let configured = self.config.token_file.as_deref().and_then(|file| token_file::read(file).ok().flatten());
        let differs = configured.is_some_and(|token| !token.is(&self.token));
        if differs {
            warn!("token_file holds another token than the cluster's, and cannot open the backup");
        }
        differs
    }

    /// Runs the server's own background tasks until the disk fails. Returns the cause.
    async fn until_failed(&self, running: &RunningNode) -> String {
        let (data, folders) = (self.config.data.clone(), [self.log.clone(), self.state.clone()]);
        let workers = running.node.supervisor().group();
        workers.start(WorkerKind::Incarnation, |worker| restored::settle(worker, data.clone(), running.node.clone()));
        workers.start(WorkerKind::MapFile, |worker| last_map::keep_current(worker, data, running.node.cluster.clone()));
        workers.start(WorkerKind::Availability, |worker| {
            availability::watch(worker, running.node.clone(), self.service.leaderless.clone())
        });
        workers.start(WorkerKind::RemovalCheck, |worker| removal::watch(worker, running.node.clone()));
        workers
            .start(WorkerKind::DamagedFiles, |worker| damage::discard_set_aside(worker, folders, running.node.clone()));
        let refilling = workers.supervisor().worker(WorkerKind::DiskReserve);
        tokio::select! {
            failure = running.failed() => failure,
            never = self.reserve.keep_filled(refilling) => match never {},
        }
    }

    /// Runs the node until `stop` is cancelled, and restarts it after every disk failure.
    pub(super) async fn supervise(
        self: Arc<Self>,
        mut running: RunningNode,
        membership: NodeMembership,
        stop: CancellationToken,
    ) -> Result<(), ServerError> {
        let membership = NodeMembership { founding: false, joined: None, ..membership };
        let mut failing_since = None;
        loop {
            let started = Instant::now();
            let failure = tokio::select! {
                () = stop.cancelled() => {
                    running.shutdown().await?;
                    self.store_use.release().await;
                    return Ok(());
                }
                why = self.store_use.until_taken(&running.node) => {
                    error!("this node stops serving: {why}");
                    self.service.refuse(why);
                    return running.shutdown().await;
                }
                failure = self.until_failed(&running) => failure,
            };
            error!(
                failure,
                "the disk of the metadata has failed; the server resumes as soon as it can be written again"
            );
            self.service.refuse(format!("the disk of the metadata server has failed: {failure}"));
            let since = failing_since.filter(|_| started.elapsed() < RECOVERED_AFTER).unwrap_or_else(Instant::now);
            failing_since = Some(since);
            let is_alone = running.node.cluster.map().is_ok_and(|map| map.nodes.len() == 1);
            let mut failure = Some(failure);
            let mut stopped = running.shutdown().await;
            running = loop {
                tokio::select! {
                    () = stop.cancelled() => return stopped,
                    () = tokio::time::sleep(RESTART_INTERVAL) => {}
                }
                if is_alone || since.elapsed() >= RESERVE_DELAY {
                    self.reserve.release_if_needed();
                }
                match self.start(membership.clone(), failure.take()).await {
                    Ok(running) => break running,
                    Err(error) => {
                        warn!(%error, "the disk of the metadata still fails");
                        stopped = Err(error);
                    }
                }
            };
            running.serve(&self.service, membership.clone());
            info!("the disk of the metadata can be written again");
        }
    }
}
