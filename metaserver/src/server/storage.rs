//! Opens the databases, starts the node, and restarts it after a disk failure such as a full disk.
//!
//! A failed database accepts no writes until it is reopened. Clients retry meanwhile, and may see
//! no error.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pando_engine::kv::any::AnyKv;
use pando_engine::kv::rocks::{MEMTABLE_BYTES_MAX, RocksKv};
use pando_raft::{Host, Options, RaftError};
use pando_rpc::Pool;
use pando_segments::{Disk, Store};
use pando_types::NodeId;
use pando_types::request::{MountInfo, Secret};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use super::reserve::Reserve;
use super::{ServerError, availability, damage, last_map, removal};
use crate::clock::Clock;
use crate::config::Config;
use crate::node::{Node, Parts, Place};
use crate::room::Room;
use crate::service::Service;
use crate::tasks::{Tasks, off_workers};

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
pub(super) struct Ground {
    pub(super) config: Config,
    pub(super) state: PathBuf,
    pub(super) log: PathBuf,
    pub(super) node: NodeId,
    pub(super) mount: MountInfo,
    pub(super) token: Secret,
    pub(super) store: Store,
    pub(super) pool: Arc<Pool>,
    pub(super) session_ttl: Duration,
    pub(super) service: Arc<Service>,
    pub(super) reserve: Reserve,
}

impl Ground {
    pub(super) fn open_state(&self) -> Result<Arc<AnyKv>, ServerError> {
        damage::check_state_files(&self.state)?;
        let kv =
            off_workers(|| RocksKv::open_on_small_disk(&self.state, self.config.cache_bytes, self.memtable_bytes()));
        let kv = kv.map_err(|source| ServerError::State { dir: self.state.clone(), source })?;
        Ok(Arc::new(AnyKv::Rocks(kv.blocking_through(|work| off_workers(work)))))
    }

    pub(super) fn open_log(&self, accept_loss: bool) -> Result<Host, RaftError> {
        let mut options = Options { accept_loss, confirm_reads: self.config.confirm_reads, ..Options::default() };
        options.write_buffer_bytes = options.write_buffer_bytes.min(self.memtable_bytes());
        off_workers(|| Host::open(&self.log, options))
    }

    fn memtable_bytes(&self) -> usize {
        Disk::of(&self.config.data).map_or(MEMTABLE_BYTES_MAX, |disk| {
            (disk.reserved / MEMTABLES_RESERVED).clamp(MEMTABLE_BYTES_MIN, MEMTABLE_BYTES_MAX as u64) as usize
        })
    }

    /// Starts the node on its databases; damage is an error (see `damage.rs`).
    pub(super) async fn start_as_it_is(&self, place: Place) -> Result<Node, ServerError> {
        let (kv, host) = (self.open_state()?, self.open_log(false)?);
        let parts = Parts {
            node: self.node,
            mount: self.mount.clone(),
            token: self.token.clone(),
            kv,
            host,
            store: self.store.clone(),
            transport: self.pool.clone(),
            clock: Clock::system(),
            session_ttl: self.session_ttl,
            trim_rate: self.config.trim_rate,
            room: Some(Room::of(self.config.data.clone())),
        };
        let node = Node::start(parts, place).await?;
        last_map::save(&self.config.data, &node.replicas.cluster);
        self.reserve.refill();
        Ok(node)
    }

    /// Runs the server's own background tasks until the disk fails. Returns the cause.
    async fn until_failed(&self, node: &Node) -> String {
        let (data, folders) = (self.config.data.clone(), [self.log.clone(), self.state.clone()]);
        let _tasks = Tasks(vec![
            tokio::spawn(last_map::keep_current(data, node.replicas.cluster.clone())).abort_handle(),
            tokio::spawn(availability::watch(node.replicas.clone(), self.service.leaderless.clone())).abort_handle(),
            tokio::spawn(removal::watch(node.replicas.clone())).abort_handle(),
            tokio::spawn(damage::discard_set_aside(folders, node.replicas.clone())).abort_handle(),
        ]);
        tokio::select! {
            failure = node.failed() => failure,
            never = self.reserve.keep_filled() => match never {},
        }
    }

    /// Runs the node until `stop` is cancelled, and restarts it after every disk failure.
    pub(super) async fn keep(
        self: Arc<Self>,
        mut node: Node,
        place: Place,
        stop: CancellationToken,
    ) -> Result<(), ServerError> {
        let place = Place { founding: false, joined: None, ..place };
        let mut failing_since = None;
        loop {
            let started = Instant::now();
            let failure = tokio::select! {
                () = stop.cancelled() => return node.shutdown().await,
                failure = self.until_failed(&node) => failure,
            };
            error!(
                failure,
                "the disk of the metadata has failed; the server goes on as soon as it can be written again"
            );
            self.service.refuse(format!("the disk of the metadata server has failed: {failure}"));
            let since = failing_since.filter(|_| started.elapsed() < RECOVERED_AFTER).unwrap_or_else(Instant::now);
            failing_since = Some(since);
            let is_alone = node.replicas.cluster.map().is_ok_and(|map| map.nodes.len() == 1);
            let mut failure = Some(failure);
            let mut stopped = node.shutdown().await;
            node = loop {
                tokio::select! {
                    () = stop.cancelled() => return stopped,
                    () = tokio::time::sleep(RESTART_INTERVAL) => {}
                }
                if is_alone || since.elapsed() >= RESERVE_DELAY {
                    self.reserve.release_if_needed();
                }
                match self.start(place.clone(), failure.take()).await {
                    Ok(node) => break node,
                    Err(error) => {
                        warn!(%error, "the disk of the metadata still fails");
                        stopped = Err(error);
                    }
                }
            };
            node.serve(&self.service, place.clone());
            info!("the disk of the metadata can be written again");
        }
    }
}
