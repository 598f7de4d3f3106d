//! Writes and clears a file's extents and inline data. The callers set sizes and times.
//!
//! Invariant: inline data under an extent is zero, so that removing the extent reveals no old
//! bytes.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use pando_types::limits::SHARD_BYTES_MAX;
use pando_types::{Errno, Extent, InodeId};

use super::segments;
use crate::error::EngineError;
use crate::keys::{after, extent};
use crate::kv::View;
use crate::read;
use crate::txn::Txn;

/// Reading this many records in a row costs less than one search.
const RECORDS_PER_SEARCH: usize = 4;

/// ENOSPC before the sum of bytes could overflow. Imports and clones add bytes at no cost.
pub(super) fn refuse_full_shard<V: View>(txn: &Txn<'_, V>) -> Result<(), Errno> {
    if txn.state().bytes > SHARD_BYTES_MAX { Err(Errno::ENOSPC) } else { Ok(()) }
}

/// Makes `[from, to)` read as zeros.
pub(super) fn clear<V: View>(txn: &mut Txn<'_, V>, id: InodeId, from: u64, to: u64) -> Result<(), EngineError> {
    clear_inline(txn, id, from, to)?;
    clear_extents(txn, id, from, to)
}

/// Writes an extent over the existing content. The caller counts the segment's live bytes.
pub(super) fn put<V: View>(txn: &mut Txn<'_, V>, id: InodeId, new: &Extent) -> Result<(), EngineError> {
    clear(txn, id, new.offset, new.end())?;
    store(txn, id, new);
    txn.allocate(id, new.length, 0)
}

/// Like [`put`] for each of a commit's extents, which are in file order. One scan finds what they
/// overwrite, unless the file has many more extents between them.
pub(super) fn put_all<V: View>(txn: &mut Txn<'_, V>, id: InodeId, all: &[Extent]) -> Result<(), EngineError> {
    let (Some(first), Some(last)) = (all.first(), all.last()) else { return Ok(()) };
    let limit = RECORDS_PER_SEARCH * all.len();
    let mut present = VecDeque::from(present_extents(txn, id, (first.offset, last.end()), limit)?);
    let known_end = present.back().filter(|_| present.len() >= limit).map_or(u64::MAX, |last| last.end());
    let (known, beyond) = all.split_at(all.partition_point(|new| new.end() <= known_end));
    for new in known {
        clear_inline(txn, id, new.offset, new.end())?;
        while let Some(old) = present.pop_front_if(|old| old.offset < new.end()) {
            if old.end() > new.offset
                && let Some(rest) = cut_out(txn, id, &old, (new.offset, new.end()))?
            {
                present.push_front(rest);
            }
        }
        store(txn, id, new);
        txn.allocate(id, new.length, 0)?;
    }
    beyond.iter().try_for_each(|new| put(txn, id, new))
}

/// Replaces an extent by one that ends at the same offset. If that begins earlier, it takes the
/// place of an extent that this command has stored. The caller counts the new segment's live bytes.
pub(super) fn replace<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    old: &Extent,
    new: &Extent,
) -> Result<(), EngineError> {
    remove(txn, id, old, old.length)?;
    store(txn, id, new);
    txn.allocate(id, old.length, 0)
}

/// Adds extents of committed segments to a file that has no extents.
pub(super) fn share<V: View>(txn: &mut Txn<'_, V>, id: InodeId, extents: &[Extent]) -> Result<(), EngineError> {
    for extent in extents {
        segments::share(txn, extent.segment, extent.length)?;
        store(txn, id, extent);
    }
    txn.allocate(id, extents.iter().map(|extent| extent.length).sum(), 0)
}

/// Replaces all content by inline data.
pub(super) fn put_inline<V: View>(txn: &mut Txn<'_, V>, id: InodeId, data: &[u8]) -> Result<(), EngineError> {
    clear(txn, id, 0, u64::MAX)?;
    txn.inode_mut(id)?.tail = data.to_vec();
    txn.allocate(id, data.len() as u64, 0)
}

/// Puts inline data at the end of a file of `size` bytes.
pub(super) fn append_inline<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    size: u64,
    data: &[u8],
) -> Result<(), EngineError> {
    let tail = &mut txn.inode_mut(id)?.tail;
    let before = tail.len();
    tail.resize(size as usize, 0);
    tail.extend_from_slice(data);
    let more = tail.len() - before;
    txn.allocate(id, more as u64, 0)
}

/// Removes up to `limit` extents of a free orphan. Returns how many it removed.
pub(super) fn remove_some<V: View>(txn: &mut Txn<'_, V>, id: InodeId, limit: usize) -> Result<usize, EngineError> {
    if limit == 0 || !txn.inode_mut(id)?.has_extents() {
        return Ok(0);
    }
    let prefix = extent::prefix(id);
    let found =
        txn.scan(&prefix, &after(&prefix), limit, |key, value| extent::decode(key, value).map(|parts| parts.1))?;
    for old in &found {
        remove(txn, id, old, old.length)?;
    }
    Ok(found.len())
}

fn clear_inline<V: View>(txn: &mut Txn<'_, V>, id: InodeId, from: u64, to: u64) -> Result<(), EngineError> {
    let tail = &mut txn.inode_mut(id)?.tail;
    let length = tail.len() as u64;
    if from >= length {
        return Ok(());
    }
    if to < length {
        tail[from as usize..to as usize].fill(0);
        return Ok(());
    }
    tail.truncate(from as usize);
    txn.allocate(id, 0, length - from)
}

fn clear_extents<V: View>(txn: &mut Txn<'_, V>, id: InodeId, from: u64, to: u64) -> Result<(), EngineError> {
    for old in present_extents(txn, id, (from, to), usize::MAX)? {
        cut_out(txn, id, &old, (from, to))?;
    }
    Ok(())
}

/// Like [`within`], without a search where the inode shows that there are none.
fn present_extents<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    (from, to): (u64, u64),
    limit: usize,
) -> Result<Vec<Extent>, EngineError> {
    let inode = txn.inode_mut(id)?;
    if !inode.has_extents() || from >= inode.head.size {
        return Ok(Vec::new());
    }
    within(txn, id, (from, to), limit)
}

/// Removes `[from, to)` from an extent that overlaps it. Returns the part after that range.
fn cut_out<V: View>(
    txn: &mut Txn<'_, V>,
    id: InodeId,
    old: &Extent,
    (from, to): (u64, u64),
) -> Result<Option<Extent>, EngineError> {
    let left = old.clip(0, from);
    let right = old.clip(to, u64::MAX);
    let kept: u64 = left.iter().chain(&right).map(|part| part.length).sum();
    remove(txn, id, old, old.length - kept)?;
    left.iter().chain(&right).for_each(|part| store(txn, id, part));
    Ok(right)
}

pub(super) fn starting_at<V: View>(view: &V, id: InodeId, offset: u64) -> Result<Option<Extent>, EngineError> {
    let key = extent::key(id, offset);
    let Some(value) = view.get(&key)? else { return Ok(None) };
    Ok(Some(extent::decode(&key, &value)?.1))
}

/// Up to `limit` extents that overlap `[from, to)`, not clipped.
pub(super) fn within<V: View>(
    view: &V,
    id: InodeId,
    (from, to): (u64, u64),
    limit: usize,
) -> Result<Vec<Extent>, EngineError> {
    let (prefix, start) = (extent::prefix(id), extent::key(id, from));
    let mut found = Vec::from_iter(read::extent_across(view, id, from)?);
    let mut damage = None;
    let end = if to == u64::MAX { after(&prefix) } else { extent::key(id, to) };
    view.scan(&start, &end, &mut |key, value| {
        match extent::decode(key, value) {
            Ok((_, extent, _)) => found.push(extent),
            Err(error) => damage = Some(error),
        }
        if damage.is_some() || found.len() >= limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    damage.map_or(Ok(found), |error| Err(error.into()))
}

/// Deletes an extent's record. The file loses `bytes` of it; the caller stores the rest again.
fn remove<V: View>(txn: &mut Txn<'_, V>, id: InodeId, old: &Extent, bytes: u64) -> Result<(), EngineError> {
    let key = extent::key(id, old.offset);
    if txn.needs_history()
        && let Some(value) = txn.get(&key)?
        && txn.save_version(&key, &value, bytes)?
    {
        segments::share(txn, old.segment, old.length)?;
    }
    txn.delete(key);
    txn.allocate(id, 0, bytes)?;
    segments::release(txn, old.segment, bytes)
}

fn store<V: View>(txn: &mut Txn<'_, V>, id: InodeId, extent: &Extent) {
    txn.put(extent::key(id, extent.offset), extent::encode(extent, txn.generation()));
}
