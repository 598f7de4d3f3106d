//! Reads a segment from one store, which may be a staging folder.

use bytes::Bytes;
use pando_segments::{SegmentError, Store, Writer};
use pando_types::SegmentId;

use crate::group::read::SegmentRead;

/// Reads and verifies a whole segment, to store it once more.
pub(super) async fn rebuild_object(store: &Store, id: SegmentId) -> Result<Vec<Bytes>, SegmentError> {
    let (owners, length) = store.owners(id).await?;
    let mut data = store.read(id, 0..length).await?;
    let mut writer = Writer::new();
    for owner in owners {
        let at = writer.push(owner.inode, owner.file_offset, data.split_to(owner.length as usize));
        assert_eq!(at, u64::from(owner.segment_offset), "the owners of a segment have no gaps");
    }
    Ok(writer.finish().0)
}

pub(super) async fn read_blocks(store: &Store, read: &SegmentRead) -> Result<(u64, Bytes), SegmentError> {
    if read.is_near_end {
        store.read_to_end(read.segment, read.range.clone()).await
    } else {
        store.read_around(read.segment, read.range.clone()).await
    }
}
