//! Counts the live bytes of segments, which are the bytes that extents refer to.

use std::collections::BTreeSet;

use pando_types::{Extent, FeatureLevel, Generation, Reply, SegmentId};

use super::OpError;
use crate::effect::Effect;
use crate::error::{Corrupt, EngineError};
use crate::keys::logged;
use crate::keys::segment::{self, DeadSegment, Segment};
use crate::kv::View;
use crate::txn::Txn;

/// Whether a segment was committed before.
pub(super) fn is_known<V: View>(txn: &Txn<'_, V>, id: SegmentId) -> Result<bool, EngineError> {
    Ok(txn.get(&segment::key(id))?.is_some() || txn.get(&segment::dead_key(id))?.is_some())
}

/// Records a new segment. It is dead at once if it has no live bytes.
pub(super) fn add<V: View>(txn: &mut Txn<'_, V>, id: SegmentId, length: u64, live: u64) {
    if live == 0 {
        return mark_dead(txn, id, DeadSegment { length, died: None });
    }
    let birth = txn.generation();
    txn.put(segment::key(id), Segment { length, live, birth, is_lost: false }.encode());
}

/// Adds live bytes for a clone or a history record.
pub(super) fn share<V: View>(txn: &mut Txn<'_, V>, id: SegmentId, bytes: u64) -> Result<(), EngineError> {
    let wrong = || Corrupt(format!("segment {id} has extents and no live bytes"));
    let record = Segment::decode(&txn.get(&segment::key(id))?.ok_or_else(wrong)?)?;
    let live = record.live.saturating_add(bytes);
    let birth = birth_after_change(txn, &record);
    txn.put(segment::key(id), Segment { live, birth, ..record }.encode());
    Ok(())
}

/// Subtracts live bytes. The segment is dead when none are left.
pub(super) fn release<V: View>(txn: &mut Txn<'_, V>, id: SegmentId, bytes: u64) -> Result<(), EngineError> {
    let wrong = || Corrupt(format!("segment {id} has fewer live bytes than its extents"));
    let value = txn.get(&segment::key(id))?.ok_or_else(wrong)?;
    let record = Segment::decode(&value)?;
    let live = record.live.checked_sub(bytes).ok_or_else(wrong)?;
    if live > 0 {
        let birth = birth_after_change(txn, &record);
        txn.put(segment::key(id), Segment { live, birth, ..record }.encode());
        return Ok(());
    }
    txn.delete(segment::key(id));
    if id.is_logged() && txn.get(&logged::key(id))?.is_some() {
        // The store has nothing to delete.
        txn.delete(logged::key(id));
    } else {
        let is_in_a_point = birth_after_change(txn, &record) < txn.generation();
        let died = (is_in_a_point || txn.holds_segments).then(|| txn.generation());
        mark_dead(txn, id, DeadSegment { length: record.length, died });
    }
    Ok(())
}

fn birth_after_change<V: View>(txn: &Txn<'_, V>, record: &Segment) -> Generation {
    if txn.level() >= FeatureLevel::BACKUPS { record.birth } else { txn.generation() }
}

fn mark_dead<V: View>(txn: &mut Txn<'_, V>, id: SegmentId, record: DeadSegment) {
    txn.put(segment::dead_key(id), record.encode());
    txn.effect(Effect::SegmentDead(id));
}

/// Deletes the records of dead segments whose objects are deleted. Ignores other segments.
pub(super) fn forget<V: View>(txn: &mut Txn<'_, V>, segments: &[SegmentId]) -> Result<Reply, OpError> {
    for &id in segments {
        let key = segment::dead_key(id);
        if txn.owns(id.slot()) && txn.get(&key)?.is_some() {
            txn.delete(key);
            if id.is_foreign() {
                txn.delete(crate::keys::foreign::key(id));
            }
        }
    }
    Ok(Reply::Done)
}

/// Makes those of the sender's segments dead that have no record. Ignores other segments.
pub(super) fn abandon<V: View>(txn: &mut Txn<'_, V>, segments: &[SegmentId]) -> Result<Reply, OpError> {
    for &id in segments {
        if id.session == txn.client && txn.owns(id.slot()) && !is_known(txn, id)? {
            mark_dead(txn, id, DeadSegment { length: 0, died: None });
        }
    }
    Ok(Reply::Done)
}

/// Records that the sender has lost these staged segments. Ignores those of other sessions.
pub(super) fn lose<V: View>(txn: &mut Txn<'_, V>, segments: &[SegmentId]) -> Result<Reply, OpError> {
    for &id in segments {
        if id.session == txn.client && txn.owns(id.slot()) {
            set_lost(txn, id, true)?;
        }
    }
    Ok(Reply::Done)
}

/// Ignores a segment that is not live.
pub(super) fn set_lost<V: View>(txn: &mut Txn<'_, V>, id: SegmentId, is_lost: bool) -> Result<(), EngineError> {
    if let Some(record) = find(txn, id)?.filter(|record| record.is_lost != is_lost) {
        txn.put(segment::key(id), Segment { is_lost, ..record }.encode());
    }
    Ok(())
}

pub(super) fn any_is_lost<'e, V: View>(
    txn: &Txn<'_, V>,
    extents: impl IntoIterator<Item = &'e Extent>,
) -> Result<bool, EngineError> {
    let segments: BTreeSet<SegmentId> = extents.into_iter().map(|extent| extent.segment).collect();
    for id in segments {
        if find(txn, id)?.is_some_and(|record| record.is_lost) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn find<V: View>(txn: &Txn<'_, V>, id: SegmentId) -> Result<Option<Segment>, EngineError> {
    Ok(txn.get(&segment::key(id))?.map(|value| Segment::decode(&value)).transpose()?)
}
