//! Reads about segments whose objects are in the state and not in the store.

use pando_types::{Extent, InodeId, SegmentId, ShardId};

use super::admin::{collect, each_slot};
use crate::error::ReadError;
use crate::keys::{self, KeyKind, after, extent, logged, segment};
use crate::kv::View;

/// Up to `limit` logged segments in key order, each with the size of its object.
pub fn logged_segments(view: &impl View, shard: ShardId, limit: usize) -> Result<Vec<(SegmentId, u64)>, ReadError> {
    let mut found = Vec::new();
    let parse = |key: &[u8], value: &[u8]| Ok((segment::parse(key)?, logged::decode(value)?.len() as u64));
    each_slot(view, shard, |slot| {
        let prefix = keys::slot_prefix(slot, KeyKind::Logged);
        found.extend(collect(view, &prefix, &after(&prefix), limit - found.len(), parse)?);
        Ok(found.len() < limit)
    })?;
    Ok(found)
}

/// The object of a segment, while it is in the state.
pub fn logged_object(view: &impl View, id: SegmentId) -> Result<Option<Vec<u8>>, ReadError> {
    if !id.is_logged() {
        return Ok(None);
    }
    let value = view.get(&logged::key(id))?;
    Ok(value.as_deref().map(logged::decode).transpose()?.map(<[u8]>::to_vec))
}

/// Whether a range of a file lies at this place of its segment. It may span several extents,
/// because a reader joins those that follow each other.
pub fn has_extent(view: &impl View, inode: InodeId, part: &Extent) -> Result<bool, ReadError> {
    let mut at = part.offset;
    loop {
        let last = view.last(&extent::prefix(inode), &extent::key(inode, at.saturating_add(1)))?;
        let Some((key, value)) = last else { return Ok(false) };
        let (_, found, _) = extent::decode(&key, &value)?;
        let overlap = found.clip(at, part.end());
        if overlap.is_none() || overlap != part.clip(at, found.end()) {
            return Ok(false);
        }
        at = found.end();
        if at >= part.end() {
            return Ok(true);
        }
    }
}
