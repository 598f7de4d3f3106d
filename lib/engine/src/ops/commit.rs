//! Commit: adds stored bytes to files, and sets their sizes and attributes.
//!
//! An inconsistent command or an invalid segment refuses the whole commit. A missing file fails
//! alone.
//! Invariants: extents end within the file's size. Appended bytes come after all earlier content.

use std::collections::{BTreeMap, BTreeSet};

use pando_types::command::{AttrChange, Commit, CommitContent, FileCommit, SetTime, WriteGuard};
use pando_types::limits::{
    EXTENTS_PER_COMMIT_MAX, FILE_BYTES_MAX, FILES_PER_COMMIT_MAX, INLINE_BYTES_MAX, SEGMENT_BYTES_MAX,
};
use pando_types::project::Amount;
use pando_types::{Attr, Errno, Extent, FileKind, InodeId, ProjectId, Reply, SegmentId, SessionId};

use self::growth::Part;
use super::quota::Growth;
use super::{OpError, damage, extents, late_removal, names, segments, setattr};
use crate::error::EngineError;
use crate::kv::View;
use crate::txn::Txn;

pub(super) mod growth;
pub(super) mod guard;

/// Bytes that this commit makes live, per segment.
type LiveBytes = BTreeMap<SegmentId, u64>;

/// EINVAL, EFBIG; ESTALE for segments of a session that has ended, since they may be collected any
/// moment. Per file: ENOENT, EISDIR, EINVAL, EAGAIN, EDQUOT.
pub(super) fn commit<V: View>(txn: &mut Txn<'_, V>, commit: &Commit) -> Result<Reply, OpError> {
    commit_guarded(txn, commit, &[], SessionId::LEADER)
}

/// Like [`commit`], with the guards of a session. Per file also ESTALE.
pub(super) fn commit_guarded<V: View>(
    txn: &mut Txn<'_, V>,
    commit: &Commit,
    guards: &[Option<WriteGuard>],
    session: SessionId,
) -> Result<Reply, OpError> {
    growth::require(txn, [Part::Commit(commit)].into_iter())?;
    commit_files(txn, commit, guards, session)
}

/// Like [`commit`], after [`growth::require`]. A file that exceeds an allowance gets EDQUOT.
pub(super) fn commit_within_allowance<V: View>(txn: &mut Txn<'_, V>, commit: &Commit) -> Result<Reply, OpError> {
    commit_files(txn, commit, &[], SessionId::LEADER)
}

/// Like [`commit_within_allowance`], with the guards of a session.
pub(super) fn commit_files<V: View>(
    txn: &mut Txn<'_, V>,
    commit: &Commit,
    guards: &[Option<WriteGuard>],
    session: SessionId,
) -> Result<Reply, OpError> {
    check(commit)?;
    for new in &commit.segments {
        if !txn.session_alive(new.id.session)? {
            return Err(Errno::ESTALE.into());
        }
        // A segment is committed once: after that it may die and be deleted.
        if segments::is_known(txn, new.id)? {
            return Err(Errno::EINVAL.into());
        }
    }
    let mut live = LiveBytes::new();
    let mut results = Vec::with_capacity(commit.files.len());
    for (at, file) in commit.files.iter().enumerate() {
        let result = match guards.get(at).copied().flatten() {
            Some(guard) => guard::commit(txn, file, guard, session, |txn| charge_and_commit(txn, file, &mut live)),
            None => charge_and_commit(txn, file, &mut live),
        };
        results.push(match result {
            Ok(attr) => Ok(attr),
            Err(OpError::Refused(errno)) => Err(errno),
            Err(other) => return Err(other),
        });
    }
    let left = segments_left_to_client(commit, &results);
    for new in commit.segments.iter().filter(|new| !left.contains(&new.id)) {
        segments::add(txn, new.id, new.length, live.remove(&new.id).unwrap_or(0));
    }
    Ok(Reply::Committed(results))
}

/// The uploaded segments that only files with a failed guard name. Their client may merge its
/// changes with the later ones, and commit these segments then.
fn segments_left_to_client(commit: &Commit, results: &[Result<Attr, Errno>]) -> BTreeSet<SegmentId> {
    let segments_of = |has_failed: bool| {
        let files =
            commit.files.iter().zip(results).filter(move |(_, result)| (**result == Err(Errno::ESTALE)) == has_failed);
        files.flat_map(|(file, _)| file.content.extents()).map(|extent| extent.segment)
    };
    let mut left = BTreeSet::from_iter(segments_of(true).filter(|segment| !segment.is_logged()));
    if !left.is_empty() {
        left = &left - &segments_of(false).collect();
    }
    left
}

fn charge_and_commit<V: View>(txn: &mut Txn<'_, V>, file: &FileCommit, live: &mut LiveBytes) -> Result<Attr, OpError> {
    let Some(old) = txn.head(file.inode)?.filter(|head| head.project != ProjectId::NONE) else {
        return commit_file(txn, file, live);
    };
    let most = Growth::new(old.project, Amount::bytes(growth::bytes_max(file)));
    let allowance = most.allowance(txn)?;
    if !most.amount.fits_in(allowance) && growth::bytes(txn, file)? > allowance.bytes {
        return Err(Errno::EDQUOT.into());
    }
    let attr = commit_file(txn, file, live)?;
    Growth::new(old.project, Amount::bytes(attr.allocated.saturating_sub(old.allocated))).spend(txn)?;
    Ok(attr)
}

/// Busy while a cross-shard change may be charging the file's present size to another project.
pub(super) fn refuse_moving<V: View>(txn: &Txn<'_, V>, id: InodeId) -> Result<(), OpError> {
    if !txn.projects().is_empty() && txn.locks().is_inode_locked(id) { Err(OpError::Busy) } else { Ok(()) }
}

/// The checks that need no state.
fn check(commit: &Commit) -> Result<(), Errno> {
    let files: BTreeSet<_> = commit.files.iter().map(|file| file.inode).collect();
    let mut segment_space: BTreeMap<SegmentId, (u64, u64)> = BTreeMap::new();
    for new in &commit.segments {
        if new.length == 0
            || new.length > SEGMENT_BYTES_MAX as u64
            || segment_space.insert(new.id, (new.length, 0)).is_some()
        {
            return Err(Errno::EINVAL);
        }
    }
    if files.len() != commit.files.len() || files.len() > FILES_PER_COMMIT_MAX {
        return Err(Errno::EINVAL);
    }
    let mut ranges = 0;
    for file in &commit.files {
        ranges += check_file(file, &mut segment_space)?;
    }
    if ranges > EXTENTS_PER_COMMIT_MAX { Err(Errno::EINVAL) } else { Ok(()) }
}

/// Returns the number of punched ranges and extents.
fn check_file(file: &FileCommit, segment_space: &mut BTreeMap<SegmentId, (u64, u64)>) -> Result<usize, Errno> {
    if file.size > FILE_BYTES_MAX {
        return Err(Errno::EFBIG);
    }
    if file.punch.iter().any(|range| range.length == 0 || range.offset.checked_add(range.length).is_none()) {
        return Err(Errno::EINVAL);
    }
    if file.content.inline().len() > INLINE_BYTES_MAX {
        return Err(Errno::EINVAL);
    }
    let mut end = 0;
    for extent in file.content.extents() {
        if extent.segment.slot() != file.inode.slot() {
            return Err(Errno::EINVAL);
        }
        end = check_extent(extent, end, segment_space)?;
    }
    let alone = file.cut.is_none() && file.punch.is_empty();
    match &file.content {
        CommitContent::AppendedInline(_) if !alone => Err(Errno::EINVAL),
        CommitContent::Appended { from, length, .. }
            if *length == 0 || from.checked_add(*length).is_none_or(|to| end > to) =>
        {
            Err(Errno::EINVAL)
        }
        content => Ok(file.punch.len() + content.extents().len()),
    }
}

/// Returns the end of the extent. `from` is the end of the previous extent.
fn check_extent(extent: &Extent, from: u64, segment_space: &mut BTreeMap<SegmentId, (u64, u64)>) -> Result<u64, Errno> {
    let (length, used) = segment_space.get_mut(&extent.segment).ok_or(Errno::EINVAL)?;
    let segment_end = extent.segment_offset.checked_add(extent.length).ok_or(Errno::EINVAL)?;
    let end = extent.offset.checked_add(extent.length).ok_or(Errno::EFBIG)?;
    if extent.length == 0 || extent.offset < from || segment_end > *length || extent.length > *length - *used {
        return Err(Errno::EINVAL);
    }
    *used += extent.length;
    if end > FILE_BYTES_MAX { Err(Errno::EFBIG) } else { Ok(end) }
}

/// Commits one file, using the time at which the client changed it.
fn commit_file<V: View>(txn: &mut Txn<'_, V>, file: &FileCommit, live: &mut LiveBytes) -> Result<Attr, OpError> {
    let now = txn.now();
    if let (Some(changed), Some(old)) = (file.changed, txn.head(file.inode)?)
        && changed > old.ctime
    {
        txn.set_now(changed.min(now));
    }
    let done = commit_file_now(txn, file, live);
    txn.set_now(now);
    done
}

fn commit_file_now<V: View>(txn: &mut Txn<'_, V>, file: &FileCommit, live: &mut LiveBytes) -> Result<Attr, OpError> {
    let id = file.inode;
    let old = txn.head(id)?.ok_or(Errno::ENOENT)?;
    match old.kind {
        FileKind::File => {}
        FileKind::Directory => return Err(Errno::EISDIR.into()),
        _ => return Err(Errno::EINVAL.into()),
    }
    if !file.moved {
        late_removal::refuse_change(txn, id, &old)?;
    }
    if file.base.is_some_and(|base| base != old.version) && !damage::is_only_reported(file, &old) {
        return Err(Errno::EAGAIN.into());
    }
    check_end(file, old.size)?;
    if old.is_damaged() && !file.moved {
        damage::repair_by_commit(txn, file)?;
    }
    let mut size = old.size;
    if let Some(cut) = file.cut.filter(|cut| *cut < size) {
        extents::clear(txn, id, cut, u64::MAX)?;
        size = cut;
        txn.inode_mut(id)?.head.size = size;
    }
    for range in &file.punch {
        extents::clear(txn, id, range.offset, range.end())?;
    }
    let written = put_content(txn, file, &mut size, live)?;
    size = size.max(file.size);
    let rewritten = written || file.cut.is_some() || !file.punch.is_empty();
    let changed = rewritten && !file.moved || size != old.size;
    let now = txn.now();
    let head = &mut txn.inode_mut(id)?.head;
    head.size = size;
    if changed {
        head.version += 1;
        head.ctime = now;
        setattr::content_changed(txn, id)?;
    }
    let mtime = file.change.mtime.or(changed.then_some(SetTime::Now));
    setattr::change(txn, id, &AttrChange { mtime, ..file.change })?;
    Ok(names::existing_head(txn, id)?.attr(id))
}

/// Checks that the appended bytes fit within the size limits.
fn check_end(file: &FileCommit, size: u64) -> Result<(), Errno> {
    let end = end_before_append(file, size.min(file.cut.unwrap_or(u64::MAX)));
    let ends_within = |length: u64, most: u64| end.checked_add(length).is_some_and(|end| end <= most);
    match &file.content {
        CommitContent::Appended { length, .. } if !ends_within(*length, FILE_BYTES_MAX) => Err(Errno::EFBIG),
        CommitContent::AppendedInline(data) if !ends_within(data.len() as u64, INLINE_BYTES_MAX as u64) => {
            Err(Errno::EAGAIN)
        }
        _ => Ok(()),
    }
}

/// The end of a file of `size` bytes after everything in the commit that is not appended.
fn end_before_append(file: &FileCommit, size: u64) -> u64 {
    let placed = match &file.content {
        CommitContent::Appended { extents, from, .. } => {
            extents.iter().filter_map(|extent| extent.clip(0, *from)).next_back().map_or(0, Extent::end)
        }
        _ => 0,
    };
    size.max(file.size).max(placed)
}

/// Writes the content and updates `size`. Returns whether there was any content.
fn put_content<V: View>(
    txn: &mut Txn<'_, V>,
    file: &FileCommit,
    size: &mut u64,
    live: &mut LiveBytes,
) -> Result<bool, EngineError> {
    let id = file.inode;
    match &file.content {
        CommitContent::Inline(data) => {
            extents::put_inline(txn, id, data)?;
            *size = data.len() as u64;
            Ok(true)
        }
        CommitContent::AppendedInline(data) => {
            *size = end_before_append(file, *size);
            extents::append_inline(txn, id, *size, data)?;
            *size += data.len() as u64;
            Ok(!data.is_empty())
        }
        CommitContent::Extents(new) => {
            put_extents(txn, id, new, size, live)?;
            Ok(!new.is_empty())
        }
        CommitContent::Appended { extents, from, length } => {
            let end = end_before_append(file, *size);
            for extent in extents {
                if let Some(placed) = extent.clip(0, *from) {
                    put_extents(txn, id, &[placed], size, live)?;
                }
                if let Some(appended) = extent.clip(*from, u64::MAX) {
                    let offset = appended.offset - from + end;
                    put_extents(txn, id, &[Extent { offset, ..appended }], size, live)?;
                }
            }
            *size = end + length;
            Ok(true)
        }
    }
}

fn put_extents<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    new: &[Extent],
    size: &mut u64,
    live: &mut LiveBytes,
) -> Result<(), EngineError> {
    extents::put_all(txn, id, new)?;
    for extent in new {
        *live.entry(extent.segment).or_default() += extent.length;
        *size = (*size).max(extent.end());
    }
    Ok(())
}
