//! Refuses a commit that comes too late, and keeps the write history that this needs.
//!
//! Invariant: a commit with a guard never overwrites a later change of another session.

use std::ops::Range;

use pando_types::attr::FIRST_VERSION;
use pando_types::command::{FileCommit, WriteGuard};
use pando_types::{Attr, Errno, InodeId, RangeSet, SessionId};

use crate::error::EngineError;
use crate::keys::write_history::{self, WriteHistory};
use crate::keys::written_range::WrittenRange;
use crate::kv::View;
use crate::ops::OpError;
use crate::read;
use crate::txn::Txn;

/// Runs `apply` if the guard holds. ENOENT, ESTALE.
pub(super) fn commit<V: View>(
    txn: &mut Txn<'_, V>,
    file: &FileCommit,
    guard: WriteGuard,
    session: SessionId,
    apply: impl FnOnce(&mut Txn<'_, V>) -> Result<Attr, OpError>,
) -> Result<Attr, OpError> {
    let head = txn.head(file.inode)?.ok_or(Errno::ENOENT)?;
    // The sender of an outdated base makes its commit anew.
    let is_outdated = file.base.is_some_and(|base| !read::has_same_content(&head, base));
    let changed_since = guard.since.filter(|since| !read::has_same_content(&head, *since));
    if is_outdated || changed_since.is_none() && !guard.is_shared {
        return apply(txn);
    }
    let mut ranges = file.replaced_ranges();
    if let Some(since) = changed_since
        && !ranges.is_empty()
        && !read::history_spares(txn, file.inode, &ranges, since..head.version, session)?
    {
        return Err(Errno::ESTALE.into());
    }
    // Another client may have to compare its mapped pages with the bytes that this overwrites.
    txn.holds_segments = file.cut.is_none();
    let applied = apply(txn);
    txn.holds_segments = false;
    let attr = applied?;
    if attr.version > head.version {
        if file.content.appends() && ranges.is_empty() {
            record_append(txn, file.inode, head.size..attr.size, head.version..attr.version)?;
        } else if file.content.appends() {
            ranges.insert(head.size, attr.size);
        }
        record(txn, file.inode, &ranges, attr.version, session)?;
        // The ranges from before a gap stay. They are older than any guard that the history serves.
        let current = read::write_history(txn, file.inode)?.filter(|history| history.last == head.version);
        let first = current.map_or(head.version, |history| history.first);
        txn.put(write_history::key(file.inode), WriteHistory { first, last: attr.version }.encode());
    }
    Ok(attr)
}

/// Consecutive appends share one record without a session, so that a log's history stays short.
fn record_append<V: View>(
    txn: &mut Txn<'_, V>,
    file: InodeId,
    bytes: Range<u64>,
    versions: Range<u64>,
) -> Result<(), EngineError> {
    let last = read::written_ranges(txn, file, bytes.start.saturating_sub(1)..bytes.start, 1)?.pop();
    let continued = last.filter(|last| last.session == SessionId::LEADER && last.version == versions.start);
    let start = continued.map_or(bytes.start, |last| last.start);
    if start < bytes.end {
        record(txn, file, &RangeSet::from_iter([(start, bytes.end)]), versions.end, SessionId::LEADER)?;
    }
    Ok(())
}

fn record<V: View>(
    txn: &mut Txn<'_, V>,
    file: InodeId,
    ranges: &RangeSet,
    version: u64,
    session: SessionId,
) -> Result<(), EngineError> {
    for old in read::written_ranges_in(txn, file, ranges)? {
        txn.delete(old.key(file));
        let mut start = old.start;
        for (from, to) in ranges.within(old.start, old.end).chain([(old.end, old.end)]) {
            if start < from {
                let rest = WrittenRange { start, end: from, ..old };
                txn.put(rest.key(file), rest.encode());
            }
            start = to;
        }
    }
    for (start, end) in ranges.iter() {
        let new = WrittenRange { start, end, version, session };
        txn.put(new.key(file), new.encode());
    }
    Ok(())
}

pub(in crate::ops) fn has_history<V: View>(txn: &mut Txn<'_, V>, id: InodeId) -> Result<bool, EngineError> {
    let was_written = txn.head(id)?.is_some_and(|head| head.version > FIRST_VERSION);
    Ok(was_written && read::write_history(txn, id)?.is_some())
}

/// Deletes the write history of a free orphan, as far as the budget of records lasts. Returns
/// whether it is gone.
pub(in crate::ops) fn forget<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    budget: &mut usize,
) -> Result<bool, EngineError> {
    if !has_history(txn, id)? {
        return Ok(true);
    }
    for range in read::written_ranges(txn, id, 0..u64::MAX, *budget)? {
        txn.delete(range.key(id));
        *budget -= 1;
    }
    if *budget > 0 {
        txn.delete(write_history::key(id));
    }
    Ok(*budget > 0)
}
