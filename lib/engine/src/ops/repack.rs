//! Repack: points extents to a copy of their bytes, and joins those that become contiguous.
//!
//! Not here: choosing and copying (metaserver). Invariant: no file changes its bytes, size,
//! version or times.

use pando_types::command::{MovedExtent, NewSegment, Repack};
use pando_types::limits::{EXTENTS_PER_REPACK_MAX, SEGMENT_BYTES_MAX};
use pando_types::{Errno, Extent, FeatureLevel, InodeId, Reply};

use super::{OpError, extents, segments};
use crate::kv::View;
use crate::txn::Txn;

/// EINVAL; ESTALE if the segment's session has ended, since it may be collected at any moment.
pub(super) fn repack<V: View>(txn: &mut Txn<'_, V>, repack: &Repack) -> Result<Reply, OpError> {
    let NewSegment { id, length } = repack.segment;
    if !txn.owns(id.slot()) {
        return Ok(Reply::Elsewhere);
    }
    let is_valid = |MovedExtent { inode, from, segment_offset }: &MovedExtent| {
        let ends = [from.offset, from.segment_offset, *segment_offset].map(|at| at.checked_add(from.length));
        inode.slot() == id.slot()
            && from.length > 0
            && from.segment != id
            && matches!(ends, [Some(_), Some(_), Some(end)] if end <= length)
    };
    let is_bounded = length <= SEGMENT_BYTES_MAX as u64 && repack.moves.len() <= EXTENTS_PER_REPACK_MAX;
    if !is_bounded || id.is_foreign() || !repack.moves.iter().all(is_valid) || segments::is_known(txn, id)? {
        return Err(Errno::EINVAL.into());
    }
    if !txn.session_alive(id.session)? {
        return Err(Errno::ESTALE.into());
    }
    let joins = txn.level() >= FeatureLevel::JOINED_EXTENTS;
    let mut live = 0;
    let mut last: Option<(InodeId, Extent)> = None;
    for MovedExtent { inode, from, segment_offset } in &repack.moves {
        // A search would step back over each extent that this command has joined and deleted.
        let present = if extents::starting_at(txn, *inode, from.offset)? == Some(*from) {
            vec![*from]
        } else {
            extents::within(txn, *inode, (from.offset, from.end()), EXTENTS_PER_REPACK_MAX)?
        };
        for part in present.into_iter().filter(|part| from.clip(part.offset, part.end()) == Some(*part)) {
            let segment_offset = segment_offset + (part.offset - from.offset);
            let mut new = Extent { segment: id, segment_offset, ..part };
            if let Some((_, before)) = last.filter(|(file, before)| joins && file == inode && before.leads_to(new)) {
                new = Extent { length: before.length + new.length, ..before };
            }
            extents::replace(txn, *inode, &part, &new)?;
            last = Some((*inode, new));
            live += part.length;
        }
    }
    segments::add(txn, id, length, live);
    Ok(Reply::Done)
}
