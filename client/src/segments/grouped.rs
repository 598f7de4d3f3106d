//! What a member of a cache group serves: the segments in the store and on its staging disk.
//!
//! Not here: the group itself (`group.rs`), and joining it (`file/cache_group.rs`).

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use pando_segments::{SegmentError, Store};
use pando_types::SegmentId;
use pando_types::cache_group::MemberId;
use pando_types::cache_group::message::{PieceId, PieceRange};

use super::{Membership, Segments, read_blocks};
use crate::group::read::SegmentRead;
use crate::group::{CacheGroup, SegmentSource, SourceBytes};

impl Segments {
    /// The source of a new group. It does not refer to that group, which owns it.
    pub(crate) fn group_source(&self) -> Arc<Segments> {
        Arc::new(Segments { group: Arc::default(), ..self.clone() })
    }

    /// Reads go through the group from now on.
    pub(crate) fn enter_group(&self, membership: Membership) {
        self.staging.iter().for_each(|staging| staging.enter_group(&membership.group));
        self.group.get_or_init(|| membership);
    }

    /// Reads the first bytes of a piece from the store, and drops them.
    pub(crate) async fn try_stored(&self, piece: PieceId, bytes: u64) -> Result<(), SegmentError> {
        let end = bytes.try_into().expect("the bytes are within one piece");
        self.read_stored(PieceRange { piece, start: 0, end, is_near_end: true }).await.map(drop)
    }
}

impl Membership {
    pub(crate) fn new(group: &Arc<CacheGroup>) -> Membership {
        Membership { group: group.clone(), _stop: group.stop.clone().drop_guard() }
    }
}

fn read_of(range: PieceRange) -> SegmentRead {
    SegmentRead {
        segment: range.piece.segment,
        range: range.in_segment(),
        is_near_end: range.is_near_end,
        is_direct: true,
    }
}

/// The read has cached the length.
async fn with_length(store: &Store, segment: SegmentId, bytes: Bytes) -> Result<SourceBytes, SegmentError> {
    Ok(SourceBytes { bytes, segment_bytes: store.length(segment).await? })
}

impl SegmentSource for Segments {
    fn read_stored(&self, range: PieceRange) -> BoxFuture<'_, Result<SourceBytes, SegmentError>> {
        Box::pin(async move {
            let mut read = read_of(range);
            if !read.segment.is_foreign() {
                return with_length(&self.store, read.segment, self.fetch_stored(&read).await?.1).await;
            }
            let segment_bytes = self.foreign.describe(read.segment).await?.bytes;
            read.range.end = read.range.end.min(segment_bytes);
            Ok(SourceBytes { bytes: self.fetch_stored(&read).await?.1, segment_bytes })
        })
    }

    fn read_staged(&self, range: PieceRange) -> BoxFuture<'_, Option<SourceBytes>> {
        Box::pin(async move {
            let disk = self.disk(range.piece.segment)?;
            let (_, bytes) = read_blocks(disk, &read_of(range)).await.ok()?;
            with_length(disk, range.piece.segment, bytes).await.ok()
        })
    }

    fn is_staged(&self, segment: SegmentId) -> bool {
        self.disk(segment).is_some()
    }

    fn takes_copy(&self, object_bytes: u64) -> bool {
        self.staging.as_ref().is_some_and(|staging| staging.takes_copy(object_bytes))
    }

    fn keep_copy(&self, segment: SegmentId, object: Bytes, writer: MemberId) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let Some(staging) = &self.staging else { return false };
            staging.keep_copy(segment, object, writer).await
        })
    }

    fn drop_copy(&self, segment: SegmentId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(staging) = &self.staging {
                staging.drop_copy(segment).await;
            }
        })
    }
}
