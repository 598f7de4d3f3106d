//! The cluster as this process knows it: its identity, time, feature level and object store, and
//! the newest shard map seen.
//!
//! Not here: changing the map (`placement/`). Invariant: the map's epoch never decreases within an
//! incarnation.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use pando_types::request::{MountInfo, Secret};
use pando_types::shard_map::{ClusterTag, ShardMap};
use pando_types::{FsError, Incarnation, MapEpoch, NodeId, ShardId};
use tokio::sync::{Mutex, Notify, RwLock, watch};

use clock::Clock;
use known_tenants::KnownTenants;
use level::NodeLevel;
use routes::CurrentRoutes;
use store::NodeStore;

pub(crate) mod clock;
pub(crate) mod known_tenants;
pub(crate) mod level;
pub(crate) mod owner_mark;
mod routes;
pub(crate) mod store;

/// Whether this node's data directory has gone back to an earlier state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Restored {
    /// It has not, or the cluster has begun a new incarnation since.
    No,
    /// The cluster must begin an incarnation that is later than this one.
    Pending { previous: Incarnation },
    /// The cluster's level was too low for that, so mounts get this incarnation from this node.
    Alone(Incarnation),
}

/// The knowledge about the cluster that all replicas of a node share.
pub(crate) struct Cluster {
    /// The id of this node.
    pub node: NodeId,
    /// Identifies the cluster in messages.
    pub tag: ClusterTag,
    pub level: Arc<NodeLevel>,
    pub store: Arc<NodeStore>,
    /// Held for writing during a move of the store, and for reading while a session is opened.
    pub store_move_lock: RwLock<()>,
    /// The secret that a new node needs to join.
    pub token: Secret,
    /// This node's `token_file` holds another token, which opens no backup of this cluster.
    pub has_other_token_file: AtomicBool,
    /// The clock with which leaders stamp changes.
    pub clock: Clock,
    /// Notified when a local replica has applied a split.
    pub split_applied: Notify,
    /// The shards that have been split, and whose logs are not purged yet.
    pub split_shards: parking_lot::Mutex<BTreeSet<ShardId>>,
    /// Notified when a request shows that a newer map exists.
    pub map_outdated: Notify,
    /// Notified when a scheduler has a request that waits, or needs operations from shard 0.
    pub schedulers_need_ticks: Arc<Notify>,
    /// Held while a snapshot is created, so that only one is created at a time.
    pub snapshot_lock: Mutex<()>,
    pub tenants: KnownTenants,
    restored: parking_lot::RwLock<Restored>,
    map: watch::Sender<Option<Arc<ShardMap>>>,
    routes: parking_lot::RwLock<CurrentRoutes>,
}

impl Cluster {
    pub fn new(node: NodeId, level: Arc<NodeLevel>, store: Arc<NodeStore>, token: Secret, clock: Clock) -> Cluster {
        Cluster {
            node,
            tag: ClusterTag::of(&store.info().cluster),
            level,
            store,
            store_move_lock: RwLock::default(),
            token,
            has_other_token_file: AtomicBool::new(false),
            clock,
            split_applied: Notify::new(),
            split_shards: parking_lot::Mutex::default(),
            map_outdated: Notify::new(),
            schedulers_need_ticks: Arc::default(),
            snapshot_lock: Mutex::default(),
            tenants: KnownTenants::default(),
            restored: parking_lot::RwLock::new(Restored::No),
            map: watch::Sender::new(None),
            routes: parking_lot::RwLock::default(),
        }
    }

    /// The store's location for mounts and new nodes. Fails until this node has followed a move.
    pub fn mount_info(&self) -> Result<MountInfo, FsError> {
        let info = self.store.info();
        if self.map().is_ok_and(|map| map.store_moves() > info.store_moves) {
            return Err(FsError::unavailable("this server is changing to the new object store"));
        }
        let incarnation = match (self.incarnation().unwrap_or_default(), self.restored()) {
            (Incarnation::FIRST, Restored::Alone(own)) => own,
            (of_cluster, _) => of_cluster,
        };
        Ok(MountInfo { incarnation, ..info })
    }

    /// The incarnation in the newest map.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.map.borrow().as_ref().map(|map| map.incarnation)
    }

    pub fn restored(&self) -> Restored {
        *self.restored.read()
    }

    pub fn set_restored(&self, restored: Restored) {
        *self.restored.write() = restored;
    }

    pub fn is_incarnation_pending(&self) -> bool {
        matches!(self.restored(), Restored::Pending { .. })
    }

    /// The newest map.
    pub fn map(&self) -> Result<Arc<ShardMap>, FsError> {
        self.map.borrow().clone().ok_or_else(|| FsError::unavailable("the server is starting"))
    }

    /// Stores `map` if it is newer than the current one.
    pub fn adopt(&self, map: ShardMap) {
        // With this map, the node would send the work of the old cluster to the new one.
        if map.node(self.node).is_none() && self.incarnation().is_some_and(|own| own < map.incarnation) {
            return self.store.retire();
        }
        self.map.send_if_modified(|known| {
            let newer =
                known.as_ref().is_none_or(|known| (known.incarnation, known.epoch) < (map.incarnation, map.epoch));
            if newer {
                self.routes.write().advance(known.as_deref(), &map);
                *known = Some(Arc::new(map));
            }
            newer
        });
    }

    /// The oldest known map that routes like the newest. Read it after [`Cluster::map`].
    pub fn routes_since(&self) -> MapEpoch {
        self.routes.read().since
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
    use pando_types::{FeatureLevel, MapEpoch};

    #[test]
    fn older_map_is_ignored() {
        let mount = MountInfo { object_store: "file:///o".into(), cluster: "c".into(), ..MountInfo::default() };
        let (level, store) = (NodeLevel::unrecorded(FeatureLevel::NEWEST), NodeStore::new(mount, Err(String::new())));
        let cluster = Cluster::new(NodeId(1), level, store.into(), Secret("t".into()), Clock::system());
        assert!(cluster.map().is_err());
        let mut map = ShardMap::single(NodeId(1), "new:1".into());
        map.epoch = MapEpoch(2);
        cluster.adopt(map);
        cluster.adopt(ShardMap::single(NodeId(1), "old:1".into()));
        assert_eq!(cluster.address_of(NodeId(1)).as_deref(), Some("new:1"));
    }
}
