//! Reads about single segments: which are worth a repack, and where imported ones are.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use pando_types::foreign::ForeignObject;
use pando_types::{Errno, Extent, Generation, InodeId, SegmentId, ShardId, SlotId, Snapshots};

use super::admin::{collect, each_slot_of, slots};
use super::history::SnapshotNeeds;
use crate::error::ReadError;
use crate::keys::segment::{self, Segment};
use crate::keys::{self, KeyKind, after, extent, foreign};
use crate::kv::View;

/// A page of the segments that are less than half alive.
#[derive(Debug, Default)]
pub struct SparseSegments {
    /// In key order, each with its live bytes.
    pub found: Vec<(SegmentId, u64)>,
    /// Where the next page starts. `None` on the last page.
    pub last: Option<SegmentId>,
}

/// Looks at up to `limit` segments after `last`.
pub fn sparse_segments(
    view: &impl View,
    shard: ShardId,
    last: Option<SegmentId>,
    limit: usize,
) -> Result<SparseSegments, ReadError> {
    let mut runs = slots(view, shard)?.runs().to_vec();
    runs.iter_mut().for_each(|(first, _)| *first = last.map_or(*first, |last| last.slot().max(*first)));
    let (mut page, mut left) = (SparseSegments::default(), limit);
    each_slot_of(view, &runs, |slot| {
        let prefix = keys::slot_prefix(slot, KeyKind::Segment);
        let from = last.filter(|last| last.slot() == slot).map_or(prefix.clone(), |last| after(&segment::key(last)));
        let parse = |key: &[u8], value: &[u8]| Ok((segment::parse(key)?, Segment::decode(value)?));
        for (id, record) in collect(view, &from, &after(&prefix), left, parse)? {
            left -= 1;
            page.last = (left == 0).then_some(id);
            let is_sparse = !id.is_foreign() && record.live < record.length.div_ceil(2);
            if is_sparse && super::logged_object(view, id)?.is_none() {
                page.found.push((id, record.live));
            }
        }
        Ok(left > 0)
    })?;
    Ok(page)
}

/// An extent of a live file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LiveExtent {
    pub inode: InodeId,
    pub extent: Extent,
    /// The generation in which it was written.
    pub birth: Generation,
}

/// The extents of these files that lie in these segments, in file order.
pub fn extents_in(
    view: &impl View,
    files: &BTreeSet<InodeId>,
    segments: &BTreeSet<SegmentId>,
) -> Result<Vec<LiveExtent>, ReadError> {
    let mut found = Vec::new();
    for file in files {
        found.extend(extents_with_prefix(view, &extent::prefix(*file), segments)?);
    }
    Ok(found)
}

/// The extents of any file of a slot that lie in these segments. Reads all extents of the slot.
pub fn extents_in_slot(
    view: &impl View,
    slot: SlotId,
    segments: &BTreeSet<SegmentId>,
) -> Result<Vec<LiveExtent>, ReadError> {
    extents_with_prefix(view, &keys::slot_prefix(slot, KeyKind::Extent), segments)
}

fn extents_with_prefix(
    view: &impl View,
    prefix: &[u8],
    segments: &BTreeSet<SegmentId>,
) -> Result<Vec<LiveExtent>, ReadError> {
    let mut found = Vec::new();
    let mut damage = None;
    view.scan_uncached(prefix, &after(prefix), &mut |key, value| {
        match extent::decode(key, value) {
            Ok((inode, extent, birth)) if segments.contains(&extent.segment) => {
                found.push(LiveExtent { inode, extent, birth });
            }
            Ok(_) => {}
            Err(error) => damage = Some(error),
        }
        ControlFlow::Continue(())
    })?;
    damage.map_or(Ok(found), |error| Err(error.into()))
}

/// The segments of those extents that one of `snapshots` shows too.
pub fn segments_in_snapshots(
    view: &impl View,
    shard: ShardId,
    snapshots: Snapshots,
    extents: &[LiveExtent],
) -> Result<BTreeSet<SegmentId>, ReadError> {
    let mut needs = SnapshotNeeds::new(view, shard, snapshots)?;
    let mut shown = BTreeSet::new();
    for LiveExtent { inode, extent, birth } in extents {
        if !shown.contains(&extent.segment) && needs.newest_with(*inode, *birth..=Generation::LAST)?.is_some() {
            shown.insert(extent.segment);
        }
    }
    Ok(shown)
}

/// Whether a file or a snapshot refers to a segment.
pub fn is_segment_live(view: &impl View, id: SegmentId) -> Result<bool, ReadError> {
    Ok(view.get(&segment::key(id))?.is_some())
}

/// The object that a foreign segment stands for. ENOENT.
pub fn foreign_object(view: &impl View, id: SegmentId) -> Result<ForeignObject, ReadError> {
    Ok(foreign::decode(&view.get(&foreign::key(id))?.ok_or(Errno::ENOENT)?)?)
}
