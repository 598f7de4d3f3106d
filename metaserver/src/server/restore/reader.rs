//! A temporary server on a rebuilt restore point, so that an ordinary client can read it.
//!
//! Invariant: its node has no store, so it can neither write nor delete an object.

use std::sync::Arc;

use futures::future::LocalBoxFuture;
use pando_engine::kv::any::AnyKv;
use pando_engine::kv::rocks::RocksKv;
use pando_raft::{Host, RaftOptions};
use pando_rpc::{Access, Pool, RpcServer};
use pando_types::limits::SESSIONS_MAX;

use super::{RebuiltPoint, RestoreError};
use crate::cluster::clock::Clock;
use crate::cluster::level::NodeLevel;
use crate::cluster::store::NodeStore;
use crate::server::backup_keys::BackupKeys;
use crate::server::config::DEFAULT_TRIM_RATE;
use crate::server::error::ServerError;
use crate::server::join::NodeMembership;
use crate::server::recovery::CACHE_BYTES;
use crate::server::running_node::{NodeParts, RunningNode};
use crate::server::store;
use crate::service::Service;

/// It listens on loopback, for root and this user.
pub struct PointReader {
    rpc: RpcServer,
    running: RunningNode,
}

impl PointReader {
    /// Boxed, so that the caller's crate does not compile the whole server again.
    pub fn start(point: &RebuiltPoint) -> LocalBoxFuture<'_, Result<PointReader, RestoreError>> {
        Box::pin(PointReader::open(point))
    }

    async fn open(point: &RebuiltPoint) -> Result<PointReader, RestoreError> {
        let directory = &point.target.directory;
        let identity = directory.identity();
        let service = Arc::new(Service::default());
        let rpc = RpcServer::bind("127.0.0.1:0", Access::Loopback, service.clone()).await.map_err(ServerError::from)?;
        let info = store::recorded(directory.path(), identity.clone())?;
        let parts = NodeParts {
            node: identity.node,
            level: NodeLevel::unrecorded(identity.level),
            token: directory.token().clone(),
            kv: Arc::new(AnyKv::Rocks(RocksKv::open(&directory.state(), CACHE_BYTES)?)),
            host: Host::open(&directory.log(), RaftOptions::default())?,
            store: Arc::new(NodeStore::new(info, Err("a restore point is only read".into()))),
            transport: Arc::new(Pool::new()),
            clock: Clock::system(),
            session_ttl: pando_rpc::time_scale::session_ttl(),
            trim_rate: DEFAULT_TRIM_RATE,
            mounts_max: SESSIONS_MAX,
            disk_space: None,
            backup_interval: crate::backup::INTERVAL,
            backup_keys: BackupKeys::default(),
        };
        let membership = NodeMembership { address: rpc.address().to_string(), ..NodeMembership::default() };
        let running = RunningNode::start_for_readers(parts, membership, &service).await?;
        Ok(PointReader { rpc, running })
    }

    pub fn address(&self) -> String {
        self.rpc.address().to_string()
    }

    pub async fn shutdown(self) -> Result<(), RestoreError> {
        self.rpc.shutdown().await;
        Ok(self.running.shutdown().await?)
    }
}
