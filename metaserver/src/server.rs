//! A metadata server process: settings, data directory, and the order of start and shutdown.
//!
//! The start order is: data directory and lock, listener (which answers that it is starting),
//! membership, object store, node (`server/storage.rs`). No metadata is written before the store
//! has answered. Invariant: after [`MetadataServer::shutdown`], the directory can be opened again.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use pando_engine::KvError;
use pando_raft::RaftError;
use pando_rpc::{Access, Pool, Role, RpcError, Tls, TlsError};
use pando_segments::SegmentError;
use pando_types::limits::SESSION_TTL_MS;
use pando_types::{FsError, NodeId};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use crate::config::{Config, ConfigError};
use crate::data_dir::{DataDir, DataDirError};
use crate::node::{Place, membership};
use crate::service::Service;
use crate::shard::ShardError;
use ground::Ground;
use reserve::Reserve;

mod availability;
mod damage;
mod ground;
mod last_map;
mod removal;
mod reserve;
mod store;

/// A server could not be started or stopped.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The settings are invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The object store cannot be used.
    #[error(transparent)]
    Store(#[from] SegmentError),
    /// The state database cannot be opened.
    #[error("the state database in {dir} cannot be opened: {source}")]
    State {
        /// Its directory.
        dir: PathBuf,
        /// The cause.
        source: KvError,
    },
    /// The Raft log failed.
    #[error(transparent)]
    Raft(#[from] RaftError),
    /// A replica cannot be started.
    #[error(transparent)]
    Shard(#[from] ShardError),
    /// Log or state is damaged, and the other nodes are too few to rebuild it, or not known.
    #[error(
        "{cause}, and no majority of other nodes is known that can rebuild it; name them in `join`, or else stop \
         the others, create the file {data}/ACCEPT_LOSS, and start this node together with an undamaged one"
    )]
    NoMajority {
        /// A description of the damage.
        cause: String,
        /// The data directory.
        data: PathBuf,
    },
    /// Log or state of the only node is damaged.
    #[error(
        "{cause}, and there is no other replica; restore {data} from a backup, or give up the changes that cannot \
         be read: create the file {data}/ACCEPT_LOSS and start again"
    )]
    Damaged {
        /// A description of the damage.
        cause: String,
        /// The data directory.
        data: PathBuf,
    },
    /// The damage is too large to start even with ACCEPT_LOSS.
    #[error("{cause}, and too little is left to go on from; restore {data} from a backup")]
    Lost {
        /// A description of the damage.
        cause: String,
        /// The data directory.
        data: PathBuf,
    },
    /// The disk is too full for a start, even with the reserve.
    #[error("the disk of {data} is full and no reserve is left; free {mebibytes} MiB there, then start again")]
    DiskFull {
        /// The data directory.
        data: PathBuf,
        /// The space that a start may need.
        mebibytes: u64,
    },
    /// The cluster refused this node, or could not be reached.
    #[error("cannot join the cluster: {0}")]
    Join(String),
    /// This node was removed from its cluster.
    #[error("{0}")]
    Removed(String),
    /// The map could not be read or written.
    #[error("this node cannot take its place in the cluster: {0}")]
    Member(String),
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The certificate is not a node certificate.
    #[error("{cert} does not make this a node; a server needs a certificate that `pando cert node` made")]
    NotNode {
        /// The certificate file.
        cert: PathBuf,
    },
    /// The server cannot listen.
    #[error(transparent)]
    Rpc(#[from] RpcError),
    /// An internal error.
    #[error("a part of the server failed: {0}; please report this")]
    Bug(String),
}

impl From<FsError> for ServerError {
    fn from(error: FsError) -> ServerError {
        ServerError::Member(error.detail)
    }
}

impl From<ServerError> for FsError {
    fn from(error: ServerError) -> FsError {
        FsError::unavailable(error.to_string())
    }
}

/// A running server.
pub struct Server {
    rpc: pando_rpc::Server,
    ground: Arc<Ground>,
    stop: CancellationToken,
    keeping: AbortOnDropHandle<Result<(), ServerError>>,
    directory: DataDir,
}

impl Server {
    /// Starts a server; it answers when this returns. Needs a tokio runtime.
    pub fn start(config: Config) -> BoxFuture<'static, Result<Server, ServerError>> {
        Box::pin(async move {
            let data = config.data.clone();
            let started = Server::start_with_ttl(config, Duration::from_millis(SESSION_TTL_MS)).await;
            started.map_err(|error| reserve::explain(error, data))
        })
    }

    async fn start_with_ttl(config: Config, session_ttl: Duration) -> Result<Server, ServerError> {
        config.validate()?;
        let mut directory = DataDir::open(&config.data, &config.object_store, config.s3_endpoint.as_deref())?;
        if directory.is_fresh() {
            config.validate_first()?;
        }
        let reserve = Reserve::of(&config.data);
        reserve.release_if_needed();
        let tls = read_tls(&config)?;
        let pool = if config.allow_remote { Pool::new() } else { Pool::new().with_trusted_users_only() };
        let pool = Arc::new(pool.with_tls(tls.clone()));
        let service = Arc::new(Service::default());
        let rpc = pando_rpc::Server::bind(&config.listen, access(&config, tls), service.clone()).await?;
        let address = config.advertise.clone().unwrap_or_else(|| rpc.address().to_string());
        let ((store, mount), joined) = match directory.is_fresh() && !config.join.is_empty() {
            true => {
                // Open the store first: a node that cannot reach it must not join.
                let opened = store::open(membership::mount_info(&pool, &config).await?, false).await?;
                (opened, Some(membership::join(&pool, &config, &mut directory, &address).await?))
            }
            false => {
                let recorded = store::recorded(&config.data, directory.identity())?;
                (store::open(recorded, directory.is_founding()).await?, None)
            }
        };
        let node = directory.identity().node;
        directory.keep()?;
        store::record(&config.data, &mount)?;

        let founding = directory.is_founding();
        let (labels, replicas, seeds) = (config.labels.clone(), config.replicas, config.join.clone());
        let place = Place { address, labels, founding, replicas, seeds, joined, last_map: None };
        let (state, log, token) = (directory.state(), directory.log(), directory.token().clone());
        let ground =
            Arc::new(Ground { config, state, log, node, mount, token, store, pool, session_ttl, service, reserve });
        let mut running = ground.start(place.clone(), None).await?;
        directory.founded()?;
        if let Some(notice) = removal::refusal(&running.replicas).await {
            running.shutdown().await?;
            return Err(ServerError::Removed(notice));
        }
        running.serve(&ground.service, place.clone());
        info!(address = %rpc.address(), cluster = ground.mount.cluster, %node, "metadata server started");
        let stop = CancellationToken::new();
        let keeping = AbortOnDropHandle::new(tokio::spawn(ground.clone().keep(running, place, stop.clone())));
        Ok(Server { rpc, ground, stop, keeping, directory })
    }

    /// The address that the server listens on.
    pub fn address(&self) -> SocketAddr {
        self.rpc.address()
    }

    /// The id of its cluster.
    pub fn cluster(&self) -> &str {
        &self.ground.mount.cluster
    }

    /// The id of its node.
    pub fn node(&self) -> NodeId {
        self.ground.node
    }

    /// Its service, for metrics and readiness.
    pub fn service(&self) -> Arc<Service> {
        self.ground.service.clone()
    }

    /// A connection without a socket, for clients in this process.
    pub fn local(&self) -> pando_rpc::Local {
        self.rpc.local()
    }

    /// Stops accepting requests, ends the running ones, and makes the state durable. Each step has
    /// a deadline.
    pub fn shutdown(self) -> BoxFuture<'static, Result<(), ServerError>> {
        Box::pin(async move {
            let Server { rpc, stop, keeping, directory, .. } = self;
            rpc.shutdown().await;
            stop.cancel();
            keeping.await.map_err(|e| ServerError::Bug(e.to_string()))??;
            drop(directory);
            Ok(())
        })
    }
}

fn read_tls(config: &Config) -> Result<Option<Tls>, ServerError> {
    let Some(files) = &config.tls else { return Ok(None) };
    let tls = Tls::read(files)?;
    match tls.role() {
        Role::Node => Ok(Some(tls)),
        _ => Err(ServerError::NotNode { cert: files.cert.clone() }),
    }
}

fn access(config: &Config, tls: Option<Tls>) -> Access {
    match tls {
        Some(tls) => Access::Tls(tls),
        None if config.allow_remote => Access::Anybody,
        None => Access::Loopback,
    }
}

#[cfg(test)]
#[path = "server/server_test.rs"]
mod tests;
