//! The object store as this node uses it. The store can be missing, and can move.
//!
//! Not here: recording its location and following a move (`server/store.rs`), deciding a move
//! (`store_move.rs`).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pando_segments::{Environment, SegmentError, Store, StoreConfig};
use pando_types::request::MountInfo;
use pando_types::{FsError, NodeId};
use parking_lot::RwLock;
use tracing::warn;

use super::owner_mark::OwnerMark;

/// Another node may be waiting for the result.
const PROBE_TIME_MAX: Duration = Duration::from_secs(3);

/// The description of the store for mounts, with the opened store or the reason why it is not open.
pub struct NodeStore {
    present: RwLock<(MountInfo, Result<Store, String>)>,
    /// The cluster was recovered without this node.
    is_retired: AtomicBool,
    is_lost: AtomicBool,
}

impl NodeStore {
    pub fn new(info: MountInfo, store: Result<Store, String>) -> NodeStore {
        NodeStore {
            present: RwLock::new((info, store)),
            is_retired: AtomicBool::new(false),
            is_lost: AtomicBool::new(false),
        }
    }

    pub(crate) fn replace(&self, info: MountInfo, store: Result<Store, String>) {
        *self.present.write() = (info, store);
    }

    pub(crate) fn info(&self) -> MountInfo {
        self.present.read().0.clone()
    }

    pub(crate) fn opened(&self) -> Result<Store, FsError> {
        self.present.read().1.clone().map_err(FsError::unavailable)
    }

    /// Tries the store, and returns whether it works.
    pub(crate) async fn probe(&self) -> bool {
        let Ok(store) = self.opened() else { return false };
        let works = matches!(tokio::time::timeout(PROBE_TIME_MAX, Box::pin(store.check())).await, Ok(Ok(())));
        self.is_lost.store(!works, Ordering::Relaxed);
        works
    }

    /// Whether the store is not open, or the last probe has failed.
    pub(crate) fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed) || self.present.read().1.is_err()
    }

    /// Makes the server stop.
    pub(crate) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Relaxed)
    }

    /// The store, for one batch of deletions. A majority that was only cut off would otherwise
    /// delete the segments of the cluster that was recovered without it.
    pub(crate) async fn opened_to_delete(&self, node: NodeId) -> Result<Store, FsError> {
        let store = self.opened()?;
        if OwnerMark::stored(&store, node).await?.is_some_and(|mark| mark.is_retired()) {
            self.retire();
        }
        if self.is_retired() {
            return Err(FsError::unavailable("the cluster was recovered without this node"));
        }
        Ok(store)
    }
}

/// Opens and checks a store; returns it with the description that mounts get.
pub(crate) async fn open(mut info: MountInfo, is_founding: bool) -> Result<(Store, MountInfo), SegmentError> {
    let config = StoreConfig::from(&info);
    let environment = Environment::of_process().with_default_endpoint(info.server_endpoint.take());
    // Only the founder creates folders. Later, a missing folder may mean an unmounted disk.
    let store = match is_founding {
        true => Store::open_in(&config, environment).await?,
        false => Store::find_in(&config, environment).await?,
    };
    let is_written = |result: Result<(), SegmentError>| match result {
        Err(error @ SegmentError::Full { .. }) if !is_founding => {
            warn!(%error, "files can only be read and deleted");
            Ok(false)
        }
        result => result.map(|()| true),
    };
    is_written(store.check().await)?;
    info.has_identity = store.is_bucket() && is_written(store.claim(info.has_identity).await)?;
    info.server_endpoint = store.endpoint().map(Into::into);
    Ok((store, info))
}
