//! Starts and stops a node with all its background tasks.
//!
//! Not here: files, sockets and settings; `server.rs` supplies real ones, the simulation its own.
//! Invariant: dropping a node without [`RunningNode::shutdown`] acts as a crash, and makes nothing
//! more durable.

use std::sync::{Arc, RwLock};
use std::time::Duration;

use futures::future::BoxFuture;
use pando_engine::kv::any::AnyKv;
use pando_raft::Host;
use pando_segments::Store;
use pando_types::NodeId;
use pando_types::request::{MountInfo, Secret};
use pando_types::shard_map::{Labels, ShardMap};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;
use tracing::warn;

use crate::clock::Clock;
use crate::cluster::Cluster;
use crate::fragments;
use crate::intents;
use crate::peers::{Nodes, Transport};
use crate::placement::mover;
use crate::replicas::{self, Replicas};
use crate::room::Room;
use crate::server::ServerError;
use crate::service::Service;
use crate::tasks::Tasks;
use crate::{clock, compare, lease, schedules, snapshots};

pub(crate) mod membership;

/// How long a shutdown waits for cancelled tasks to end.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(5);
const CLOSE_POLL: Duration = Duration::from_millis(5);
const FAILURE_POLL: Duration = Duration::from_millis(500);

/// The identity, storage, network and clock that a node runs on.
pub struct Parts {
    /// The node's id.
    pub node: NodeId,
    /// The cluster's id and the location of its object store.
    pub mount: MountInfo,
    /// The secret that a new node needs to join.
    pub token: Secret,
    /// The state database.
    pub kv: Arc<AnyKv>,
    /// The Raft log and groups.
    pub host: Host,
    /// The object store.
    pub store: Store,
    /// The connection to the other nodes.
    pub transport: Arc<dyn Transport>,
    /// The clock with which changes are stamped.
    pub clock: Clock,
    /// How long a session may be silent before it is closed.
    pub session_ttl: Duration,
    /// The most history records that a shard frees per second in the background.
    pub trim_rate: u32,
    /// The free space on the disk of the log and the state, if they are on a disk.
    pub room: Option<Room>,
}

/// How a node founds, joins or rejoins its cluster.
#[derive(Debug, Clone, Default)]
pub struct Place {
    /// The address at which other nodes reach this one.
    pub address: String,
    /// The node's fault domains.
    pub labels: Labels,
    /// Whether the node founds a new cluster if it has no replica.
    pub founding: bool,
    /// Replicas per shard, if the node founds a cluster.
    pub replicas: u8,
    /// The addresses from which a node without replicas fetches the map.
    pub seeds: Vec<String>,
    /// The map received on joining, if the node has just joined.
    pub joined: Option<ShardMap>,
    /// The last map that the node knew before this start.
    pub last_map: Option<ShardMap>,
}

/// A started node and its background tasks.
pub struct Node {
    pub(crate) replicas: Arc<Replicas>,
    tasks: Tasks,
}

impl Node {
    /// Starts the node's replicas. Requests are answered only after [`RunningNode::serve`].
    pub fn start(parts: Parts, place: Place) -> BoxFuture<'static, Result<Node, ServerError>> {
        Box::pin(async move {
            let Parts { node, mount, token, kv, host, store, transport, clock, session_ttl, trim_rate, room } = parts;
            let cluster = Arc::new(Cluster::new(node, mount, token, clock));
            if let Some(map) = place.joined.clone() {
                cluster.adopt(map);
            }
            let nodes = Arc::new(Nodes::new(cluster.clone(), transport));
            let (running, changing, loads) = (RwLock::default(), Mutex::default(), watch::Sender::default());
            let replicas = Arc::new(Replicas {
                cluster,
                nodes,
                host,
                kv,
                store,
                loads,
                short_of_room: watch::Sender::default(),
                session_ttl,
                trim_rate,
                room,
                running,
                changing,
            });
            if let Err(error) = membership::take_place(&replicas, &place).await {
                if let Err(error) = replicas.shutdown().await {
                    warn!(%error, "a node that could not start did not stop cleanly");
                }
                close(replicas).await;
                return Err(error);
            }
            Ok(Node { replicas, tasks: Tasks(Vec::new()) })
        })
    }

    /// Starts the node's background tasks, and lets `service` answer requests with it.
    pub fn serve(&mut self, service: &Service, place: Place) {
        let replicas = &self.replicas;
        service.serve(replicas);
        self.tasks = Tasks(vec![
            tokio::spawn(mover::run(replicas.clone())).abort_handle(),
            tokio::spawn(replicas::follow_splits(replicas.clone())).abort_handle(),
            tokio::spawn(intents::run(replicas.clone())).abort_handle(),
            tokio::spawn(clock::survey::run(replicas.clone())).abort_handle(),
            tokio::spawn(compare::run(replicas.clone(), compare::INTERVAL)).abort_handle(),
            tokio::spawn(lease::in_doubt::run(replicas.clone())).abort_handle(),
            tokio::spawn(fragments::run(replicas.clone())).abort_handle(),
            tokio::spawn(snapshots::run(replicas.clone())).abort_handle(),
            tokio::spawn(schedules::run(replicas.clone())).abort_handle(),
            tokio::spawn(mover::ask_for_map(replicas.clone(), place.seeds.clone())).abort_handle(),
            tokio::spawn(membership::announce(replicas.clone(), place)).abort_handle(),
        ]);
    }

    /// Waits for a disk failure and returns its cause. The databases must then be reopened.
    pub(crate) async fn failed(&self) -> String {
        loop {
            let Replicas { host, kv, .. } = &*self.replicas;
            if let Some(failure) = host.failure().or_else(|| kv.failure()) {
                return failure.to_owned();
            }
            tokio::time::sleep(FAILURE_POLL).await;
        }
    }

    /// Stops the node, makes its state durable, and closes its databases.
    pub fn shutdown(self) -> BoxFuture<'static, Result<(), ServerError>> {
        Box::pin(async move {
            let Node { replicas, tasks } = self;
            drop(tasks);
            let stopped = replicas.shutdown().await;
            close(replicas).await;
            Ok(stopped?)
        })
    }
}

/// Closes the databases once the cancelled tasks have released them.
async fn close(mut replicas: Arc<Replicas>) {
    let deadline = Instant::now() + CLOSE_TIME_MAX;
    while let Err(shared) = Arc::try_unwrap(replicas) {
        if Instant::now() >= deadline {
            warn!("a part of the server did not end; its databases stay open until it does");
            return;
        }
        replicas = shared;
        tokio::time::sleep(CLOSE_POLL).await;
    }
}
