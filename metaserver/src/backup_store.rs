//! The objects of a cluster's backup: where they are, and reading, writing and deleting them.
//!
//! ```text
//! CLUSTER/backup/points/INCARNATION-GENERATION-TIME     the manifest of a restore point
//! CLUSTER/backup/shards/INCARNATION/SHARD/NAME          a part of an image or of a log
//! CLUSTER/backup/scrub/SHARD                            the progress of the scrub
//! ```

pub(crate) mod key;

use std::future::ready;

use futures::{StreamExt, TryStreamExt};
use pando_segments::{Environment, SegmentError, Store, StoreConfig};
use pando_tasks::run_blocking;
use pando_types::backup::{BackupChain, BackupManifest, BackupObject, ObjectName, RestorePoint};
use pando_types::backup_settings::{BackupKeep, StoreAddress};
use pando_types::hash::fnv1a;
use pando_types::request::Secret;
use pando_types::{Errno, ErrorKind, FeatureLevel, Format, FsError, Incarnation, ShardId, codec};

use crate::cluster::Cluster;
use key::{BackupKey, ObjectFault};

pub(crate) const POINTS: &str = "points";
pub(crate) const SHARDS: &str = "shards";
/// The variables with this prefix hold the credentials of a store that has only backups.
const VARIABLE_PREFIX: &str = "PANDO_BACKUP_";
/// A small part of a store's capacity.
const DELETES_IN_PARALLEL: usize = 16;

/// All that decides where a node writes its part of the backup, and how.
pub(crate) struct BackupScope {
    /// Equal on two nodes if their objects belong together.
    pub id: u64,
    pub incarnation: Incarnation,
    own_store: Option<Box<StoreAddress>>,
}

#[derive(Clone)]
pub(crate) struct BackupStore {
    store: Store,
    key: BackupKey,
}

/// The variables for a store that has only backups.
pub(crate) fn environment() -> Environment {
    Environment::of_process().overridden_by(VARIABLE_PREFIX)
}

pub(crate) fn config_of(address: &StoreAddress, cluster: &str) -> StoreConfig {
    StoreConfig { url: address.url.clone(), s3_endpoint: address.s3_endpoint.clone(), cluster: cluster.into() }
}

/// Creates the cluster's folder in a new store for its backup, and checks that the store works.
pub(crate) async fn prepare(address: &StoreAddress, cluster: &str) -> Result<(), SegmentError> {
    Store::open_in(&config_of(address, cluster), environment()).await?.check().await
}

pub(crate) fn folder_of(incarnation: Incarnation, shard: ShardId) -> String {
    format!("{}/{shard}", shards_of(incarnation))
}

/// The folder that has a folder for each shard.
pub(crate) fn shards_of(incarnation: Incarnation) -> String {
    format!("{SHARDS}/{:016x}", incarnation.0)
}

/// The shard with which a path below [`shards_of`] begins.
pub(crate) fn shard_of(path: &str) -> Option<ShardId> {
    path.split_once('/')?.0.parse().ok().map(ShardId)
}

pub(crate) fn path_of(point: RestorePoint) -> String {
    format!("{POINTS}/{point}")
}

/// The incarnation with which a path below [`POINTS`] or [`SHARDS`] begins.
pub(crate) fn incarnation_of(path: &str) -> Option<Incarnation> {
    u64::from_str_radix(path.get(..16)?, 16).ok().map(Incarnation)
}

impl BackupScope {
    pub fn of(cluster: &Cluster) -> Result<BackupScope, FsError> {
        let level = cluster.level.present();
        if level < FeatureLevel::BACKUPS {
            let detail = FeatureLevel::BACKUPS.needed_for("the backup", level);
            return Err(FsError { kind: ErrorKind::User, errno: Errno::EOPNOTSUPP, detail });
        }
        // Its log indexes have been used before.
        if cluster.is_incarnation_pending() {
            return Err(FsError::unavailable("the cluster is beginning a new incarnation"));
        }
        let map = cluster.map()?;
        let info = cluster.store.info();
        let key = BackupKey::new(&cluster.token, &info.cluster).id();
        let is_off = map.backup.keep == BackupKeep::Off;
        let facts = (map.incarnation, &map.backup.store, info.store_moves, key, is_off);
        let id = fnv1a(&codec::encode(Format::Message.at(FeatureLevel::BACKUPS), &facts));
        Ok(BackupScope { id, incarnation: map.incarnation, own_store: map.backup.store.clone() })
    }

    pub async fn open(&self, cluster: &Cluster) -> Result<BackupStore, FsError> {
        let id = cluster.store.info().cluster;
        let store = match &self.own_store {
            Some(address) => Store::find_in(&config_of(address, &id), environment()).await?,
            None => cluster.store.opened()?,
        };
        Ok(BackupStore::new(store, &cluster.token, &id))
    }
}

impl BackupStore {
    pub fn new(store: Store, token: &Secret, cluster: &str) -> BackupStore {
        BackupStore { store, key: BackupKey::new(token, cluster) }
    }

    /// Returns the size of the stored object.
    pub async fn put(&self, path: &str, object: BackupObject) -> Result<u64, SegmentError> {
        let parts = run_blocking(move || self.key.seal(path, &object));
        let bytes = parts.iter().map(|part| part.len() as u64).sum();
        self.store.put_backup(path, parts).await.map(|()| bytes)
    }

    /// The outer error is the store's, and the inner one the object's.
    pub async fn read(&self, path: &str) -> Result<Result<BackupObject, ObjectFault>, SegmentError> {
        let stored = self.store.read_backup(path).await?;
        Ok(stored.ok_or(ObjectFault::Missing).and_then(|stored| self.key.open(path, &stored)))
    }

    pub async fn manifest(&self, point: RestorePoint) -> Result<Result<BackupManifest, ObjectFault>, SegmentError> {
        Ok(self.read(&path_of(point)).await?.and_then(|object| match object {
            BackupObject::Manifest(manifest) => Ok(*manifest),
            _ => Err(ObjectFault::Damaged),
        }))
    }

    /// The restore points of all incarnations, the oldest first.
    pub async fn points(&self) -> Result<Vec<RestorePoint>, SegmentError> {
        let names = self.store.list_backup(POINTS).await?;
        let mut points: Vec<_> =
            names.try_filter_map(|name| ready(Ok(RestorePoint::parse(&name)))).try_collect().await?;
        points.sort_unstable();
        Ok(points)
    }

    /// Whether a shard's folder has all objects of a chain.
    pub async fn has_all(&self, folder: &str, chain: &BackupChain) -> Result<bool, SegmentError> {
        let mut names = self.store.list_backup(folder).await?;
        let mut found = 0;
        while let Some(name) = names.try_next().await? {
            found += u64::from(ObjectName::parse(&name).is_some_and(|name| chain.contains(name)));
        }
        Ok(found == chain.runs().map(|run| run.count).sum::<u64>())
    }

    pub async fn delete(&self, path: &str) -> Result<(), SegmentError> {
        self.store.delete_backup(path).await
    }

    /// Deletes the objects below a folder that `is_garbage` selects by their path from there.
    pub async fn sweep(
        &self,
        folder: &str,
        is_garbage: impl Fn(&str) -> bool + Send + Sync,
    ) -> Result<(), SegmentError> {
        let garbage = self.store.list_backup(folder).await?.try_filter(|path| ready(is_garbage(path))).boxed();
        let delete = |path: String| async move { self.delete(&format!("{folder}/{path}")).await };
        garbage.try_for_each_concurrent(DELETES_IN_PARALLEL, delete).await
    }
}
