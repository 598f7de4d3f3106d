//! The cluster as this process knows it: its identity, its time and the newest shard map seen.
//!
//! Not here: changing the map (`placement/`). Invariant: the map's epoch never decreases.

use std::sync::Arc;

use pando_types::request::{MountInfo, Secret};
use pando_types::shard_map::ShardMap;
use pando_types::{FsError, NodeId};
use tokio::sync::{Mutex, Notify, watch};

use clock::Clock;

pub(crate) mod clock;

/// The knowledge about the cluster that all replicas of a node share.
pub(crate) struct Cluster {
    /// The id of this node.
    pub node: NodeId,
    /// The cluster's id and its object store.
    pub mount: MountInfo,
    /// The secret that a new node needs to join.
    pub token: Secret,
    /// The clock with which leaders stamp changes.
    pub clock: Clock,
    /// Notified when a local replica has applied a split.
    pub split_applied: Notify,
    /// Notified when a request shows that a newer map exists.
    pub map_outdated: Notify,
    /// Held while a snapshot is created, so that only one is created at a time.
    pub snapshot_lock: Mutex<()>,
    map: watch::Sender<Option<Arc<ShardMap>>>,
}

impl Cluster {
    pub fn new(node: NodeId, mount: MountInfo, token: Secret, clock: Clock) -> Cluster {
        Cluster {
            node,
            mount,
            token,
            clock,
            split_applied: Notify::new(),
            map_outdated: Notify::new(),
            snapshot_lock: Mutex::default(),
            map: watch::Sender::new(None),
        }
    }

    pub fn id(&self) -> &str {
        &self.mount.cluster
    }

    /// The newest map.
    pub fn map(&self) -> Result<Arc<ShardMap>, FsError> {
        self.map.borrow().clone().ok_or_else(|| FsError::unavailable("the server is starting"))
    }

    /// Stores `map` if it is newer than the current one.
    pub fn adopt(&self, map: ShardMap) {
        self.map.send_if_modified(|known| {
            let newer = known.as_ref().is_none_or(|known| known.epoch < map.epoch);
            if newer {
                *known = Some(Arc::new(map));
            }
            newer
        });
    }

    /// Subscribes to changes of the map.
    pub fn changes(&self) -> watch::Receiver<Option<Arc<ShardMap>>> {
        self.map.subscribe()
    }

    pub fn address_of(&self, node: NodeId) -> Option<String> {
        self.map.borrow().as_ref()?.address_of(node).map(str::to_owned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::MapEpoch;

    #[test]
    fn older_map_is_ignored() {
        let mount = MountInfo { object_store: "file:///o".into(), cluster: "c".into(), ..MountInfo::default() };
        let cluster = Cluster::new(NodeId(1), mount, Secret("t".into()), Clock::system());
        assert!(cluster.map().is_err());
        let mut map = ShardMap::single(NodeId(1), "new:1".into());
        map.epoch = MapEpoch(2);
        cluster.adopt(map);
        cluster.adopt(ShardMap::single(NodeId(1), "old:1".into()));
        assert_eq!(cluster.address_of(NodeId(1)).as_deref(), Some("new:1"));
    }
}
