//! Opens the cluster's object store at a server's start, and follows the store when it moves.
//!
//! The file BUCKET in the data directory says that the bucket has its identity object, and holds
//! the endpoint at which it was last found. Without the file, the configured bucket is trusted.
//! Invariant: a node uses the store only while its directory owns it (`ownership.rs`).

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use pando_rpc::Pool;
use pando_segments::SegmentError;
use pando_tasks::{WorkerKind, run_blocking};
use pando_types::input;
use pando_types::limits::SETTINGS_FILE_BYTES_MAX;
use pando_types::request::MountInfo;
use pando_types::shard_map::{ClusterTag, MovedStore, ShardMap};
use tokio::time::{Instant, timeout};
use tracing::{error, warn};

use super::config::Config;
use super::data_dir::{self, DataDir, DataDirError, Identity, io_error};
use super::error::ServerError;
use super::format_file::FormatFile;
use super::ownership::Ownership;
use super::{join, last_map, small_file};
use crate::cluster::store::{NodeStore, open};
use crate::node::LocalNode;

const NAME: &str = "BUCKET";
/// The pause between two attempts to open a missing store.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How often the mark of ownership is renewed while the state changes.
pub(super) const RENEW_INTERVAL: Duration = Duration::from_secs(60);
/// A store that does not answer delays a shutdown by this time at most.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(2);

/// A server's use of the object store.
pub(super) struct StoreUse {
    pub store: Arc<NodeStore>,
    format: Arc<FormatFile>,
    ownership: Ownership,
}

/// The last attempt to renew the mark.
struct Renewal {
    at: Instant,
    /// The sum of the replicas' applied indexes. An idle node renews nothing.
    applied: u64,
    failure: Option<String>,
}

impl Renewal {
    fn now(node: &LocalNode) -> Renewal {
        let applied = node.replicas().iter().map(|replica| replica.group.applied_index()).sum();
        Renewal { at: Instant::now(), applied, failure: None }
    }

    fn is_due(&self, node: &LocalNode) -> bool {
        self.at.elapsed() >= RENEW_INTERVAL && (self.failure.is_some() || self.applied != Renewal::now(node).applied)
    }
}

impl StoreUse {
    /// Opens the store, lets a new node join, and persists the directory. Returns the map of a node
    /// that has joined.
    pub async fn start(
        config: &Config,
        directory: &mut DataDir,
        pool: &Pool,
        address: &str,
    ) -> Result<(StoreUse, Option<ShardMap>), ServerError> {
        let (data, is_fresh) = (&config.data, directory.is_fresh());
        let (info, mut opened, joined) = if is_fresh && !config.join.is_empty() {
            // Open the store first: a node that cannot reach it must not join.
            let (store, info) = open(join::mount_info(pool, config).await?, false).await?;
            let joined = join::join(pool, config, directory, address, &info).await?;
            (info, Ok(store), Some(joined))
        } else {
            let recorded = recorded(data, directory.identity())?;
            match open(recorded.clone(), directory.is_founding()).await {
                Ok((store, info)) => (info, Ok(store), None),
                Err(error) if may_start_without(config, &error) => (recorded, Err(error.to_string()), None),
                Err(error) => return Err(error.into()),
            }
        };
        let (node, cluster) = (directory.identity().node, ClusterTag::of(&info.cluster));
        let ownership = Ownership { data: data.clone(), node, cluster, address: address.to_owned() };
        // A new directory gets FORMAT before any other file. An old one stays as it is if refused.
        if is_fresh {
            directory.persist()?;
        }
        match &opened {
            Ok(store) if is_fresh => ownership.take(store).await?,
            Ok(store) => match ownership.claim_at_start(store, &info.object_store, pool).await {
                Err(ServerError::Store(error)) if may_start_without(config, &error) => opened = Err(error.to_string()),
                claimed => claimed?,
            },
            Err(_) => {}
        }
        if let Err(why) = &opened {
            error!("{why}; the server starts without the store, and uses it once it is back or has been moved");
        }
        directory.persist()?;
        record(data, &info)?;
        Ok((StoreUse { store: Arc::new(NodeStore::new(info, opened)), format: directory.format(), ownership }, joined))
    }

    /// Follows moves, opens a missing store, and renews the mark. Returns a sentence when a copy of
    /// the data directory has taken the store, or the cluster was recovered without this node.
    pub async fn until_taken(&self, node: &LocalNode) -> String {
        let worker = node.supervisor().worker(WorkerKind::StoreOwnership);
        let mut changes = node.cluster.changes();
        let mut renewed = Renewal::now(node);
        loop {
            if let Some(Some(why)) = worker.round(self.maintain(node, &mut renewed)).await {
                return why;
            }
            worker.wait_eagerly(timeout(RETRY_INTERVAL, changes.changed())).await;
        }
    }

    /// Returns the reason if this node must stop.
    async fn maintain(&self, node: &LocalNode, renewed: &mut Renewal) -> Result<Option<String>, String> {
        let moved = node.cluster.map().ok().and_then(|map| map.store.clone());
        let followed = moved.map_or(Ok(()), |moved| run_blocking(|| self.follow(*moved)));
        if let Err(error) = &followed {
            warn!(%error, "cannot record the new object store yet");
        }
        let result = match self.store.opened() {
            _ if self.store.is_retired() => Err(self.ownership.retired()),
            Err(_) => self.reopen().await,
            Ok(store) if renewed.is_due(node) => {
                *renewed = Renewal::now(node);
                self.ownership.renew(&store, true).await
            }
            Ok(_) => Ok(()),
        };
        match result {
            Err(error @ (ServerError::OutdatedCopy { .. } | ServerError::Retired { .. })) => {
                self.store.replace(self.store.info(), Err(error.to_string()));
                return Ok(Some(error.to_string()));
            }
            // The status has a problem of its own for a store that is not open.
            Err(error) if self.store.opened().is_err() => self.store.replace(self.store.info(), Err(error.to_string())),
            Err(error) => {
                warn!(%error, "cannot renew this node's mark in the object store");
                renewed.failure = Some(error.to_string());
            }
            Ok(()) => {}
        }
        followed.map_err(|error| error.to_string())?;
        renewed.failure.clone().map_or(Ok(None), Err)
    }

    /// Renews the mark after the node has stopped, so that copies of the running node are outdated.
    pub async fn release(&self) {
        let Ok(store) = self.store.opened() else { return };
        if !matches!(timeout(RELEASE_TIME_MAX, self.ownership.renew(&store, false)).await, Ok(Ok(()))) {
            warn!("cannot renew this node's mark in the object store");
        }
    }

    /// Records the store that the map names, if it is newer than the recorded one.
    fn follow(&self, moved: MovedStore) -> Result<(), DataDirError> {
        if moved.moves <= self.store.info().store_moves {
            return Ok(());
        }
        let (data, name) = (&self.ownership.data, self.ownership.data.join(NAME));
        small_file::remove(&name).map_err(|error| io_error("remove", &name, error))?;
        self.format.update(|identity| {
            identity.store_is_outside = data_dir::own_store(data).as_ref() != Some(&moved.url);
            identity.store_moves = moved.moves;
            identity.set_store(moved.url, moved.s3_endpoint);
        })?;
        self.store.replace(recorded(data, self.format.identity())?, Err("it is being opened after a move".into()));
        Ok(())
    }

    async fn reopen(&self) -> Result<(), ServerError> {
        let (store, info) = open(self.store.info(), false).await?;
        self.ownership.claim(&store).await?;
        run_blocking(|| record(&self.ownership.data, &info))?;
        warn!(store = info.object_store, "the object store is in use");
        self.store.replace(info, Ok(store));
        Ok(())
    }
}

/// An outage of the store must not cost a cluster its majority. A store that cannot be found may
/// also have moved. The nodes must run to agree on the new one; a single node is started for that.
fn may_start_without(config: &Config, error: &SegmentError) -> bool {
    use SegmentError::{NoBucket, OtherBucket, OtherDirectory};
    let is_absent =
        error.is_transient() || matches!(error, OtherDirectory { .. } | NoBucket { .. } | OtherBucket { .. });
    config.store_is_optional || (is_absent && last_map::has_other_nodes(&config.data))
}

/// Reads the description of the store from the data directory.
pub(super) fn recorded(data: &Path, identity: Identity) -> Result<MountInfo, DataDirError> {
    let Identity { object_store, s3_endpoint, cluster, store_moves, .. } = identity;
    let endpoint = read(data)?;
    let has_identity = endpoint.is_some();
    let server_endpoint = endpoint.filter(|endpoint| !endpoint.is_empty());
    Ok(MountInfo {
        object_store,
        s3_endpoint,
        cluster,
        server_endpoint,
        has_identity,
        store_moves,
        ..MountInfo::default()
    })
}

/// Records the endpoint at which the bucket was found.
fn record(data: &Path, info: &MountInfo) -> Result<(), DataDirError> {
    let (name, endpoint) = (data.join(NAME), info.server_endpoint.as_deref().unwrap_or_default());
    if !info.has_identity || read(data)?.as_deref() == Some(endpoint) {
        return Ok(());
    }
    small_file::replace(&name, format!("{endpoint}\n").as_bytes()).map_err(|error| io_error("write", &name, error))
}

fn read(data: &Path) -> Result<Option<String>, DataDirError> {
    let path = data.join(NAME);
    match File::open(&path).and_then(|file| input::read_text(file, SETTINGS_FILE_BYTES_MAX)) {
        Ok(text) => Ok(Some(text.trim().to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error("read", &path, error)),
    }
}
