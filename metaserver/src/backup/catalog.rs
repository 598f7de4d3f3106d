//! The restore points in the store, and the deletion of the objects that none of them needs.

use std::collections::BTreeMap;

use pando_types::backup::{BackupChain, BackupManifest, BackupObject, ObjectName, RestorePoint};
use pando_types::{FsError, Generation, Incarnation, ShardId};
use tracing::warn;

use crate::backup_store::{BackupStore, POINTS, SHARDS, folder_of, incarnation_of, path_of, shard_of, shards_of};

pub(super) type Chains = BTreeMap<ShardId, BackupChain>;

pub(super) struct Catalog {
    store: BackupStore,
    incarnation: Incarnation,
    /// Those of this incarnation, the oldest first.
    pub points: Vec<RestorePoint>,
    /// The store has points of earlier incarnations.
    pub has_earlier: bool,
    /// Points whose manifests may still be in the store.
    given_up: Vec<RestorePoint>,
    /// The oldest point at the last complete sweep.
    swept_for: Option<RestorePoint>,
    /// For each shard, the image index of its last sweep, and whether that was in a stall.
    swept_images: BTreeMap<ShardId, (u64, bool)>,
    /// The number of retired shards at their last sweep.
    swept_retired: usize,
    /// No point is left that holds its bytes.
    is_stalled: bool,
}

impl Catalog {
    /// Also returns the chains of the newest point.
    pub async fn load(store: BackupStore, incarnation: Incarnation) -> Result<(Catalog, Chains), FsError> {
        let mut points = store.points().await?;
        let has_earlier = points.first().is_some_and(|point| point.incarnation < incarnation);
        points.retain(|point| point.incarnation == incarnation);
        let catalog = Catalog {
            store,
            incarnation,
            points,
            has_earlier,
            given_up: Vec::new(),
            swept_for: None,
            swept_retired: 0,
            is_stalled: false,
            swept_images: BTreeMap::new(),
        };
        let chains = match catalog.points.last() {
            Some(newest) => catalog.chains_of(*newest).await?,
            None => Chains::new(),
        };
        Ok((catalog, chains))
    }

    /// None if the manifest is damaged, so that nothing builds on it.
    async fn chains_of(&self, point: RestorePoint) -> Result<Chains, FsError> {
        let manifest = self.store.manifest(point).await?;
        let manifest = manifest.inspect_err(|fault| warn!("the restore point of {} {fault}", point.date()));
        Ok(manifest.map(|manifest| manifest.chains).unwrap_or_default())
    }

    pub async fn add(&mut self, point: RestorePoint, manifest: BackupManifest) -> Result<(), FsError> {
        // A put that fails or is cancelled may still arrive.
        self.given_up.push(point);
        self.store.put(&path_of(point), BackupObject::Manifest(Box::new(manifest))).await?;
        self.given_up.pop();
        self.points.push(point);
        Ok(())
    }

    /// Gives up the points before a generation, and returns their number. The newest always stays:
    /// even without the bytes of deleted files, it has all the rest of the file system.
    pub fn give_up(&mut self, generation: Generation) -> u64 {
        let count = self.points.partition_point(|point| point.generation < generation);
        self.is_stalled = count == self.points.len();
        let count = count.min(self.points.len().saturating_sub(1));
        self.given_up.extend(self.points.drain(..count));
        count as u64
    }

    /// Whether [`Catalog::sweep`] has work.
    pub fn has_garbage(&self, present: &Chains) -> bool {
        !self.given_up.is_empty()
            || self.swept_for != self.points.first().copied()
            || (self.is_stalled && present.iter().any(|(shard, chain)| !self.is_swept(*shard, chain)))
    }

    fn is_swept(&self, shard: ShardId, chain: &BackupChain) -> bool {
        self.swept_images.get(&shard) == Some(&(chain.image.position.index, self.is_stalled))
    }

    /// Deletes what is older than the oldest point. While the backup stalls, that is all between
    /// its last point and the `present` chains too. It may be cancelled, and goes on at the next
    /// call.
    pub async fn sweep(&mut self, present: &Chains) -> Result<(), FsError> {
        while let Some(point) = self.given_up.last() {
            self.store.delete(&path_of(*point)).await?;
            self.given_up.pop();
        }
        let oldest = self.points.first().copied();
        let needed = match oldest {
            Some(oldest) => self.chains_of(oldest).await?,
            None => Chains::new(),
        };
        for (shard, chain) in if self.is_stalled { present } else { &needed } {
            if !self.is_swept(*shard, chain) {
                let is_needed = |name| needed.get(shard).is_some_and(|chain| chain.contains(name));
                let is_garbage =
                    |name: &str| ObjectName::parse(name).is_some_and(|it| chain.outdates(it) && !is_needed(it));
                self.store.sweep(&folder_of(self.incarnation, *shard), is_garbage).await?;
                self.swept_images.insert(*shard, (chain.image.position.index, self.is_stalled));
            }
        }
        self.sweep_retired(&needed).await?;
        self.swept_for = oldest;
        Ok(())
    }

    /// Deletes the folders of the shards that were merged before the oldest point.
    async fn sweep_retired(&mut self, oldest: &Chains) -> Result<(), FsError> {
        let Some(newest) = oldest.keys().next_back() else { return Ok(()) };
        let retired = newest.0 as usize + 1 - oldest.len();
        if retired > self.swept_retired {
            let is_retired = |shard: ShardId| shard < *newest && !oldest.contains_key(&shard);
            self.store.sweep(&shards_of(self.incarnation), |path| shard_of(path).is_some_and(is_retired)).await?;
            self.swept_images.retain(|shard, _| !is_retired(*shard));
            self.swept_retired = retired;
        }
        Ok(())
    }

    /// Deletes the whole backups of all incarnations before `first_kept`.
    pub async fn delete_before(&mut self, first_kept: Incarnation) -> Result<(), FsError> {
        // The manifests go last, because they tell the next leader that work is left.
        for folder in [SHARDS, POINTS] {
            self.store.sweep(folder, |path| incarnation_of(path).is_some_and(|of| of < first_kept)).await?;
        }
        self.has_earlier = false;
        Ok(())
    }
}

/// Deletes the backup that the object store had before another store got it, so that nobody
/// restores an outdated point from there.
pub(super) async fn delete_former(object_store: &BackupStore, just_made: RestorePoint) -> Result<(), FsError> {
    let found = object_store.points().await?;
    // Two URLs may name one store.
    if found.last().is_some_and(|last| *last < just_made) {
        for folder in [SHARDS, POINTS] {
            object_store.sweep(folder, |_| true).await?;
        }
    }
    Ok(())
}
