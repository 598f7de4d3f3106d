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
use pando_raft::Host;
use pando_rpc::{Access, Pool, Role, Tls};
use pando_types::{FeatureLevel, NodeId};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use crate::backup_store;
use crate::cluster::level::NodeLevel;
use crate::placement::resign::resign;
use crate::service::Service;
use backup_keys::BackupKeys;
use config::Config;
use data_dir::{DataDir, Identity};
use error::ServerError;
use join::NodeMembership;
use reserve::Reserve;
use storage::Storage;
use store::StoreUse;

mod availability;
pub(crate) mod backup_keys;
pub mod config;
mod damage;
pub mod data_dir;
pub(crate) mod error;
mod format_file;
mod founder;
pub(crate) mod join;
mod last_map;
mod ownership;
pub mod recovery;
mod removal;
mod reserve;
pub mod restore;
mod restored;
pub(crate) mod running_node;
mod small_file;
mod storage;
mod store;
mod token_file;

/// A running server.
pub struct MetadataServer {
    rpc: pando_rpc::RpcServer,
    storage: Arc<Storage>,
    stop: CancellationToken,
    supervisor: AbortOnDropHandle<Result<(), ServerError>>,
    directory: DataDir,
    has_founded: bool,
}

impl MetadataServer {
    /// With [`Config::founder`], call this before [`MetadataServer::start`]. At a node's first
    /// start it waits, without a time limit, until the node can found or join. It changes nothing.
    pub fn await_cluster(config: Config) -> BoxFuture<'static, Result<Config, ServerError>> {
        Box::pin(async move {
            if config.founder.is_none() {
                return Ok(config);
            }
            let pool = pool_of(&config, read_tls(&config)?);
            founder::settle(config, &pool).await
        })
    }

    /// Starts a server; it answers when this returns. Needs a tokio runtime.
    pub fn start(config: Config) -> BoxFuture<'static, Result<MetadataServer, ServerError>> {
        Box::pin(async move {
            let data = config.data.clone();
            let started = MetadataServer::start_with_ttl(config, pando_rpc::time_scale::session_ttl()).await;
            started.map_err(|error| reserve::explain(error, data))
        })
    }

    async fn start_with_ttl(config: Config, session_ttl: Duration) -> Result<MetadataServer, ServerError> {
        config.validate()?;
        let mut directory = DataDir::open(&config.data, &config.object_store, config.s3_endpoint.as_deref())?;
        if directory.is_fresh() {
            config.validate_first()?;
            if config.founder.is_some() && config.join.is_empty() {
                directory.set_token(founder::token(&config)?);
            }
        }
        let reserve = Reserve::of(&config.data);
        reserve.release_if_needed();
        recovery::swap::finish(&directory)?;
        let tls = read_tls(&config)?;
        let pool = Arc::new(pool_of(&config, tls.clone()));
        let service = Arc::new(Service::default());
        let rpc =
            pando_rpc::RpcServer::bind_for(config.mounts_max, &config.listen, access(&config, tls), service.clone())
                .await?;
        let address = config.advertise.clone().unwrap_or_else(|| rpc.address().to_string());
        // A copy without a log is rebuilt from the other nodes, so the cluster does not go back.
        if !directory.is_fresh() && ownership::is_taking_over(&config.data) && Host::exists(&directory.log())? {
            restored::record(&config.data, directory.identity().level)?;
        }
        let (store_use, joined) = StoreUse::start(&config, &mut directory, &pool, &address).await?;
        let (Identity { node, cluster, .. }, level) = (directory.identity(), recorded_level(&directory));
        check_backup_store(&config, &cluster).await?;

        let founding = directory.is_founding();
        if founding {
            backup_keys::begin(&config.data).map_err(|error| data_dir::io_error("write to", &config.data, error))?;
        }
        let (labels, replicas, seeds) = (config.labels.clone(), config.replicas, config.join.clone());
        let membership = NodeMembership { address, labels, founding, replicas, seeds, joined, last_map: None };
        let (state, log, token) = (directory.state(), directory.log(), directory.token().clone());
        let storage = Arc::new(Storage {
            config,
            state,
            log,
            node,
            cluster,
            level,
            token,
            store_use,
            pool,
            session_ttl,
            service,
            reserve,
        });
        let mut running = storage.start(membership.clone(), None).await?;
        directory.founded()?;
        if let Some(notice) = removal::refusal(&running.node).await {
            running.shutdown().await?;
            return Err(ServerError::Removed(notice));
        }
        running.serve(&storage.service, membership.clone());
        info!(address = %rpc.address(), cluster = storage.cluster, %node, "metadata server started");
        let stop = CancellationToken::new();
        let supervisor = AbortOnDropHandle::new(pando_tasks::spawn_critical(
            "node",
            storage.clone().supervise(running, membership, stop.clone()),
        ));
        Ok(MetadataServer { rpc, storage, stop, supervisor, directory, has_founded: founding })
    }

    /// The address that the server listens on.
    pub fn address(&self) -> SocketAddr {
        self.rpc.address()
    }

    /// The id of its cluster.
    pub fn cluster(&self) -> &str {
        &self.storage.cluster
    }

    /// The file with the cluster's token, if this start has founded the cluster.
    pub fn new_token_file(&self) -> Option<PathBuf> {
        self.has_founded.then(|| self.directory.path().join(data_dir::TOKEN))
    }

    /// The id of its node.
    pub fn node(&self) -> NodeId {
        self.storage.node
    }

    /// Its service, for metrics and readiness.
    pub fn service(&self) -> Arc<Service> {
        self.storage.service.clone()
    }

    /// A connection without a socket, for clients in this process.
    pub fn local(&self) -> pando_rpc::Local {
        self.rpc.local()
    }

    /// Hands its shards to other nodes, stops accepting requests, ends the running ones, and makes
    /// the state durable. Each step has a deadline.
    pub fn shutdown(self) -> BoxFuture<'static, Result<(), ServerError>> {
        Box::pin(async move {
            if let Ok(node) = self.storage.service.node() {
                resign(&node).await;
            }
            let MetadataServer { rpc, stop, supervisor, directory, .. } = self;
            rpc.shutdown().await;
            stop.cancel();
            supervisor.await.map_err(|e| ServerError::Bug(e.to_string()))??;
            drop(directory);
            Ok(())
        })
    }
}

/// The node's feature level, which the file FORMAT records.
fn recorded_level(directory: &DataDir) -> Arc<NodeLevel> {
    let format = directory.format();
    let record = move |level| format.update(|identity| identity.level = level).map_err(|error| error.to_string());
    Arc::new(NodeLevel::new(directory.identity().level, FeatureLevel::NEWEST, Box::new(record)))
}

/// Tries a store for backups that the cluster does not use yet, so that a mistake does not end the
/// working backup. One that is in use may be down: that must not keep a server from starting.
async fn check_backup_store(config: &Config, cluster: &str) -> Result<(), ServerError> {
    let keys = BackupKeys::of(config);
    let Some(Some(address)) = &keys.changed().unwrap_or(keys.configured).store else { return Ok(()) };
    if last_map::read(&config.data).is_some_and(|map| map.backup.store.as_deref() == Some(address)) {
        return Ok(());
    }
    Ok(backup_store::prepare(address, cluster).await?)
}

fn read_tls(config: &Config) -> Result<Option<Tls>, ServerError> {
    let Some(files) = &config.tls else { return Ok(None) };
    let tls = Tls::read(files)?;
    match tls.role() {
        Role::Node => Ok(Some(tls)),
        _ => Err(ServerError::NotNode { cert: files.cert.clone() }),
    }
}

fn pool_of(config: &Config, tls: Option<Tls>) -> Pool {
    let pool = if config.allow_remote { Pool::new() } else { Pool::new().with_trusted_users_only() };
    pool.with_tls(tls)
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
