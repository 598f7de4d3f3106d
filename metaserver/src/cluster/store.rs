//! The object store as this node uses it. The store can be missing, and can move.
//!
//! Not here: recording its location and following a move (`server/store.rs`), deciding a move
//! (`store_move.rs`).

use pando_segments::{Environment, SegmentError, Store, StoreConfig};
use pando_types::FsError;
use pando_types::request::MountInfo;
use parking_lot::RwLock;
use tracing::warn;

/// The description of the store for mounts, with the opened store or the reason why it is not open.
pub struct NodeStore(RwLock<(MountInfo, Result<Store, String>)>);

impl NodeStore {
    pub fn new(info: MountInfo, store: Result<Store, String>) -> NodeStore {
        NodeStore(RwLock::new((info, store)))
    }

    pub(crate) fn replace(&self, info: MountInfo, store: Result<Store, String>) {
        *self.0.write() = (info, store);
    }

    pub(crate) fn info(&self) -> MountInfo {
        self.0.read().0.clone()
    }

    pub(crate) fn opened(&self) -> Result<Store, FsError> {
        self.0.read().1.clone().map_err(FsError::unavailable)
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
