//! The objects `CLUSTER/OWNER-NODE`, by which each node marks the store as in use.
//!
//! Not here: their content, and the decision which data directory owns the store (metaserver).

use bytes::Bytes;
use object_store::GetRange;
use object_store::path::Path;
use pando_types::NodeId;

use super::Store;
use super::objects::RequestFailure;
use crate::error::SegmentError;

/// The most bytes that are read of a mark.
const MARK_BYTES_MAX: u64 = 4096;

impl Store {
    /// The node's mark, if there is one.
    pub async fn owner_mark(&self, node: NodeId) -> Result<Option<Bytes>, SegmentError> {
        let objects = self.objects().interactive();
        match objects.read(&self.owner_key(node), GetRange::Bounded(0..MARK_BYTES_MAX)).await {
            Ok(part) => Ok(Some(part.bytes)),
            // An empty object has no such range.
            Err(RequestFailure::Missing | RequestFailure::Short) => Ok(None),
            Err(failure) => Err(objects.to_error(failure)),
        }
    }

    /// Replaces the node's mark durably.
    pub async fn put_owner_mark(&self, node: NodeId, mark: Bytes) -> Result<(), SegmentError> {
        let objects = self.objects().interactive();
        objects
            .without_hedging()
            .put(&self.owner_key(node), vec![mark])
            .await
            .map_err(|failure| objects.to_error(failure))
    }

    fn owner_key(&self, node: NodeId) -> Path {
        self.cluster.clone().join(format!("OWNER-{node}"))
    }
}
