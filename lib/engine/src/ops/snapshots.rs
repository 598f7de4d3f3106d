//! Snapshots: shard 0 creates, deletes and schedules them, and other shards receive the list. Each
//! shard drops the history that no snapshot needs.

use pando_types::interim::{AdoptedGenerations, generation_of_root};
use pando_types::limits::{
    SCHEDULE_NAME_BYTES_MAX, SCHEDULES_MAX, SNAPSHOTS_MAX, SNAPSHOTS_PER_USER_MAX, SNAPSHOTS_RESERVED,
    USER_SNAPSHOTS_MAX,
};
use pando_types::{
    Errno, FeatureLevel, FileName, Generation, InodeId, Reply, Schedule, ShardId, SlotId, Snapshot, Snapshots,
};

use super::{OpError, interim, segments};
use crate::keys::{PREFIX_BYTES, after, extent, history, inode, owner, schedule, snapshot_name, snapshot_owner};
use crate::kv::View;
use crate::txn::Txn;

/// EEXIST, ENOSPC; EINVAL outside shard 0; EDQUOT if `user` has no share left. Busy while a
/// cross-shard change is prepared here.
pub(super) fn create<V: View>(
    txn: &mut Txn<'_, V>,
    directory: InodeId,
    name: &FileName,
    user: Option<u32>,
) -> Result<Reply, OpError> {
    if txn.shard() != ShardId(0) {
        return Err(Errno::EINVAL.into());
    }
    let key = snapshot_name::key(directory, name);
    if txn.get(&key)?.is_some() {
        return Err(Errno::EEXIST.into());
    }
    let known = txn.snapshots().clone();
    let mut generation = txn.generation();
    if txn.level() >= FeatureLevel::INTERIM_SNAPSHOTS {
        generation = generation_of_root(generation);
    }
    if known.live.len() >= SNAPSHOTS_MAX || generation >= Generation::LAST || known.version == u64::MAX {
        return Err(Errno::ENOSPC.into());
    }
    if let Some(uid) = user {
        let prefix = snapshot_owner::prefix();
        let owners =
            txn.scan(&prefix, &after(&prefix), USER_SNAPSHOTS_MAX, |_, value| snapshot_owner::decode(value))?;
        if !has_share(uid, &owners, known.live.len()) {
            return Err(Errno::EDQUOT.into());
        }
    }
    if !txn.advance_generation(generation.next()) {
        return Err(OpError::Busy);
    }
    let live = known.live.into_iter().chain([Snapshot { generation, directory }]).collect();
    txn.set_snapshots(Snapshots { version: known.version.saturating_add(1), upto: generation, live });
    txn.put(key, snapshot_name::encode(generation, txn.now()));
    if let Some(uid) = user {
        txn.put(snapshot_owner::key(generation), snapshot_owner::encode(uid));
    }
    if txn.level() >= FeatureLevel::INTERIM_SNAPSHOTS {
        interim::update(txn, |known| _ = known.unconfirmed.insert(Snapshot { generation, directory }))?;
    }
    Ok(Reply::Snapshot(generation))
}

/// ENOENT.
pub(super) fn confirm<V: View>(txn: &mut Txn<'_, V>, snapshot: Snapshot) -> Result<Reply, OpError> {
    if !txn.snapshots().include(snapshot) {
        return Err(Errno::ENOENT.into());
    }
    interim::update(txn, |known| _ = known.unconfirmed.remove(&snapshot))?;
    Ok(Reply::Done)
}

/// ENOSPC; EINVAL outside shard 0. Busy while a cross-shard change is prepared here.
pub(super) fn end_generation<V: View>(txn: &mut Txn<'_, V>) -> Result<Reply, OpError> {
    if txn.shard() != ShardId(0) {
        return Err(Errno::EINVAL.into());
    }
    let generation = txn.generation();
    let known = txn.snapshots().clone();
    if generation == Generation::LAST || known.version == u64::MAX {
        return Err(Errno::ENOSPC.into());
    }
    if !txn.advance_generation(generation.next()) {
        return Err(OpError::Busy);
    }
    txn.set_snapshots(Snapshots { version: known.version + 1, upto: generation, ..known });
    Ok(Reply::Snapshot(generation))
}

/// Whether a user may make another snapshot. `owners` has a uid for each snapshot of a user.
pub(super) fn has_share(uid: u32, owners: &[u32], total: usize) -> bool {
    owners.iter().filter(|owner| **owner == uid).count() < SNAPSHOTS_PER_USER_MAX
        && owners.len() < USER_SNAPSHOTS_MAX
        && total < SNAPSHOTS_MAX - SNAPSHOTS_RESERVED
}

/// ENOENT; EBUSY for the last snapshot of a directory with a schedule; EINVAL outside shard 0.
pub(super) fn delete<V: View>(txn: &mut Txn<'_, V>, directory: InodeId, name: &FileName) -> Result<Reply, OpError> {
    if txn.shard() != ShardId(0) {
        return Err(Errno::EINVAL.into());
    }
    let key = snapshot_name::key(directory, name);
    let value = txn.get(&key)?.ok_or(Errno::ENOENT)?;
    let gone = snapshot_name::decode(&key[PREFIX_BYTES..], &value)?.snapshot;
    // The last snapshot prevents the removal of a directory that has a schedule.
    if !has_more(txn, &snapshot_name::prefix(directory), 1)? && has_more(txn, &schedule::prefix_of(directory), 0)? {
        return Err(Errno::EBUSY.into());
    }
    let mut snapshots = txn.snapshots().clone();
    snapshots.version += 1;
    snapshots.live.retain(|snapshot| *snapshot != gone);
    txn.set_snapshots(snapshots);
    txn.delete(snapshot_owner::key(gone.generation));
    txn.delete(key);
    Ok(Reply::Done)
}

/// Whether more than `count` keys begin with a prefix.
fn has_more<V: View>(txn: &Txn<'_, V>, prefix: &[u8], count: usize) -> Result<bool, OpError> {
    Ok(txn.scan(prefix, &after(prefix), count + 1, |_, _| Ok(()))?.len() > count)
}

/// ENOENT for a directory without a snapshot; ENOSPC; EINVAL outside shard 0, for an interval of 0,
/// or for a name that is too long.
pub(super) fn schedule<V: View>(txn: &mut Txn<'_, V>, new: &Schedule) -> Result<Reply, OpError> {
    if txn.shard() != ShardId(0) || new.every == 0 || new.name.as_bytes().len() > SCHEDULE_NAME_BYTES_MAX {
        return Err(Errno::EINVAL.into());
    }
    let key = schedule::key(new.directory, &new.name);
    if new.keep == 0 {
        txn.delete(key);
        return Ok(Reply::Done);
    }
    if !has_more(txn, &snapshot_name::prefix(new.directory), 0)? {
        return Err(Errno::ENOENT.into());
    }
    if txn.get(&key)?.is_none() && has_more(txn, &schedule::prefix(), SCHEDULES_MAX - 1)? {
        return Err(Errno::ENOSPC.into());
    }
    txn.put(key, schedule::encode(new));
    Ok(Reply::Done)
}

/// Stores a newer list. Busy while a cross-shard change is prepared here. EINVAL in shard 0 if it
/// has named snapshots, because it is the source of the list.
pub(super) fn set<V: View>(
    txn: &mut Txn<'_, V>,
    snapshots: &Snapshots,
    adopted: &AdoptedGenerations,
) -> Result<Reply, OpError> {
    if snapshots.version <= txn.snapshots().version {
        return Ok(Reply::Done);
    }
    if txn.shard() == ShardId(0) && has_more(txn, &snapshot_name::all(), 0)? {
        return Err(Errno::EINVAL.into());
    }
    if !txn.advance_generation(snapshots.upto.next()) {
        return Err(OpError::Busy);
    }
    interim::receive_list(txn, snapshots, adopted)
}

/// EINVAL for a key that is not in the form of the history index. Ignores missing records.
pub(super) fn drop_history<V: View>(txn: &mut Txn<'_, V>, records: &[Vec<u8>]) -> Result<Reply, OpError> {
    // The records may have been created earlier in this batch.
    txn.save_pending_versions()?;
    let parsed: Result<Vec<_>, _> = records.iter().map(|key| history::parse_index(key)).collect();
    for (record, last) in parsed.map_err(|_| Errno::EINVAL)? {
        // A split may have moved the slot since the leader listed the record.
        let slot = record.first_chunk().map(|slot| SlotId(u32::from_be_bytes(*slot)));
        if !slot.is_some_and(|slot| txn.owns(slot)) {
            continue;
        }
        let key = history::key(&record, last);
        let Some(value) = txn.get(&key)? else { continue };
        let (lost_bytes, stored) = history::decode(&value)?;
        if extent::is_key(&record) {
            let (_, extent, _) = extent::decode(&record, stored)?;
            segments::release(txn, extent.segment, extent.length)?;
        }
        txn.delete(key);
        txn.delete(history::index_key(&record, last));
        let (id, _) = owner(&record)?;
        let is_gone = inode::is_key(&record) && txn.head(id)?.is_none() && !txn.has_history(id)?;
        if is_gone || lost_bytes > 0 {
            let kept = txn.snapshot_usage_mut(id.slot())?;
            kept.inodes = kept.inodes.saturating_sub(is_gone.into());
            kept.bytes = kept.bytes.saturating_sub(lost_bytes);
        }
    }
    Ok(Reply::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_together_leave_snapshots_for_root() {
        let owners: Vec<u32> = (0..USER_SNAPSHOTS_MAX as u32).collect();
        assert!(has_share(7, &owners[1..], owners.len()) && !has_share(7, &owners, owners.len()));
        let open = SNAPSHOTS_MAX - SNAPSHOTS_RESERVED;
        assert!(has_share(7, &[], open - 1) && !has_share(7, &[], open));
    }
}
