//! A node of a cluster, wherever its log, its state and its messages go: its replicas, what works beside them, and what
//! answers requests.
//!
//! Not here: files, sockets and settings (`server.rs` makes a node of those, a simulation of others). Invariant: a node that is
//! dropped without [`Node::shutdown`] is a crash: nothing more is made durable.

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

/// Tasks that are told to end have this long.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(5);
const CLOSE_POLL: Duration = Duration::from_millis(5);
const FAILURE_POLL: Duration = Duration::from_millis(500);

/// What a node stands on.
pub struct Parts {
    /// Who it is.
    pub node: NodeId,
    /// Of which cluster, and where files are.
    pub mount: MountInfo,
    /// What lets new nodes in.
    pub token: Secret,
    /// The state of its shards.
    pub kv: Arc<AnyKv>,
    /// Its log.
    pub host: Host,
    /// Where files are.
    pub store: Store,
    /// The way to the other nodes.
    pub transport: Arc<dyn Transport>,
    /// What changes are stamped with.
    pub clock: Clock,
    /// Silence after which a session is ended.
    pub session_ttl: Duration,
    /// See [`crate::Config::trim_rate`].
    pub trim_rate: u32,
    /// On the disk that the log and the state are on, if they are on one.
    pub room: Option<Room>,
}

/// A node's place in its cluster.
#[derive(Debug, Clone, Default)]
pub struct Place {
    /// Where the others reach it.
    pub address: String,
    /// Where it stands.
    pub labels: Labels,
    /// It makes a new cluster if it has nothing.
    pub founding: bool,
    /// The replicas of a shard in a cluster that it makes.
    pub replicas: u8,
    /// Members to ask for the map, for a node that has no replica.
    pub seeds: Vec<String>,
    /// The map that it was let in with.
    pub joined: Option<ShardMap>,
    /// The last map that it knew before this start.
    pub last_map: Option<ShardMap>,
}

/// See the module.
pub struct Node {
    pub(crate) replicas: Arc<Replicas>,
    tasks: Tasks,
}

impl Node {
    /// Starts the replicas that the node has, and what works beside them. It answers from [`Node::serve`] on.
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

    /// From now on it works, and `service` answers for it.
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

    /// Returns when its disk has refused a change, with the reason: its databases take no more until they are opened anew.
    pub(crate) async fn failed(&self) -> String {
        loop {
            let Replicas { host, kv, .. } = &*self.replicas;
            if let Some(failure) = host.failure().or_else(|| kv.failure()) {
                return failure.to_owned();
            }
            tokio::time::sleep(FAILURE_POLL).await;
        }
    }

    /// Stops: the state is made durable, what it stands on is let go of.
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

/// Drops the databases, once the tasks that were told to end have let go of them.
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
