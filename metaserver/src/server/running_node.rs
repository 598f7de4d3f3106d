//! Starts and stops a node with all its background tasks.
//!
//! Not here: files, sockets and settings; `server.rs` supplies real ones, the simulation its own.
//! Invariant: dropping a node without [`RunningNode::shutdown`] acts as a crash, and makes nothing
//! more durable.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use pando_engine::kv::any::AnyKv;
use pando_raft::Host;
use pando_tasks::{Worker, WorkerGroup, WorkerKind};
use pando_types::NodeId;
use pando_types::request::Secret;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

use super::backup_keys::BackupKeys;
use super::error::ServerError;
use super::join::{self, NodeMembership};
use crate::cluster::Cluster;
use crate::cluster::clock::Clock;
use crate::cluster::level::NodeLevel;
use crate::cluster::store::NodeStore;
use crate::collect::Collectors;
use crate::cross_shard::{fragments, outcome, schedules, snapshots};
use crate::node::backup_memory::BackupMemory;
use crate::node::disk_space::DiskSpace;
use crate::node::peers::{PeerClient, Transport};
use crate::node::replicas::{self, RunningReplicas, SpawnTasks};
use crate::node::{LocalNode, clock_survey};
use crate::placement::{coordinator, map, mover};
use crate::projects::{lifecycle, retag};
use crate::service::Service;
use crate::status::compare;
use crate::tenants;

/// How long a shutdown waits for cancelled tasks to end.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(5);
const CLOSE_POLL: Duration = Duration::from_millis(5);
const FAILURE_POLL: Duration = Duration::from_millis(500);

/// The identity, storage, network and clock that a node runs on.
pub struct NodeParts {
    /// The node's id.
    pub node: NodeId,
    /// The cluster's feature level.
    pub level: Arc<NodeLevel>,
    /// The secret that a new node needs to join.
    pub token: Secret,
    /// The state database.
    pub kv: Arc<AnyKv>,
    /// The Raft log and groups.
    pub host: Host,
    /// The object store, with the cluster's id.
    pub store: Arc<NodeStore>,
    /// The connection to the other nodes.
    pub transport: Arc<dyn Transport>,
    /// The clock with which changes are stamped.
    pub clock: Clock,
    /// How long a session may be silent before it is closed.
    pub session_ttl: Duration,
    /// The most history records that a shard frees per second in the background.
    pub trim_rate: u32,
    /// The most sessions of clients in a shard.
    pub mounts_max: usize,
    /// The free space on the disk of the log and the state, if they are on a disk.
    pub disk_space: Option<DiskSpace>,
    /// The time between two restore points.
    pub backup_interval: Duration,
    /// The settings of the backup that this node gives to its cluster.
    pub backup_keys: BackupKeys,
}

/// A started node and its background tasks.
pub struct RunningNode {
    pub(super) node: Arc<LocalNode>,
    collectors: Arc<Collectors>,
    backup_keys: BackupKeys,
    workers: WorkerGroup,
}

impl RunningNode {
    /// Starts the node's replicas. Requests are answered only after [`RunningNode::serve`].
    pub fn start(parts: NodeParts, membership: NodeMembership) -> BoxFuture<'static, Result<RunningNode, ServerError>> {
        RunningNode::start_with(parts, membership, true)
    }

    fn start_with(
        parts: NodeParts,
        membership: NodeMembership,
        collects: bool,
    ) -> BoxFuture<'static, Result<RunningNode, ServerError>> {
        Box::pin(async move {
            let NodeParts {
                node,
                level,
                token,
                kv,
                host,
                store,
                transport,
                clock,
                session_ttl,
                trim_rate,
                mounts_max,
                disk_space,
                backup_interval,
                backup_keys,
            } = parts;
            let cluster = Arc::new(Cluster::new(node, level, store.clone(), token, clock));
            if let Some(map) = membership.joined.clone() {
                cluster.adopt(map);
            }
            let peers = Arc::new(PeerClient::new(cluster.clone(), transport));
            let collectors = Arc::new(Collectors::new(peers.clone(), store, trim_rate));
            let running = RunningReplicas::new(replica_tasks(collects.then(|| collectors.clone()), session_ttl));
            let (health, nodes_low_on_space) = (watch::Sender::default(), watch::Sender::default());
            let node = Arc::new(LocalNode {
                cluster,
                peers,
                host,
                kv,
                running,
                projects: Default::default(),
                attached: Default::default(),
                damage: Default::default(),
                health,
                nodes_low_on_space,
                disk_space,
                trim_rate,
                mounts_max,
                long_reads: Default::default(),
                poll_groups: Default::default(),
                activity_samples: tokio::sync::Semaphore::new(pando_types::limits::ACTIVITY_SAMPLES_MAX),
                qos: Default::default(),
                backup: BackupMemory::new(backup_interval),
                cache_groups: Default::default(),
                mount_summaries: Default::default(),
                client_workers: Default::default(),
            });
            if let Err(error) = join::start_replicas(&node, &membership).await {
                if let Err(error) = node.shutdown().await {
                    warn!(%error, "a node that could not start did not stop cleanly");
                }
                close(node).await;
                return Err(error);
            }
            let workers = node.supervisor().group();
            Ok(RunningNode { node, collectors, backup_keys, workers })
        })
    }

    /// Starts the node's background tasks, and lets `service` answer requests with it.
    pub fn serve(&mut self, service: &Service, membership: NodeMembership) {
        let RunningNode { node, collectors, backup_keys, workers } = self;
        service.serve(node, collectors.clone());
        workers.start(WorkerKind::Watchdog, |worker| crate::status::workers::watch(worker, node.clone()));
        workers.start(WorkerKind::Heartbeats, |worker| node.clone().run_heartbeats(worker));
        workers.start(WorkerKind::NodeSurvey, |worker| mover::run(worker, node.clone()));
        workers.start(WorkerKind::Placement, |worker| coordinator::run(worker, node.clone()));
        workers.start(WorkerKind::NodeFitness, |worker| crate::placement::fitness::run(worker, node.clone()));
        workers.start(WorkerKind::MapAnnouncement, |worker| map::announce(worker, node.clone()));
        workers.start(WorkerKind::ShardMerges, |worker| replicas::retired::run(worker, node.clone()));
        workers.start(WorkerKind::SlotLinks, |worker| crate::projects::old_slots::run(worker, node.clone()));
        workers.start(WorkerKind::ShardSplits, |worker| replicas::follow_splits(worker, node.clone()));
        workers.start(WorkerKind::AwaySessions, |worker| crate::cross_shard::away_sessions::run(worker, node.clone()));
        workers.start(WorkerKind::CrossShardRecovery, |worker| outcome::run(worker, node.clone()));
        workers.start(WorkerKind::ClockSurvey, |worker| clock_survey::run(worker, node.clone()));
        workers.start(WorkerKind::ReplicaComparison, |worker| compare::run(worker, node.clone(), compare::INTERVAL));
        workers.start(WorkerKind::OperationLimits, |worker| crate::qos::operations::run(worker, node.clone()));
        workers.start(WorkerKind::BandwidthLimits, |worker| crate::qos::bandwidth::run(worker, node.clone()));
        workers.start(WorkerKind::Fragments, |worker| fragments::run(worker, node.clone()));
        workers.start(WorkerKind::SnapshotList, |worker| snapshots::run(worker, node.clone()));
        workers.start(WorkerKind::SnapshotCatchUp, |worker| snapshots::run_home(worker, node.clone()));
        workers.start(WorkerKind::SnapshotSchedules, |worker| schedules::run(worker, node.clone()));
        workers.start(WorkerKind::Projects, |worker| lifecycle::run(worker, node.clone()));
        workers.start(WorkerKind::ProjectRetag, |worker| retag::run(worker, node.clone()));
        workers.start(WorkerKind::TreePurge, |worker| crate::cross_shard::purge::run(worker, node.clone()));
        workers.start(WorkerKind::TenantTable, |worker| tenants::follow_table(worker, node.clone()));
        workers.start(WorkerKind::RestorePoints, |worker| run_backup(worker, node.clone(), backup_keys.clone()));
        workers.start(WorkerKind::DamageMarks, |worker| crate::damage::sweep::run(worker, node.clone()));
        workers.start(WorkerKind::StagingAudit, |worker| crate::damage::audit::run(worker, node.clone()));
        workers.start(WorkerKind::Scrub, |worker| crate::scrub::run(worker, node.clone()));
        workers.start(WorkerKind::MapFetch, |worker| map::keep_current(worker, node.clone(), membership.seeds.clone()));
        workers.start(WorkerKind::AddressAnnouncement, |worker| join::announce(worker, node.clone(), membership));
    }

    /// Starts a node that answers through `service`, but neither collects nor changes anything by
    /// itself.
    pub(super) async fn start_for_readers(
        parts: NodeParts,
        membership: NodeMembership,
        service: &Service,
    ) -> Result<RunningNode, ServerError> {
        let running = RunningNode::start_with(parts, membership, false).await?;
        service.serve(&running.node, running.collectors.clone());
        // Reads in a directory with a limit on operations wait for this worker.
        let node = running.node.clone();
        running.workers.start(WorkerKind::OperationLimits, |worker| crate::qos::operations::run(worker, node));
        Ok(running)
    }

    /// Waits for a disk failure and returns its cause. The databases must then be reopened.
    pub(crate) async fn failed(&self) -> String {
        loop {
            let LocalNode { host, kv, .. } = &*self.node;
            if let Some(failure) = host.failure().or_else(|| kv.failure()) {
                return failure.to_owned();
            }
            tokio::time::sleep(FAILURE_POLL).await;
        }
    }

    /// Stops the node, makes its state durable, and closes its databases.
    pub fn shutdown(self) -> BoxFuture<'static, Result<(), ServerError>> {
        Box::pin(async move {
            let RunningNode { node, workers, .. } = self;
            drop(workers);
            let stopped = node.shutdown().await;
            close(node).await;
            Ok(stopped?)
        })
    }
}

async fn run_backup(worker: Worker, node: Arc<LocalNode>, keys: BackupKeys) {
    keys.announce(&node).await;
    crate::backup::run(worker, node).await;
}

/// The background tasks of each replica.
fn replica_tasks(collectors: Option<Arc<Collectors>>, session_ttl: Duration) -> SpawnTasks {
    Box::new(move |leader, effects, workers| {
        leader.spawn_tasks(session_ttl, workers);
        if let Some(collectors) = &collectors {
            collectors.spawn(leader.clone(), effects, workers);
        }
    })
}

/// Closes the databases once the cancelled tasks have released them.
async fn close(mut node: Arc<LocalNode>) {
    let deadline = Instant::now() + CLOSE_TIME_MAX;
    while let Err(shared) = Arc::try_unwrap(node) {
        if Instant::now() >= deadline {
            warn!("a task of the server did not end; its databases stay open until it does");
            return;
        }
        node = shared;
        tokio::time::sleep(CLOSE_POLL).await;
    }
}
