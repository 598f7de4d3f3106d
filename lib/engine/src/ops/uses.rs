//! Adds the reports of clients to the lists of directories and of jobs, and removes old records.
//!
//! Invariants: a list never has more entries than its limit. A command examines more records for
//! expiry than it can add, so expired records cannot pile up. The inodes do not change.

use std::time::Duration;

use pando_types::limits::{HEAT_DAYS, JOB_DIRECTORIES_MAX, JOB_INPUTS_MAX, JOBS_PER_DIRECTORY_MAX, USE_DAYS};
use pando_types::note::Note;
use pando_types::uses::{DayHeat, DirectoryUse, NamedJob, UseKey, UseListHead, UseRecord};
use pando_types::{InodeId, Reply, SlotId, Timestamp};

use super::{OpError, note};
use crate::error::EngineError;
use crate::keys::{self, KeyKind, after, uses};
use crate::kv::View;
use crate::txn::Txn;

/// A full list loses the oldest of so many entries. Their order is that of a hash.
const EVICTION_SAMPLE: usize = 16;
/// The records that are examined for expiry for each reported use, which adds two at most.
const SWEPT_PER_USE: usize = 4;

/// Adds to the lists of directories. Skips a directory that is gone.
pub(super) fn record<V: View>(
    txn: &mut Txn<'_, V>,
    job: Option<&NamedJob>,
    directories: &[InodeId],
    reported: &[DirectoryUse],
) -> Result<Reply, OpError> {
    for (directory, used) in directories.iter().zip(reported) {
        if !is_own_directory(txn, *directory)? {
            continue;
        }
        let used = used.until(txn.now());
        let place = UseKey { directory: *directory, list: 0, entry: 0 };
        let mut head = read_head(txn, place)?.unwrap_or_default();
        head.used_at = head.used_at.max(used.last());
        if let Some(read) = used.read {
            note::annotate(txn, &[*directory], &[Note::ReadAt(read.last)])?;
            add_heat(&mut head.days, DayHeat::day_of(read.last), &used);
        }
        let is_named = job.map_or(Ok(false), |job| add_job(txn, *directory, &mut head, job, used))?;
        if !is_named {
            head.unnamed_read_at = head.unnamed_read_at.max(used.read.map(|read| read.last));
        }
        write(txn, place, &UseRecord::Head(head));
    }
    if let Some(slot) = directories.first().map(|first| first.slot()).filter(|slot| txn.owns(*slot)) {
        sweep(txn, slot, directories.len())?;
    }
    Ok(Reply::Done)
}

/// Adds to the list of a job. A full list keeps its first entries, which say what the job began
/// from.
pub(super) fn index<V: View>(
    txn: &mut Txn<'_, V>,
    job: &NamedJob,
    reported: &[(InodeId, DirectoryUse)],
) -> Result<Reply, OpError> {
    if !is_own_directory(txn, job.root)? {
        return Ok(Reply::Done);
    }
    let place = UseKey { directory: job.root, list: job.number(), entry: 0 };
    let mut head = read_head(txn, place)?.unwrap_or(UseListHead { job: Some(job.clone()), ..Default::default() });
    if head.job.as_ref() != Some(job) {
        return Ok(Reply::Done);
    }
    for (directory, used) in reported.iter().filter(|(directory, _)| directory.0 != 0) {
        let place = UseKey { entry: directory.0, ..place };
        let mut used = DirectoryUse { opens: 0, read_bytes: 0, ..used.until(txn.now()) };
        head.used_at = head.used_at.max(used.last());
        head.has_written |= used.written.is_some();
        if let Some(UseRecord::Directory(old)) = read(txn, place)? {
            used.add(&old);
        } else if head.entries < if used.written.is_some() { JOB_DIRECTORIES_MAX } else { JOB_INPUTS_MAX } {
            head.entries += 1;
        } else {
            head.is_cut = true;
            continue;
        }
        write(txn, place, &UseRecord::Directory(used));
    }
    write(txn, place, &UseRecord::Head(head));
    sweep(txn, job.root.slot(), reported.len())?;
    Ok(Reply::Done)
}

fn is_own_directory<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<bool, EngineError> {
    Ok(txn.owns(id.slot()) && txn.head(id)?.is_some_and(|head| head.is_dir()))
}

fn read<V: View>(txn: &Txn<'_, V>, place: UseKey) -> Result<Option<UseRecord>, EngineError> {
    Ok(txn.get(&uses::key(place))?.as_deref().map(uses::decode).transpose()?)
}

fn read_head<V: View>(txn: &Txn<'_, V>, place: UseKey) -> Result<Option<UseListHead>, EngineError> {
    let Some(UseRecord::Head(head)) = read(txn, UseKey { entry: 0, ..place })? else { return Ok(None) };
    Ok(Some(head))
}

fn write<V: View>(txn: &mut Txn<'_, V>, place: UseKey, record: &UseRecord) {
    txn.put(uses::key(place), uses::encode(record));
}

fn add_heat(days: &mut Vec<DayHeat>, day: i64, used: &DirectoryUse) {
    let at = days.partition_point(|heat| heat.day < day);
    if days.get(at).is_none_or(|heat| heat.day != day) {
        days.insert(at, DayHeat { day, opens: 0, read_bytes: 0 });
    }
    days[at].opens = days[at].opens.saturating_add(used.opens);
    days[at].read_bytes = days[at].read_bytes.saturating_add(used.read_bytes);
    let newest = days[days.len() - 1].day;
    days.retain(|heat| heat.day > newest - HEAT_DAYS);
}

/// Returns false if another job has the same number.
fn add_job<V: View>(
    txn: &mut Txn<'_, V>,
    directory: InodeId,
    head: &mut UseListHead,
    job: &NamedJob,
    mut used: DirectoryUse,
) -> Result<bool, EngineError> {
    let place = UseKey { directory, list: 0, entry: job.number() };
    match read(txn, place)? {
        Some(UseRecord::Job(stored, old)) if stored == *job => used.add(&old),
        Some(_) => return Ok(false),
        None if head.entries < JOBS_PER_DIRECTORY_MAX => head.entries += 1,
        None => {
            evict_near(txn, place)?;
            head.is_cut = true;
        }
    }
    write(txn, place, &UseRecord::Job(job.clone(), used));
    Ok(true)
}

/// Removes an old entry of a directory's list. A writer goes only after the readers.
fn evict_near<V: View>(txn: &mut Txn<'_, V>, place: UseKey) -> Result<(), EngineError> {
    let middle = uses::key(place);
    let mut sample = txn.scan(&middle, &uses::list_end(place.directory, 0), EVICTION_SAMPLE, uses::parse)?;
    let first = uses::key(UseKey { entry: 1, ..place });
    sample.extend(txn.scan(&first, &middle, EVICTION_SAMPLE - sample.len(), uses::parse)?);
    let worth = |record: &UseRecord| match record {
        UseRecord::Job(_, used) => Some((used.written.is_some(), used.last())),
        _ => None,
    };
    if let Some((oldest, _)) = sample.iter().min_by_key(|(_, record)| worth(record)) {
        txn.delete(uses::key(*oldest));
    }
    Ok(())
}

/// Examines the next records of a slot. The position is kept under an id that no inode has.
fn sweep<V: View>(txn: &mut Txn<'_, V>, slot: SlotId, reported: usize) -> Result<(), EngineError> {
    let own = UseKey { directory: InodeId::new(slot, 0), list: 0, entry: 0 };
    let start = UseKey { entry: 1, ..own };
    let from = if let Some(UseRecord::Sweep(from)) = read(txn, own)? { from } else { start };
    let count = SWEPT_PER_USE * (reported + 1);
    let mut found =
        txn.scan(&uses::key(from), &after(&keys::slot_prefix(slot, KeyKind::Use)), count + 1, uses::parse)?;
    let next = found.get(count).map_or(start, |(place, _)| *place);
    found.truncate(count);
    // A head comes before its entries, and may go only after them.
    for (place, record) in found.into_iter().rev() {
        remove_if_expired(txn, place, &record)?;
    }
    if next != from {
        write(txn, own, &UseRecord::Sweep(next));
    }
    Ok(())
}

fn remove_if_expired<V: View>(txn: &mut Txn<'_, V>, place: UseKey, record: &UseRecord) -> Result<(), EngineError> {
    let Some(mut head) = read_head(txn, place)? else { return Ok(()) };
    let now = txn.now();
    let is_older = |time: Timestamp, days: i64| time.plus(Duration::from_secs(86_400 * days as u64)) < now;
    // The list of a job that has written nothing is part of no lineage.
    let is_useless = head.job.is_some() && !head.has_written && is_older(head.used_at, HEAT_DAYS);
    let has_ended = is_useless || is_older(head.used_at, USE_DAYS) || txn.head(place.directory)?.is_none();
    match record {
        UseRecord::Head(_) if has_ended && head.entries == 0 => txn.delete(uses::key(place)),
        UseRecord::Job(_, used) | UseRecord::Directory(used) if has_ended || is_older(used.last(), USE_DAYS) => {
            txn.delete(uses::key(place));
            head.entries = head.entries.saturating_sub(1);
            write(txn, UseKey { entry: 0, ..place }, &UseRecord::Head(head));
        }
        _ => {}
    }
    Ok(())
}
