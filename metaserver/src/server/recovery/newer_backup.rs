//! Finds out whether the backup has changes that the survivors of a recovery lack.

use pando_segments::{SegmentError, Store};
use pando_types::Generation;
use pando_types::backup::RestorePoint;
use pando_types::shard_map::ShardMap;

use crate::backup_store::{BackupStore, config_of, environment};
use crate::server::data_dir::DataDir;

/// The reason why a recovered cluster deletes nothing until `pando backup accept`.
#[derive(Debug, Clone)]
pub enum NewerBackup {
    /// The newest restore point, whose end a survivor has not seen.
    Point(RestorePoint),
    /// The backup cannot be listed, so it may be newer.
    Unknown(String),
}

/// `generation` is the lowest that a recovered shard is in.
pub(super) async fn find(
    object_store: &Store,
    directory: &DataDir,
    map: &ShardMap,
    generation: Generation,
) -> Option<NewerBackup> {
    match points(object_store, directory, map).await {
        Ok(points) => {
            let is_newer =
                |point: &RestorePoint| (point.incarnation, point.generation) >= (map.incarnation, generation);
            points.last().copied().filter(is_newer).map(NewerBackup::Point)
        }
        Err(error) => Some(NewerBackup::Unknown(error.to_string())),
    }
}

async fn points(object_store: &Store, directory: &DataDir, map: &ShardMap) -> Result<Vec<RestorePoint>, SegmentError> {
    let cluster = directory.identity().cluster;
    let store = match &map.backup.store {
        Some(address) => Store::find_in(&config_of(address, &cluster), environment()).await?,
        None => object_store.clone(),
    };
    BackupStore::new(store, directory.token(), &cluster).points().await
}
