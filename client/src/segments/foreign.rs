//! Reads foreign segments: imported objects that stay in their buckets.
//!
//! Not here: copying them before a write (`file/write/copy_imported.rs`).
//!
//! Invariant: the description of a segment never changes, so it is cached without a lease.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use pando_segments::{Environment, ForeignBuckets, SegmentError};
use pando_types::foreign::ForeignObject;
use pando_types::limits::CHECKSUM_BLOCK_BYTES;
use pando_types::{Errno, SegmentId};

use crate::cache::recent::Recent;
use crate::segments::metadata::SegmentMetadata;
use crate::segments::store_waits::StoreWaits;

/// How many descriptions are remembered. Twice as many take 3 MB if their keys have usual lengths.
const OBJECTS_REMEMBERED: usize = 4096;
/// Reads are widened to blocks of the same size as in other segments, which the caches expect.
const BLOCK_BYTES: u64 = CHECKSUM_BLOCK_BYTES as u64;

/// The imported objects that a client reads.
pub(super) struct ForeignSegments {
    metadata: Arc<dyn SegmentMetadata>,
    buckets: ForeignBuckets,
    waits: StoreWaits,
    objects: Recent<SegmentId, Arc<ForeignObject>>,
}

impl ForeignSegments {
    pub(super) fn new(metadata: Arc<dyn SegmentMetadata>, waits: StoreWaits) -> ForeignSegments {
        let buckets = ForeignBuckets::new(Environment::of_process());
        ForeignSegments { metadata, buckets, waits, objects: Recent::new(OBJECTS_REMEMBERED) }
    }

    /// As [`pando_segments::Store::read_around`].
    pub(super) async fn read_around(&self, id: SegmentId, range: Range<u64>) -> Result<(u64, Bytes), SegmentError> {
        let object = self.describe(id).await?;
        if range.is_empty() || range.end > object.bytes {
            let why = format!("up to byte {}: it has {} bytes", range.end, object.bytes);
            return Err(SegmentError::OriginalUnreadable { object: object.to_string(), why });
        }
        let blocks = range.start - range.start % BLOCK_BYTES..object.bytes.min(range.end.next_multiple_of(BLOCK_BYTES));
        let read = self.waits.retry(|| self.try_read(id, &object, blocks.clone())).await;
        Ok((blocks.start, read.map_err(|error| ForeignBuckets::explain(&object, error))?))
    }

    /// Its error counts as an outage only if the bucket is away and still needed. A machine may
    /// never have had credentials for it.
    async fn try_read(&self, id: SegmentId, object: &ForeignObject, range: Range<u64>) -> Result<Bytes, SegmentError> {
        match self.buckets.try_read(object, range).await {
            Err(error) if error.is_transient() && self.metadata.foreign_object(id).await.is_ok() => Err(error),
            read => read.map_err(|error| ForeignBuckets::explain(object, error)),
        }
    }

    pub(super) fn known_length(&self, id: SegmentId) -> Option<u64> {
        Some(self.objects.find(&id)?.bytes)
    }

    pub(super) async fn describe(&self, id: SegmentId) -> Result<Arc<ForeignObject>, SegmentError> {
        if let Some(object) = self.objects.find(&id) {
            return Ok(object);
        }
        let object = Arc::new(self.metadata.foreign_object(id).await.map_err(|error| match error.errno {
            // The reader's content map is stale.
            Errno::ENOENT => SegmentError::Missing { segment: id, store: "of an import".to_owned() },
            _ => SegmentError::OriginalUnreadable {
                object: id.to_string(),
                why: format!("without its address: {error}"),
            },
        })?);
        self.objects.insert(id, object.clone());
        Ok(object)
    }
}
