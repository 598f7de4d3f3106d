//! This node: its replicas, and its connections to the other nodes.
//!
//! Not here: which replicas it should have (`placement/`), its background tasks
//! (`server/running_node.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pando_engine::kv::any::AnyKv;
use pando_raft::Host;
use pando_tasks::{Supervisor, Worker};
use pando_types::backup::BackupFigures;
use pando_types::request::ListReplicas;
use pando_types::status::Replica as ReplicaStatus;
use pando_types::{FeatureLevel, NodeId, ShardId};
use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::leader::Leader;
use crate::replica::Replica;
use disk_space::DiskSpace;
use peers::PeerClient;
use replicas::RunningReplicas;

pub(crate) mod attached;
pub(crate) mod backup_memory;
pub(crate) mod cache_groups;
pub(crate) mod client_workers;
pub(crate) mod clock_survey;
mod damage_work;
pub(crate) mod disk_space;
mod forwarded;
pub(crate) mod health;
pub(crate) mod long_reads;
pub(crate) mod mount_summaries;
pub(crate) mod peers;
pub(crate) mod poll_groups;
pub(crate) mod project_memory;
pub(crate) mod qos_memory;
pub(crate) mod reach;
pub(crate) mod replicas;
pub(crate) mod routing;

/// A node that does not answer within this time counts as down.
const PING_TIMEOUT: Duration = Duration::from_millis(800);

/// Each shard's leader and requests per second, where known.
pub(crate) type Loads = BTreeMap<ShardId, (NodeId, u32)>;

/// The node of this process.
pub(crate) struct LocalNode {
    pub cluster: Arc<Cluster>,
    pub peers: Arc<PeerClient>,
    pub host: Host,
    pub kv: Arc<AnyKv>,
    pub running: RunningReplicas,
    pub projects: project_memory::ProjectMemory,
    pub attached: attached::AttachedDirectories,
    pub damage: damage_work::DamageWork,
    pub health: watch::Sender<Arc<health::ClusterHealth>>,
    /// The nodes whose disks are nearly full.
    pub nodes_low_on_space: watch::Sender<BTreeSet<NodeId>>,
    /// `None` if the log and the state are not on a disk.
    pub disk_space: Option<DiskSpace>,
    /// The configured rate of history collection, for the status.
    pub trim_rate: u32,
    /// The most sessions of clients in a shard that this node leads.
    pub mounts_max: usize,
    pub long_reads: long_reads::LongReads,
    pub poll_groups: poll_groups::PollGroups,
    /// Bounds the samples of activity that are taken at the same time.
    pub activity_samples: tokio::sync::Semaphore,
    pub qos: qos_memory::QosMemory,
    pub backup: backup_memory::BackupMemory,
    pub cache_groups: parking_lot::Mutex<Option<cache_groups::MemberLists>>,
    pub mount_summaries: parking_lot::Mutex<mount_summaries::MountSummaries>,
    pub client_workers: parking_lot::Mutex<client_workers::ClientWorkers>,
}

impl LocalNode {
    pub fn id(&self) -> NodeId {
        self.cluster.node
    }

    pub fn supervisor(&self) -> &Supervisor {
        self.host.supervisor()
    }

    pub fn health(&self) -> Arc<health::ClusterHealth> {
        self.health.borrow().clone()
    }

    /// Whether a shard has had no majority for some seconds.
    pub fn is_down(&self, shard: ShardId) -> bool {
        self.health.borrow().down.contains(&shard)
    }

    /// Lets idle groups sleep, once all nodes can. Runs until it is dropped.
    pub async fn run_heartbeats(self: Arc<Self>, worker: Worker) {
        let mut surveys = self.health.subscribe();
        while self.cluster.level.present() < FeatureLevel::ELASTICITY && surveys.changed().await.is_ok() {}
        self.host.run_heartbeats(worker, &*self.peers).await;
    }

    pub fn is_low_on_space(&self) -> bool {
        self.disk_space.as_ref().is_some_and(DiskSpace::is_low)
    }

    /// The space of the disk with the log and the state.
    pub(crate) fn disk(&self) -> Option<pando_segments::Disk> {
        self.disk_space.as_ref()?.measure()
    }

    /// This node's replica of a shard, whether it leads or not.
    pub fn replica(&self, shard: ShardId) -> Option<Arc<Replica>> {
        self.running.find(shard, |leader| leader.replica.clone())
    }

    pub fn replicas(&self) -> Vec<Arc<Replica>> {
        self.running.all().iter().map(|leader| leader.replica.clone()).collect()
    }

    /// The leaders of the shards that this node leads.
    pub fn leaders(&self) -> Vec<Arc<Leader>> {
        self.running.all().into_iter().filter(|leader| leader.is_active()).collect()
    }

    /// The backup, as the shards that this node leads know it.
    pub fn backup_figures(&self) -> BackupFigures {
        let held_bytes = self.leaders().iter().map(|leader| leader.held.count.lock().bytes).sum();
        let points = self.leader(ShardId(0)).ok().and_then(|_| self.backup.state.lock().figures);
        BackupFigures { held_bytes, points }
    }

    /// Updates each replica's load average. Call it about once per second.
    pub fn sample_loads(&self) {
        for leader in self.running.all() {
            if leader.is_active() {
                leader.load.observe_size(leader.replica.summary().slots.count(), || leader.replica.state_bytes());
            }
            leader.load.observe(leader.is_active());
        }
    }

    /// The status of each replica on this node.
    pub fn replica_statuses(&self) -> Vec<ReplicaStatus> {
        let short_of_room = self.is_low_on_space();
        let status = |leader: &Arc<Leader>| {
            let group = &leader.replica.group;
            ReplicaStatus {
                shard: leader.replica.shard,
                leader: group.leader(),
                term: group.term(),
                applied: group.applied_index(),
                voters: group.voters(),
                working: group.is_working(),
                load: leader.load.per_second(),
                short_of_room,
            }
        };
        self.running.all().iter().map(status).collect()
    }

    /// The status of each replica on any node. Returns `None` if that node does not answer.
    pub async fn replica_statuses_of(&self, node: NodeId) -> Option<Vec<ReplicaStatus>> {
        if node == self.id() {
            return Some(self.replica_statuses());
        }
        tokio::time::timeout(PING_TIMEOUT, self.peers.ask(node, ListReplicas)).await.ok()?.ok()
    }
}
