//! Reads for the leader and the collectors: totals, sessions, snapshots and pending work.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use pando_types::access_key::{AccessKey, AccessKeyId};
use pando_types::holdings::Holdings;
use pando_types::intent::{Decided, IntentId};
use pando_types::limits::{SCHEDULES_MAX, SNAPSHOTS_MAX, STAGED_SESSIONS_MAX};
use pando_types::request::Totals;
use pando_types::shard_map::ShardMap;
use pando_types::staging::is_lost;
use pando_types::{
    Generation, InodeId, NamedSnapshot, Schedule, SegmentId, SessionId, ShardId, SlotId, Snapshots, Timestamp,
};

use crate::error::{Corrupt, ReadError};
use crate::keys::ended_session::{self, EndedSession};
use crate::keys::segment::DeadSegment;
use crate::keys::shard::{self, ShardState};
use crate::keys::slots::{self, Slots};
use crate::keys::usage::{self, SlotUsage};
use crate::keys::{
    self, KeyKind, PREFIX_BYTES, after, intent, orphan, schedule, segment, session, shard_map, snapshot_name,
    snapshots, staged,
};
use crate::kv::View;

/// Sums over a shard; zeros before its first entry.
pub fn totals(view: &impl View, shard: ShardId) -> Result<Totals, ReadError> {
    let Some(value) = view.get(&shard::state_key(shard))? else { return Ok(Totals::default()) };
    let state = ShardState::decode(&value)?;
    Ok(Totals { inodes: state.inodes, bytes: state.bytes })
}

/// The shard map. `None` if this store has no replica of shard 0 that has received a map.
pub fn shard_map(view: &impl View) -> Result<Option<ShardMap>, ReadError> {
    Ok(view.get(&shard_map::key())?.map(|value| shard_map::decode(&value)).transpose()?)
}

/// The sessions with staged segments, each with its staging folder. Only in shard 0.
pub fn staged(view: &impl View) -> Result<Vec<(SessionId, String)>, ReadError> {
    let mut records = staged_records(view)?;
    records.retain(|(_, location)| !is_lost(location));
    Ok(records)
}

/// The sessions whose committed segments may not all be in the store. Only in shard 0.
pub fn unstored_sessions(view: &impl View) -> Result<Vec<SessionId>, ReadError> {
    Ok(Vec::from_iter(staged_records(view)?.into_iter().map(|(session, _)| session)))
}

pub(super) fn staged_records(view: &impl View) -> Result<Vec<(SessionId, String)>, ReadError> {
    let (prefix, end) = (staged::prefix(), after(&staged::prefix()));
    let parse = |key: &[u8], value: &[u8]| Ok((staged::parse(&key[PREFIX_BYTES..])?, staged::decode(value)?));
    collect(view, &prefix, &end, STAGED_SESSIONS_MAX, parse)
}

/// The sessions that are open, in order.
pub fn sessions(view: &impl View, shard: ShardId) -> Result<Vec<SessionId>, ReadError> {
    let prefix = session::prefix(shard);
    collect(view, &prefix, &after(&prefix), usize::MAX, |key, _| session::parse(&key[PREFIX_BYTES..]))
}

/// The open sessions, each with what it may hold in the shard.
pub fn all_holdings(view: &impl View, shard: ShardId) -> Result<Vec<(SessionId, Holdings)>, ReadError> {
    let prefix = session::prefix(shard);
    collect(view, &prefix, &after(&prefix), usize::MAX, |key, value| {
        Ok((session::parse(&key[PREFIX_BYTES..])?, session::Session::decode(value)?.holdings()))
    })
}

/// What a session may hold in the shard. `None` if it is not open.
pub fn holdings(view: &impl View, shard: ShardId, id: SessionId) -> Result<Option<Holdings>, ReadError> {
    let Some(value) = view.get(&session::key(shard, id))? else { return Ok(None) };
    Ok(Some(session::Session::decode(&value)?.holdings()))
}

/// The open sessions, each with the time at which it came to the shard.
pub fn session_times(view: &impl View, shard: ShardId) -> Result<Vec<(SessionId, Timestamp)>, ReadError> {
    let prefix = session::prefix(shard);
    collect(view, &prefix, &after(&prefix), usize::MAX, |key, value| {
        Ok((session::parse(&key[PREFIX_BYTES..])?, session::Session::decode(value)?.opened))
    })
}

/// Up to `limit` ended sessions from `first` on, in order.
pub fn ended_sessions(
    view: &impl View,
    shard: ShardId,
    first: SessionId,
    limit: usize,
) -> Result<Vec<(SessionId, EndedSession)>, ReadError> {
    collect(view, &ended_session::key(shard, first), &after(&ended_session::prefix(shard)), limit, |key, value| {
        Ok((session::parse(&key[PREFIX_BYTES..])?, EndedSession::decode(value)?))
    })
}

/// Up to `limit` orphans that have no holder or whose session has ended, in slot order.
pub fn free_orphans(view: &impl View, shard: ShardId, limit: usize) -> Result<Vec<InodeId>, ReadError> {
    let mut free = Vec::new();
    let parse = |key: &[u8], _: &[u8]| orphan::parse_index(key);
    each_slot(view, shard, |slot| {
        let end = after(&orphan::index_prefix(slot, SessionId(u64::MAX)));
        let mut holder = Some(SessionId::LEADER);
        while let Some(from) = holder.filter(|_| free.len() < limit) {
            let first = collect(view, &orphan::index_prefix(slot, from), &end, 1, parse)?;
            let Some(&(found, _)) = first.first() else { break };
            if found == SessionId::LEADER || view.get(&session::key(shard, found))?.is_none() {
                let prefix = orphan::index_prefix(slot, found);
                let orphans = collect(view, &prefix, &after(&prefix), limit - free.len(), parse)?;
                free.extend(orphans.into_iter().map(|(_, inode)| inode));
            }
            holder = found.0.checked_add(1).map(SessionId);
        }
        Ok(free.len() < limit)
    })?;
    Ok(free)
}

/// Segments that nothing refers to, at most `limit`.
pub fn dead_segments(view: &impl View, shard: ShardId, limit: usize) -> Result<Vec<SegmentId>, ReadError> {
    Ok(dead_records(view, shard, None, limit)?.into_iter().map(|(id, _)| id).collect())
}

/// Up to `limit` dead segments that follow the segment `last`.
pub fn dead_records(
    view: &impl View,
    shard: ShardId,
    last: Option<SegmentId>,
    limit: usize,
) -> Result<Vec<(SegmentId, DeadSegment)>, ReadError> {
    let unread = Slots::of([(last.map_or(SlotId(0), SegmentId::slot), SlotId(SlotId::COUNT - 1))]);
    let parse = |key: &[u8], value: &[u8]| Ok((segment::parse(key)?, DeadSegment::decode(value)?));
    let mut dead = Vec::new();
    each_slot_of(view, slots(view, shard)?.intersection(&unread).runs(), |slot| {
        let prefix = keys::slot_prefix(slot, KeyKind::DeadSegment);
        let from =
            last.filter(|last| last.slot() == slot).map_or(prefix.clone(), |last| after(&segment::dead_key(last)));
        dead.extend(collect(view, &from, &after(&prefix), limit - dead.len(), parse)?);
        Ok(dead.len() < limit)
    })?;
    Ok(dead)
}

/// The records of those of `ids` that are dead.
pub fn dead_records_of(view: &impl View, ids: &[SegmentId]) -> Result<Vec<(SegmentId, DeadSegment)>, ReadError> {
    let mut dead = Vec::new();
    for id in ids {
        if let Some(value) = view.get(&segment::dead_key(*id))? {
            dead.push((*id, DeadSegment::decode(&value)?));
        }
    }
    Ok(dead)
}

/// Up to `limit` segments that files or snapshots refer to, with their lengths. They belong to the
/// inclusive range of `slots`, and follow the segment `last`. Those that are in the log and not in
/// the store are left out.
pub fn live_segments(
    view: &impl View,
    slots: (SlotId, SlotId),
    last: Option<SegmentId>,
    limit: usize,
) -> Result<Vec<(SegmentId, u64)>, ReadError> {
    let mut live = Vec::new();
    let parse = |key: &[u8], value: &[u8]| Ok((segment::parse(key)?, segment::Segment::decode(value)?.length));
    each_slot_of(view, &[(last.map_or(slots.0, SegmentId::slot), slots.1)], |slot| {
        let prefix = keys::slot_prefix(slot, KeyKind::Segment);
        let mut last = last.filter(|last| last.slot() == slot);
        while live.len() < limit {
            let from = last.map_or(prefix.clone(), |last| after(&segment::key(last)));
            let page = collect(view, &from, &after(&prefix), limit - live.len(), parse)?;
            let Some((end, _)) = page.last() else { break };
            last = Some(*end);
            for (id, length) in page {
                if super::logged_object(view, id)?.is_none() {
                    live.push((id, length));
                }
            }
        }
        Ok(live.len() < limit)
    })?;
    Ok(live)
}

/// Up to `limit` detached directories from each slot.
pub fn detached(view: &impl View, shard: ShardId, limit: usize) -> Result<Vec<InodeId>, ReadError> {
    let mut directories = Vec::new();
    each_slot(view, shard, |slot| {
        let prefix = keys::slot_prefix(slot, KeyKind::Detached);
        directories.extend(collect(view, &prefix, &after(&prefix), limit, |key, _| Ok(keys::owner(key)?.0))?);
        Ok(true)
    })?;
    Ok(directories)
}

/// An S3 key. ENOENT.
pub fn access_key(view: &impl View, id: AccessKeyId) -> Result<AccessKey, ReadError> {
    Ok(keys::access_key::decode(&view.get(&keys::access_key::key(id))?.ok_or(pando_types::Errno::ENOENT)?)?)
}

/// All S3 keys.
pub fn access_keys(view: &impl View) -> Result<Vec<(AccessKeyId, AccessKey)>, ReadError> {
    let prefix = keys::access_key::prefix();
    collect(view, &prefix, &after(&prefix), usize::MAX, |key, value| {
        Ok((keys::access_key::parse(&key[prefix.len()..])?, keys::access_key::decode(value)?))
    })
}

/// Calls `visit` for each slot of the shard that has records, until it returns false.
pub(super) fn each_slot(
    view: &impl View,
    shard: ShardId,
    visit: impl FnMut(SlotId) -> Result<bool, ReadError>,
) -> Result<(), ReadError> {
    each_slot_of(view, slots(view, shard)?.runs(), visit)
}

pub(super) fn each_slot_of(
    view: &impl View,
    runs: &[(SlotId, SlotId)],
    mut visit: impl FnMut(SlotId) -> Result<bool, ReadError>,
) -> Result<(), ReadError> {
    for (first, last) in runs {
        let end = (last.0 + 1).to_be_bytes();
        let mut next = first.0;
        while next <= last.0 {
            let mut found = None;
            view.scan(&next.to_be_bytes(), &end, &mut |key, _| {
                found = key.first_chunk().map(|slot| u32::from_be_bytes(*slot));
                ControlFlow::Break(())
            })?;
            let Some(slot) = found else { break };
            if !visit(SlotId(slot))? {
                return Ok(());
            }
            next = slot + 1;
        }
    }
    Ok(())
}

/// The inodes and bytes of a shard that only snapshots hold.
pub fn snapshot_usage(view: &impl View, shard: ShardId) -> Result<Totals, ReadError> {
    let mut sum = Totals::default();
    each_slot(view, shard, |slot| {
        let stored = view.get(&usage::snapshot_usage_key(slot))?.map(|value| SlotUsage::decode(&value)).transpose()?;
        let SlotUsage { inodes, bytes } = stored.unwrap_or_default();
        (sum.inodes, sum.bytes) = (sum.inodes + inodes, sum.bytes + bytes);
        Ok(true)
    })?;
    Ok(sum)
}

/// The inodes and bytes of a slot.
pub fn usage(view: &impl View, slot: SlotId) -> Result<SlotUsage, ReadError> {
    Ok(view.get(&usage::key(slot))?.map(|value| SlotUsage::decode(&value)).transpose()?.unwrap_or_default())
}

/// The usage of each of a shard's slots that has records.
pub fn slot_usages(view: &impl View, shard: ShardId) -> Result<BTreeMap<SlotId, SlotUsage>, ReadError> {
    let mut usages = BTreeMap::new();
    each_slot(view, shard, |slot| {
        usages.insert(slot, usage(view, slot)?);
        Ok(true)
    })?;
    Ok(usages)
}

/// The snapshots of these directories, or all if none is named, by directory and name; in the state
/// of shard 0.
pub fn named_snapshots(view: &impl View, of: &[InodeId]) -> Result<Vec<NamedSnapshot>, ReadError> {
    let mut found = Vec::new();
    let mut prefixes: Vec<Vec<u8>> = of.iter().map(|directory| snapshot_name::prefix(*directory)).collect();
    if of.is_empty() {
        prefixes.push(snapshot_name::all());
    }
    for prefix in prefixes {
        let parse = |key: &[u8], value: &[u8]| snapshot_name::decode(&key[PREFIX_BYTES..], value);
        found.extend(collect(view, &prefix, &after(&prefix), SNAPSHOTS_MAX - found.len(), parse)?);
    }
    Ok(found)
}

/// A uid for each snapshot that is charged to an ordinary user; in the state of shard 0.
pub fn snapshot_owners(view: &impl View) -> Result<Vec<u32>, ReadError> {
    let prefix = keys::snapshot_owner::prefix();
    collect(view, &prefix, &after(&prefix), SNAPSHOTS_MAX, |_, value| keys::snapshot_owner::decode(value))
}

/// The schedules of snapshots, by directory and name; in the state of shard 0.
pub fn schedules(view: &impl View) -> Result<Vec<Schedule>, ReadError> {
    let prefix = schedule::prefix();
    let parse = |key: &[u8], value: &[u8]| schedule::decode(&key[PREFIX_BYTES..], value);
    collect(view, &prefix, &after(&prefix), SCHEDULES_MAX, parse)
}

/// A shard's copy of the list of snapshots.
pub fn snapshots(view: &impl View, shard: ShardId) -> Result<Snapshots, ReadError> {
    Ok(view.get(&snapshots::key(shard))?.map(|value| snapshots::decode(&value)).transpose()?.unwrap_or_default())
}

/// The generation that a shard is in.
pub fn generation(view: &impl View, shard: ShardId) -> Result<Generation, ReadError> {
    let state = view.get(&shard::state_key(shard))?.map(|value| ShardState::decode(&value)).transpose()?;
    Ok(state.map_or(Generation::FIRST, |state| state.generation))
}

/// The coordinator's record of a decided or aborted attempt.
pub fn decided(view: &impl View, shard: ShardId, intent: IntentId) -> Result<Option<Decided>, ReadError> {
    let value = view.get(&intent::decided_key(shard, intent))?;
    Ok(value.map(|value| intent::decode_decided(&value)).transpose()?)
}

/// The shards that have a state in this store, applied up to some mark.
pub fn shards(view: &impl View) -> Result<Vec<ShardId>, ReadError> {
    shards_with(view, KeyKind::Applied)
}

/// The shards whose replicas on this node are not completely deleted yet.
pub fn removed_shards(view: &impl View) -> Result<Vec<ShardId>, ReadError> {
    shards_with(view, KeyKind::Removed)
}

fn shards_with(view: &impl View, kind: KeyKind) -> Result<Vec<ShardId>, ReadError> {
    let prefix = keys::slot_prefix(SlotId(keys::SHARD_SLOT), kind);
    let wrong = |id| Corrupt(format!("there is a record of shard {id}, which is not a valid shard id"));
    collect(view, &prefix, &after(&prefix), usize::MAX, |key, _| {
        let (_, _, id, _) = keys::split(key)?;
        u32::try_from(id).map(ShardId).map_err(|_| wrong(id))
    })
}

/// The slots that a shard owns.
pub fn slots(view: &impl View, shard: ShardId) -> Result<Slots, ReadError> {
    Ok(view.get(&slots::key(shard))?.map(|value| Slots::decode(&value)).transpose()?.unwrap_or_default())
}

/// Returns those of `segments` that have a live or dead record, or whose session is open and may
/// still commit them.
pub fn segments_in_use(view: &impl View, shard: ShardId, segments: &[SegmentId]) -> Result<Vec<SegmentId>, ReadError> {
    let mut in_use = Vec::new();
    for &id in segments {
        if view.get(&session::key(shard, id.session))?.is_some()
            || view.get(&segment::key(id))?.is_some()
            || view.get(&segment::dead_key(id))?.is_some()
        {
            in_use.push(id);
        }
    }
    Ok(in_use)
}

/// Up to `limit` records of a range, parsed from key and value.
pub(crate) fn collect<T>(
    view: &impl View,
    from: &[u8],
    to: &[u8],
    limit: usize,
    parse: impl Fn(&[u8], &[u8]) -> Result<T, Corrupt>,
) -> Result<Vec<T>, ReadError> {
    let mut found = Vec::new();
    let mut damage: Option<Corrupt> = None;
    view.scan(from, to, &mut |key, value| {
        if found.len() == limit {
            return ControlFlow::Break(());
        }
        match parse(key, value) {
            Ok(item) => found.push(item),
            Err(error) => damage = Some(error),
        }
        if damage.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    damage.map_or(Ok(found), |error| Err(error.into()))
}
