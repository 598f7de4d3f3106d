//! Records the data that files have lost, and ends those records when the data is replaced.
//!
//! Not here: marks in other shards, and finding the marks that are outdated (metaserver).
//! Invariant: a damaged file and a marked directory gain no ancestor. So the marks that were set at
//! the time of the damage cover the file's ancestors for as long as it lasts.

use std::collections::BTreeSet;

use pando_types::attr::FIRST_VERSION;
use pando_types::command::{CommitContent, DamageChange, DamageMark, FileCommit};
use pando_types::damage::LOST_RANGES_MAX;
use pando_types::limits::EXTENTS_PER_COMMIT_MAX;
use pando_types::{Errno, Extent, FileKind, FileRange, InodeId, RangeSet, Reply};

use super::{OpError, extents, names, segments};
use crate::error::{Corrupt, EngineError, ReadError};
use crate::keys::damage::{self, FileDamage};
use crate::keys::inode::{DAMAGED, Head};
use crate::keys::{after, damage_mark};
use crate::kv::View;
use crate::read;
use crate::txn::Txn;

/// The limit of ranges in a record, at 16 bytes each. It is far above that of a report, because
/// a repair in random order splits the ranges, and filling the gaps would undo it.
const RECORDED_RANGES_MAX: usize = 64 * LOST_RANGES_MAX;
/// Stands for unsaved data that is appended. It lies beyond the end of any file.
const UNSAVED_APPEND: (u64, u64) = (u64::MAX - 1, u64::MAX);

/// EIO if the inode is a damaged file, or may have one below it.
pub(super) fn refuse_damaged(head: &Head) -> Result<(), Errno> {
    if head.is_damaged() { Err(Errno::EIO) } else { Ok(()) }
}

/// ENOENT; EINVAL for the wrong kind of inode; ENODATA; EAGAIN.
pub(super) fn change<V: View>(txn: &mut Txn<'_, V>, id: InodeId, change: &DamageChange) -> Result<Reply, OpError> {
    if !txn.owns(id.slot()) {
        return Ok(Reply::Elsewhere);
    }
    let head = names::head(txn, id)?.ok_or(Errno::ENOENT)?;
    match (change, head.kind) {
        (DamageChange::Dropped(ranges), FileKind::File) => {
            let range = |range: &FileRange| (range.offset, range.offset.saturating_add(range.length));
            return record_dropped(txn, id, ranges.iter().map(range).collect());
        }
        (DamageChange::Unsaved { offset, version }, FileKind::File) => {
            if *version != head.version {
                return Err(Errno::EAGAIN.into());
            }
            let range = offset.map_or(UNSAVED_APPEND, |offset| (offset, offset.saturating_add(1)));
            return record_dropped(txn, id, RangeSet::from_iter([range]));
        }
        (DamageChange::Accept, FileKind::File) if head.is_damaged() => store(txn, id, FileDamage::default())?,
        (DamageChange::Accept, _) => return Err(Errno::ENODATA.into()),
        (DamageChange::Audited { missing, stored }, FileKind::File) => record_audit(txn, id, missing, stored)?,
        (DamageChange::Mark { file }, FileKind::Directory) => mark(txn, id, *file)?,
        (DamageChange::Unmark(marks), FileKind::Directory) => unmark(txn, id, marks)?,
        _ => return Err(Errno::EINVAL.into()),
    }
    Ok(Reply::Done)
}

fn record_dropped<V: View>(txn: &mut Txn<'_, V>, id: InodeId, dropped: RangeSet) -> Result<Reply, OpError> {
    if dropped.is_empty() {
        return Err(Errno::EINVAL.into());
    }
    mark(txn, id, id)?;
    let mut damage = load(txn, id)?;
    // An append that is dropped gets a position, where it can be written again.
    damage.dropped.remove(UNSAVED_APPEND.0, UNSAVED_APPEND.1);
    damage.dropped.merge(&dropped);
    store(txn, id, damage)?;
    let head = &mut txn.inode_mut(id)?.head;
    // So a client knows without a request that a new file has no dropped data.
    head.version = head.version.max(FIRST_VERSION + 1);
    Ok(Reply::Inode(head.attr(id)))
}

fn record_audit<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    missing: &[Extent],
    stored: &[Extent],
) -> Result<(), OpError> {
    let missing_ranges = ranges_in_use(txn, id, missing)?;
    if !missing_ranges.is_empty() {
        mark(txn, id, id)?;
    }
    for extent in stored {
        segments::set_lost(txn, extent.segment, false)?;
    }
    let mut damage = load(txn, id)?;
    for (from, to) in ranges_in_use(txn, id, stored)?.iter() {
        damage.unstored.remove(from, to);
    }
    damage.unstored.merge(&missing_ranges);
    Ok(store(txn, id, damage)?)
}

/// The parts of these extents for which the file still needs their segments.
fn ranges_in_use<V: View>(txn: &Txn<'_, V>, id: InodeId, audited: &[Extent]) -> Result<RangeSet, EngineError> {
    let mut ranges = RangeSet::default();
    for extent in audited {
        let range = (extent.offset, extent.offset.saturating_add(extent.length));
        for present in extents::within(txn, id, range, EXTENTS_PER_COMMIT_MAX)? {
            if present.segment == extent.segment {
                ranges.insert(present.offset, present.end());
            }
        }
    }
    Ok(ranges)
}

/// Marks this shard's directories at and above `start`. Busy while one of them may be moving.
fn mark<V: View>(txn: &mut Txn<'_, V>, start: InodeId, file: InodeId) -> Result<(), OpError> {
    let directories: BTreeSet<InodeId> = match read::ancestors(txn, txn.slots(), start) {
        Ok(ancestors) => ancestors.local,
        Err(ReadError::Kv(error)) => return Err(EngineError::from(error).into()),
        Err(other) => return Err(Corrupt(other.to_string()).into()),
    };
    if directories.iter().any(|directory| txn.locks().is_inode_locked(*directory)) {
        return Err(OpError::Busy);
    }
    for directory in directories {
        let key = damage_mark::key(directory, file);
        let earlier = txn.get(&key)?.map(|value| damage_mark::decode(&value)).transpose()?.unwrap_or(0);
        // The time tells this mark from one that was removed before.
        let stamp = txn.now().0.unsigned_abs().max(earlier.saturating_add(1));
        txn.put(key, damage_mark::encode(stamp));
        set_flag(txn, directory, true)?;
    }
    Ok(())
}

fn unmark<V: View>(txn: &mut Txn<'_, V>, directory: InodeId, marks: &[DamageMark]) -> Result<(), EngineError> {
    for mark in marks {
        let key = damage_mark::key(directory, mark.file);
        if txn.get(&key)? == Some(damage_mark::encode(mark.stamp)) {
            txn.delete(key);
        }
    }
    let prefix = damage_mark::prefix(directory);
    let has_marks = !txn.scan(&prefix, &after(&prefix), 1, |_, _| Ok(()))?.is_empty();
    set_flag(txn, directory, has_marks)
}

/// Whether a commit to a new file finds another version only because damage was reported. Refusing
/// it would delete its segments. Inline content is refused, and returns with the ranges it repairs.
pub(super) fn is_only_reported(commit: &FileCommit, head: &Head) -> bool {
    let is_reported = head.is_damaged() && head.version == FIRST_VERSION + 1 && head.size == 0;
    is_reported && commit.base == Some(FIRST_VERSION) && !matches!(commit.content, CommitContent::Inline(_))
}

/// Ends the damage in the ranges that a commit replaces. Appended data replaces no dropped data.
/// Inline content repeats old bytes, so its sender names the written ranges as punched.
pub(super) fn repair_by_commit<V: View>(txn: &mut Txn<'_, V>, commit: &FileCommit) -> Result<(), EngineError> {
    let appended_from = if let CommitContent::Appended { from, .. } = commit.content { from } else { u64::MAX };
    let written = commit.content.extents().iter().map(|extent| (extent.offset, extent.end().min(appended_from)));
    let punched = commit.punch.iter().map(|range| (range.offset, range.end()));
    let cut = commit.cut.map(|cut| (cut, u64::MAX));
    let appended = match commit.content {
        CommitContent::Appended { .. } | CommitContent::AppendedInline(_) => Some(UNSAVED_APPEND),
        _ => None,
    };
    repair(txn, commit.inode, written.chain(punched).chain(cut).chain(appended))
}

/// Ends the damage in ranges that are written again or truncated.
pub(super) fn repair<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    ranges: impl IntoIterator<Item = (u64, u64)>,
) -> Result<(), EngineError> {
    if !names::existing_head(txn, id)?.is_damaged() {
        return Ok(());
    }
    let mut damage = load(txn, id)?;
    for (from, to) in ranges {
        damage.dropped.remove(from, to);
        damage.unstored.remove(from, to);
    }
    store(txn, id, damage)
}

fn load<V: View>(txn: &Txn<'_, V>, id: InodeId) -> Result<FileDamage, EngineError> {
    Ok(txn.get(&damage::key(id))?.map(|value| FileDamage::decode(&value)).transpose()?.unwrap_or_default())
}

fn store<V: View>(txn: &mut Txn<'_, V>, id: InodeId, mut damage: FileDamage) -> Result<(), EngineError> {
    damage.dropped.coarsen(RECORDED_RANGES_MAX);
    damage.unstored.coarsen(RECORDED_RANGES_MAX);
    if damage.is_empty() {
        txn.delete(damage::key(id));
    } else {
        txn.put(damage::key(id), damage.encode());
    }
    set_flag(txn, id, !damage.is_empty())
}

fn set_flag<V: View>(txn: &mut Txn<'_, V>, id: InodeId, is_damaged: bool) -> Result<(), EngineError> {
    if names::existing_head(txn, id)?.is_damaged() != is_damaged {
        txn.inode_mut(id)?.head.flags ^= DAMAGED;
    }
    Ok(())
}
