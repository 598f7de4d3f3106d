//! The file MAP: the last shard map that this node knew, stored outside its log and state.
//!
//! A node without replicas uses it to find the other nodes, and a node that has lost its log to
//! learn which replicas it had. It may be outdated, so it never determines votes or membership.
//!
//! ```text
//! FNV-1a of the rest u64 BE | `types::codec` of the map
//! ```

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pando_types::codec;
use pando_types::hash::fnv1a;
use pando_types::shard_map::ShardMap;
use tracing::warn;

use crate::cluster::Cluster;
use crate::tasks::run_blocking;

const NAME: &str = "MAP";
/// The pause after a failed write.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The map in a data directory, unless it is missing or damaged.
pub(super) fn read(data: &Path) -> Option<ShardMap> {
    let bytes = fs::read(data.join(NAME)).ok()?;
    let (checksum, map) = bytes.split_first_chunk()?;
    (*checksum == fnv1a(map).to_be_bytes()).then(|| codec::decode(map).ok()).flatten()
}

/// Replaces the file atomically and durably.
pub(super) fn write(data: &Path, map: &ShardMap) -> io::Result<()> {
    if read(data).as_ref() == Some(map) {
        return Ok(());
    }
    let (bytes, part) = (codec::encode(map), data.join(NAME).with_extension("part"));
    let mut file = File::create(&part)?;
    file.write_all(&[&fnv1a(&bytes).to_be_bytes()[..], &bytes].concat())?;
    file.sync_all()?;
    fs::rename(part, data.join(NAME))?;
    File::open(data)?.sync_all()
}

/// Writes the node's map, if it has one. Returns false if the write failed.
pub(super) fn save(data: &Path, cluster: &Cluster) -> bool {
    let Ok(map) = cluster.map() else { return true };
    let written = run_blocking(|| write(data, &map));
    written.inspect_err(|error| warn!(%error, "the shard map cannot be saved in the data directory")).is_ok()
}

/// Saves every new map. Runs until it is dropped.
pub(super) async fn keep_current(data: PathBuf, cluster: Arc<Cluster>) {
    let mut changes = cluster.changes();
    loop {
        if !save(&data, &cluster) {
            tokio::time::sleep(RETRY_INTERVAL).await;
        } else if changes.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use pando_types::NodeId;

    use super::*;

    #[test]
    fn damaged_map_file_is_ignored() {
        let (dir, map) = (tempfile::tempdir().unwrap(), ShardMap::single(NodeId(1), "h:1".into()));
        write(dir.path(), &map).unwrap();
        assert_eq!(read(dir.path()), Some(map));
        let whole = fs::read(dir.path().join(NAME)).unwrap();
        for at in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[at] ^= 2;
            for bad in [&flipped, &whole[..at]] {
                fs::write(dir.path().join(NAME), bad).unwrap();
                assert_eq!(read(dir.path()), None);
            }
        }
    }
}
