//! Finds a cluster's backup by its token, and rebuilds the shards of one of its restore points.
//!
//! Invariant: nothing here writes to the store.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, LocalBoxStream};
use futures::{StreamExt, TryStreamExt, future};
use pando_engine::{Engine, Kv};
use pando_segments::Store;
use pando_types::backup::{BackupChain, BackupManifest, BackupObject, ObjectName, ObjectRun, RestorePoint};
use pando_types::backup_settings::StoreAddress;
use pando_types::request::Secret;
use pando_types::{FeatureLevel, Format, Generation, LogEntry, ShardId, Timestamp, codec};
use tokio_util::task::AbortOnDropHandle;

use super::{RestoreError, RestoreStep};
use crate::backup_store::key::ObjectFault;
use crate::backup_store::{BackupStore, config_of, environment, folder_of, path_of};
use crate::replica::image::ImageReader;
use crate::server::recovery::assembly::Assembly;

/// The length of a cluster's id, in hexadecimal digits.
const CLUSTER_ID_DIGITS: usize = 32;
/// A token is tried on so many manifests, because the newest may be damaged.
const TOKEN_TRIES: usize = 3;
/// The objects that are fetched ahead. Each has about 4 MiB at most.
const READS_IN_PARALLEL: usize = 16;
/// Entries are applied together until they have this size.
const BATCH_BYTES: usize = 64 << 10;

/// The backup of one cluster.
pub struct StoredBackup {
    pub cluster: String,
    /// Of all incarnations, the oldest first. Never empty.
    pub points: Vec<RestorePoint>,
    pub(super) address: StoreAddress,
    pub(super) token: Secret,
    store: BackupStore,
}

impl StoredBackup {
    /// The one backup in a store that a token opens. `wanted` is the id of its cluster, if known.
    pub async fn find(
        address: &StoreAddress,
        token: &Secret,
        wanted: Option<&str>,
    ) -> Result<StoredBackup, RestoreError> {
        let mut clusters = Store::folders(&address.url, address.s3_endpoint.as_deref(), environment()).await?;
        clusters.retain(|name| name.len() == CLUSTER_ID_DIGITS && name.bytes().all(|byte| byte.is_ascii_hexdigit()));
        clusters.retain(|name| wanted.is_none_or(|wanted| wanted == name));
        let mut found = Vec::new();
        let mut others = Vec::new();
        let mut failure = None;
        for cluster in clusters {
            let opened = async {
                let store = Store::find_in(&config_of(address, &cluster), environment()).await?;
                StoredBackup::open(store, address, &cluster, token).await
            };
            match opened.await {
                Ok(backup) => found.push(backup),
                Err(RestoreError::NoBackup(_)) => {}
                Err(RestoreError::WrongToken { .. }) => others.push(cluster),
                // The folder of another cluster may be forbidden or damaged.
                Err(error) => failure = Some(error),
            }
        }
        let url = address.url.clone();
        if found.len() > 1 {
            let described = future::try_join_all(found.iter().map(StoredBackup::describe)).await?;
            return Err(RestoreError::SeveralClusters { url, clusters: described.join(" and ") });
        }
        found.pop().ok_or_else(|| match (failure, wanted) {
            (Some(error), _) => error,
            _ if !others.is_empty() => RestoreError::WrongToken { url, clusters: others.join(" and ") },
            (None, Some(cluster)) => RestoreError::NoBackup(format!("cluster {cluster} in {url}")),
            (None, None) => RestoreError::NoBackup(url),
        })
    }

    /// What lets an operator tell this cluster from others.
    async fn describe(&self) -> Result<String, RestoreError> {
        let store = self.present_object_store().await?;
        Ok(format!("{} (data in {}, last point {})", self.cluster, store.url, self.choose(None)?.date()))
    }

    /// The backup of a known cluster, whose store at `address` is open.
    pub async fn open(
        store: Store,
        address: &StoreAddress,
        cluster: &str,
        token: &Secret,
    ) -> Result<StoredBackup, RestoreError> {
        let store = BackupStore::new(store, token, cluster);
        let points = store.points().await?;
        let backup =
            StoredBackup { cluster: cluster.into(), points, address: address.clone(), token: token.clone(), store };
        let mut error = RestoreError::NoBackup(address.url.clone());
        for point in backup.points.iter().rev().take(TOKEN_TRIES).chain(backup.points.first()) {
            error = match backup.store.manifest(*point).await? {
                Ok(_) => return Ok(backup),
                Err(ObjectFault::OtherToken) => {
                    RestoreError::WrongToken { url: address.url.clone(), clusters: cluster.into() }
                }
                Err(fault) => backup.object_error(&path_of(*point), fault, None),
            };
        }
        Err(error)
    }

    /// The newest point, or the newest that has no change after `at`.
    pub fn choose(&self, at: Option<Timestamp>) -> Result<RestorePoint, RestoreError> {
        let found = self.points.iter().rfind(|point| at.is_none_or(|at| point.time <= at));
        found.copied().ok_or(RestoreError::TooEarly(self.points[0]))
    }

    pub async fn manifest(&self, point: RestorePoint) -> Result<BackupManifest, RestoreError> {
        match self.store.manifest(point).await? {
            Ok(manifest) => Ok(manifest),
            Err(fault) => Err(self.object_error(&path_of(point), fault, self.newest_before(point, |_| true).await)),
        }
    }

    /// The store that the cluster has used last. An earlier point may name one that it has left.
    pub(super) async fn present_object_store(&self) -> Result<StoreAddress, RestoreError> {
        for point in self.points.iter().rev() {
            if let Ok(manifest) = self.store.manifest(*point).await? {
                // A backup beside its segments may have been copied elsewhere with them.
                let is_apart = manifest.map.backup.store.is_some();
                return Ok(if is_apart { manifest.object_store } else { self.address.clone() });
            }
        }
        Err(RestoreError::NoBackup(self.address.url.clone()))
    }

    fn object_error(&self, path: &str, fault: ObjectFault, earlier: Option<RestorePoint>) -> RestoreError {
        RestoreError::Object { path: format!("{}/backup/{path}", self.cluster), fault, earlier }
    }

    async fn newest_before(
        &self,
        point: RestorePoint,
        is_usable: impl Fn(&BackupManifest) -> bool,
    ) -> Option<RestorePoint> {
        let earlier = stream::iter(self.points.iter().rev().filter(|other| **other < point));
        let mut manifests =
            earlier.map(|other| async { (*other, self.store.manifest(*other).await) }).buffered(READS_IN_PARALLEL);
        loop {
            let (other, manifest) = manifests.next().await?;
            if manifest.ok()?.is_ok_and(|manifest| is_usable(&manifest)) {
                return Some(other);
            }
        }
    }

    /// Builds all shards in an empty state, and checks them. Returns the number of inodes.
    pub async fn rebuild<K: Kv>(
        &self,
        point: RestorePoint,
        manifest: &BackupManifest,
        kv: &Arc<K>,
        report: &dyn Fn(RestoreStep),
    ) -> Result<u64, RestoreError> {
        let total = manifest.chains.values().flat_map(BackupChain::runs).map(|run| run.count).sum();
        let mut done = 0;
        let mut count_object = || {
            done += 1;
            report(RestoreStep::Reading { done, total });
        };
        for (shard, chain) in &manifest.chains {
            self.rebuild_shard(point, *shard, chain, kv, &mut count_object).await?;
        }
        report(RestoreStep::Checking);
        let mut assembly = Assembly::open(kv.clone(), &manifest.map, FeatureLevel::BACKUPS)?;
        assembly.settle_intents()?;
        Ok(assembly.check(!assembly.has_moving_names())?)
    }

    pub(super) async fn rebuild_shard<K: Kv>(
        &self,
        point: RestorePoint,
        shard: ShardId,
        chain: &BackupChain,
        kv: &Arc<K>,
        count_object: &mut dyn FnMut(),
    ) -> Result<(), RestoreError> {
        let mut reader = ImageReader::new(shard);
        let mut parts = self.objects(point, shard, std::slice::from_ref(&chain.image.objects));
        while let Some(part) = parts.try_next().await? {
            let BackupObject::Image(chunks) = part else { return Err(inconsistent(shard, "has a wrong image")) };
            for chunk in chunks {
                kv.write(reader.parse(chunk)?)?;
            }
            count_object();
        }
        let logs = self.objects(point, shard, &chain.log.runs).inspect_ok(|_| count_object()).boxed_local();
        replay(Engine::open(kv.clone(), shard)?, logs, chain.image.position.index + 1, point.generation).await
    }

    fn objects<'a>(
        &'a self,
        point: RestorePoint,
        shard: ShardId,
        runs: &'a [ObjectRun],
    ) -> LocalBoxStream<'a, Result<BackupObject, RestoreError>> {
        let names = stream::iter(runs.iter().flat_map(|run| run.names()));
        names.map(move |name| self.object(point, shard, name)).buffered(READS_IN_PARALLEL).boxed_local()
    }

    async fn object(
        &self,
        point: RestorePoint,
        shard: ShardId,
        name: ObjectName,
    ) -> Result<BackupObject, RestoreError> {
        let path = format!("{}/{name}", folder_of(point.incarnation, shard));
        let store = self.store.clone();
        // A task of its own goes on while this thread applies entries.
        let reading = AbortOnDropHandle::new(tokio::spawn(async move { (store.read(&path).await, path) }));
        let (read, path) = reading.await.expect("reading an object does not panic");
        let lacks_it = |other: &BackupManifest| other.chains.get(&shard).is_none_or(|chain| !chain.contains(name));
        match read? {
            Ok(object) => Ok(object),
            Err(fault) => Err(self.object_error(&path, fault, self.newest_before(point, lacks_it).await)),
        }
    }
}

/// Applies the entries from `next_index` on, until the end of a generation.
async fn replay<K: Kv>(
    mut engine: Engine<K>,
    mut logs: LocalBoxStream<'_, Result<BackupObject, RestoreError>>,
    mut next_index: u64,
    generation: Generation,
) -> Result<(), RestoreError> {
    let shard = engine.shard();
    // An image has no mark, and a shard without one does not count as present.
    engine.apply(&[], &[])?;
    while let Some(log) = logs.try_next().await? {
        let BackupObject::Log { first_index, payloads } = log else {
            return Err(inconsistent(shard, "has a wrong log"));
        };
        let applied = next_index.checked_sub(first_index).ok_or_else(|| inconsistent(shard, "has a gap in its log"))?;
        let mut new = payloads.get(applied as usize..).unwrap_or_default();
        next_index += new.len() as u64;
        while !new.is_empty() {
            if engine.apply_within(generation, &take_batch(&mut new)?)? {
                return Ok(());
            }
        }
    }
    Err(inconsistent(shard, "has a log that ends too early"))
}

fn take_batch(payloads: &mut &[Bytes]) -> Result<Vec<LogEntry>, RestoreError> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    while bytes < BATCH_BYTES
        && let Some(payload) = payloads.split_off_first()
    {
        if !payload.is_empty() {
            let entry = codec::decode(Format::LogEntry, payload);
            entries.push(entry.map_err(|error| RestoreError::Inconsistent(error.to_string()))?);
            bytes += payload.len();
        }
    }
    Ok(entries)
}

fn inconsistent(shard: ShardId, what: &str) -> RestoreError {
    RestoreError::Inconsistent(format!("shard {shard} {what}"))
}
