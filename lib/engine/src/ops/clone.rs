//! Cloning: files share stored bytes instead of copying them, as with `ioctl_ficlonerange(2)`.
//!
//! Ranges with inline data are refused, because copying them is as cheap.
//! Invariant: a segment's live bytes are the sum of its extents, so a shared segment lives until
//! its last extent is removed.

use pando_types::command::{AttrChange, CloneFiles, CloneRange, SetTime};
use pando_types::limits::{ENTRY_BYTES_MAX, EXTENTS_PER_COMMIT_MAX, FILE_BYTES_MAX};
use pando_types::project::Amount;
use pando_types::{Errno, Extent, FileKind, Generation, InodeId, ProjectId, Reply};

use super::names::{self, DentryPosition};
use super::quota::Growth;
use super::{OpError, commit, damage, extents, late_removal, segments, setattr, xattr};
use crate::error::EngineError;
use crate::keys::inode::{self, Head, Inode};
use crate::keys::{after, xattr as xattrs};
use crate::kv::View;
use crate::read::SnapshotView;
use crate::txn::Txn;

/// Clones a range. If `snapshot` is set, the source is read from the snapshot of that generation.
/// ENOENT, EFBIG; EINVAL for a non-regular file, a live source that is the destination, or a range
/// outside the source. See also [`pando_types::Command::CloneRange`].
pub(super) fn clone_range<V: View>(
    txn: &mut Txn<'_, V>,
    range: &CloneRange,
    snapshot: Option<Generation>,
) -> Result<Reply, OpError> {
    let &CloneRange { from, from_offset, to, to_offset, length } = range;
    if from.slot() != to.slot() {
        return Err(Errno::EXDEV.into());
    }
    extents::refuse_full_shard(txn)?;
    let target = txn.head(to)?.ok_or(Errno::ENOENT)?;
    if target.kind != FileKind::File || length == 0 || (from == to && snapshot.is_none()) {
        return Err(Errno::EINVAL.into());
    }
    late_removal::refuse_change(txn, to, &target)?;
    let from_end = from_offset.checked_add(length).ok_or(Errno::EINVAL)?;
    let to_end = to_offset.checked_add(length).filter(|end| *end <= FILE_BYTES_MAX).ok_or(Errno::EFBIG)?;
    let shared = match snapshot {
        Some(generation) => stored(&snapshot_view(txn, generation)?, from, (from_offset, from_end))?,
        // The client then reads the data, which fails if the store lacks it.
        None if txn.head(from)?.is_some_and(|source| source.is_damaged()) => return Err(Errno::EOPNOTSUPP.into()),
        None => stored(txn, from, (from_offset, from_end))?,
    };
    // A lost segment is shared only with a file that is damaged already.
    if !target.is_damaged() && segments::any_is_lost(txn, &shared)? {
        return Err(Errno::EOPNOTSUPP.into());
    }
    let bytes = shared.iter().filter_map(|extent| extent.clip(from_offset, from_end)).map(|part| part.length).sum();
    let growth = range_growth(txn, (to, &target), (to_offset, to_end), bytes)?;
    growth.require(txn)?;
    growth.spend(txn)?;
    extents::clear(txn, to, to_offset, to_end)?;
    damage::repair(txn, to, [(to_offset, to_end)])?;
    for part in shared.iter().filter_map(|extent| extent.clip(from_offset, from_end)) {
        segments::share(txn, part.segment, part.length)?;
        extents::put(txn, to, &Extent { offset: part.offset - from_offset + to_offset, ..part })?;
    }
    let now = txn.now();
    let head = &mut txn.inode_mut(to)?.head;
    head.size = target.size.max(to_end);
    head.version += 1;
    head.ctime = now;
    setattr::content_changed(txn, to)?;
    setattr::change(txn, to, &AttrChange { mtime: Some(SetTime::Now), ..AttrChange::default() })?;
    Ok(Reply::Inode(names::existing_head(txn, to)?.attr(to)))
}

/// The growth of a file when `bytes` stored bytes replace one of its ranges.
fn range_growth<V: View>(
    txn: &mut Txn<'_, V>,
    (id, head): (InodeId, &Head),
    (from, to): (u64, u64),
    bytes: u64,
) -> Result<Growth, OpError> {
    commit::refuse_moving(txn, id)?;
    let mut freed = 0;
    if head.project != ProjectId::NONE && from < head.size {
        let mut trial = txn.trial();
        extents::clear(&mut trial, id, from, to)?;
        freed = head.allocated - names::existing_head(&mut trial, id)?.allocated;
    }
    Ok(Growth::new(head.project, Amount::bytes(bytes.saturating_sub(freed))))
}

/// The extents of a range of a file.
fn stored(view: &impl View, id: InodeId, (from, to): (u64, u64)) -> Result<Vec<Extent>, OpError> {
    let Inode { head, tail } = inode_of(view, id)?;
    if head.kind != FileKind::File || to > head.size {
        return Err(Errno::EINVAL.into());
    }
    let inline = tail.len().min(to as usize);
    if tail[inline.min(from as usize)..inline].iter().any(|byte| *byte != 0) {
        return Err(Errno::EOPNOTSUPP.into());
    }
    let stored = extents::within(view, id, (from, to), EXTENTS_PER_COMMIT_MAX + 1)?;
    if stored.len() > EXTENTS_PER_COMMIT_MAX { Err(Errno::E2BIG.into()) } else { Ok(stored) }
}

fn inode_of(view: &impl View, id: InodeId) -> Result<Inode, OpError> {
    let value = view.get(&inode::key(id)).map_err(EngineError::from)?.ok_or(Errno::ENOENT)?;
    Ok(Inode::decode(&value)?)
}

/// A view of the snapshot of a generation. ESTALE if the snapshot is deleted.
fn snapshot_view<'t, 'v, V: View>(
    txn: &'t mut Txn<'v, V>,
    snapshot: Generation,
) -> Result<SnapshotView<'t, Txn<'v, V>>, OpError> {
    if snapshot >= txn.generation() {
        return Err(OpError::Busy);
    }
    if txn.snapshots().lack_generation(snapshot) {
        return Err(Errno::ESTALE.into());
    }
    // The source may have changed earlier in this batch.
    txn.save_pending_versions()?;
    Ok(SnapshotView::new(txn, snapshot))
}

/// The records of a source file.
struct SourceFile {
    inode: Inode,
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    extents: Vec<Extent>,
}

impl SourceFile {
    fn read(view: &impl View, id: InodeId) -> Result<SourceFile, OpError> {
        let inode = inode_of(view, id)?;
        if inode.head.is_dir() {
            return Err(Errno::EISDIR.into());
        }
        // The client marks the copy of such a file, which takes requests to other shards.
        damage::refuse_damaged(&inode.head)?;
        let extents = extents::within(view, id, (0, u64::MAX), EXTENTS_PER_COMMIT_MAX + 1)?;
        let (mut found, prefix) = (Vec::new(), xattrs::prefix(id));
        if inode.head.xattrs > 0 {
            let take = &mut |key: &[u8], value: &[u8]| {
                found.push((key[prefix.len()..].to_vec(), value.to_vec()));
                std::ops::ControlFlow::Continue(())
            };
            view.scan(&prefix, &after(&prefix), take).map_err(EngineError::from)?;
        }
        let xattrs = found.into_iter().map(|(name, value)| Ok((name, xattrs::decode(value)?)));
        Ok(SourceFile { xattrs: xattrs.collect::<Result<_, OpError>>()?, inode, extents })
    }

    fn bytes(&self) -> usize {
        self.inode.tail.len() + self.xattrs.iter().map(|(_, value)| value.len()).sum::<usize>()
    }

    fn make<V: View>(
        self,
        txn: &mut Txn<'_, V>,
        id: InodeId,
        (parent, project): (InodeId, ProjectId),
    ) -> Result<(), EngineError> {
        let Inode { head: Head { kind, mode, uid, gid, rdev, size, atime, mtime, .. }, tail } = self.inode;
        let inline = if kind == FileKind::File { tail.len() as u64 } else { 0 };
        let new = Head::new(kind, txn.now(), txn.generation());
        let head = Head { mode, uid, gid, rdev, size, atime, mtime, parent, project, ..new };
        txn.insert(id, Inode { head, tail })?;
        txn.allocate(id, inline, 0)?;
        self.xattrs.iter().try_for_each(|(name, value)| xattr::put(txn, id, name, value))?;
        extents::share(txn, id, &self.extents)
    }
}

/// EINVAL unless the names ascend. The argument's type lists the other errors.
pub(super) fn clone_files<V: View>(txn: &mut Txn<'_, V>, clone: &CloneFiles) -> Result<Reply, OpError> {
    let CloneFiles { parent, generation, files } = clone;
    let head = names::directory(txn, *parent)?;
    extents::refuse_full_shard(txn)?;
    if files.is_empty() || !files.is_sorted_by(|(one, _), (next, _)| one < next) {
        return Err(Errno::EINVAL.into());
    }
    for (name, source) in files {
        if source.slot() != parent.slot() {
            return Err(Errno::EXDEV.into());
        }
        if names::entry(txn, DentryPosition { parent: *parent, name })?.is_some() {
            return Err(Errno::EEXIST.into());
        }
    }
    let (mut originals, mut extents, mut bytes) = (Vec::with_capacity(files.len()), 0, 0);
    let snapshot = snapshot_view(txn, *generation)?;
    for (_, source) in files {
        let original = SourceFile::read(&snapshot, *source)?;
        (extents, bytes) = (extents + original.extents.len(), bytes + original.bytes());
        if extents > EXTENTS_PER_COMMIT_MAX || bytes > ENTRY_BYTES_MAX {
            return Err(Errno::E2BIG.into());
        }
        originals.push(original);
    }
    if segments::any_is_lost(txn, originals.iter().flat_map(|original| &original.extents))? {
        return Err(Errno::EIO.into());
    }
    let charge = originals.iter().fold(Amount::ZERO, |sum, original| sum + original.inode.head.charge());
    let growth = Growth::new(head.project, charge);
    growth.require(txn)?;
    let first = txn.next_inodes(parent.slot(), files.len() as u32)?.ok_or(Errno::ENOSPC)?;
    growth.spend(txn)?;
    for (id, (original, (name, _))) in (first.0..).map(InodeId).zip(originals.into_iter().zip(files)) {
        let kind = original.inode.head.kind;
        original.make(txn, id, (head.directory(*parent), head.project))?;
        names::put_dentry(txn, DentryPosition { parent: *parent, name }, id, kind);
    }
    names::touch(txn, *parent, files.len() as i64, 0)?;
    Ok(Reply::Cloned(first))
}
