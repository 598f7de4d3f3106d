//! Finds the files that have bytes in given segments, by reading all extents of their slot.
//!
//! Files without a name, and old versions that no snapshot shows, are left out.

use std::collections::HashSet;
use std::ops::{ControlFlow, RangeInclusive};

use pando_types::limits::{DIRECTORIES_PER_FILE_MAX, FILES_PER_SEARCH_MAX};
use pando_types::request::{FindSegmentUsers, FoundFile, FoundFiles};
use pando_types::{Generation, InodeId, SegmentId, ShardId, Snapshot};

use super::SnapshotView;
use super::admin::snapshots;
use super::history::SnapshotNeeds;
use super::inode::head;
use super::links::parents;
use crate::error::{Corrupt, ReadError};
use crate::keys::{self, KeyKind, after, extent, history};
use crate::kv::View;

/// An extent of a file, with the generations in which it is or was current.
#[derive(PartialEq, Eq)]
struct SegmentUse {
    inode: InodeId,
    generations: RangeInclusive<Generation>,
}

/// One page of the files that a request asks for.
pub fn segment_users(view: &impl View, shard: ShardId, request: &FindSegmentUsers) -> Result<FoundFiles, ReadError> {
    let (uses, next) = find_uses(view, request)?;
    let mut needs = SnapshotNeeds::new(view, shard, snapshots(view, shard)?)?;
    let mut files: Vec<FoundFile> = Vec::new();
    for SegmentUse { inode, generations } in uses {
        if files.last().is_some_and(|last| last.inode == inode) {
            continue;
        }
        // The extents of an unlinked file are not history yet, although a snapshot may show them.
        if !request.in_history && head(view, inode)?.nlink > 0 {
            files.extend(named_file(view, inode, None)?);
        } else if let Some(snapshot) = needs.newest_with(inode, generations)? {
            files.extend(named_file(&SnapshotView::new(view, snapshot.generation), inode, Some(snapshot))?);
        }
    }
    Ok(FoundFiles { files, next })
}

/// The uses by the next files, and the inode at which the next page starts.
fn find_uses(view: &impl View, request: &FindSegmentUsers) -> Result<(Vec<SegmentUse>, Option<InodeId>), ReadError> {
    let segments: HashSet<SegmentId> = request.segments.iter().copied().collect();
    let kind = if request.in_history { KeyKind::History } else { KeyKind::Extent };
    let start = keys::of_inode(kind, request.from, 0);
    let end = after(&keys::slot_prefix(request.from.slot(), kind));
    let mut uses: Vec<SegmentUse> = Vec::new();
    let mut next = None;
    let mut damage = None;
    view.scan_uncached(&start, &end, &mut |key, value| {
        let found = match decode_use(request.in_history, key, value) {
            Ok(Some((segment, found))) if segments.contains(&segment) => found,
            Ok(_) => return ControlFlow::Continue(()),
            Err(error) => {
                damage = Some(error);
                return ControlFlow::Break(());
            }
        };
        let is_new_file = uses.last().is_none_or(|last| last.inode != found.inode);
        if is_new_file && uses.len() >= FILES_PER_SEARCH_MAX {
            next = Some(found.inode);
            return ControlFlow::Break(());
        }
        if uses.last() != Some(&found) {
            uses.push(found);
        }
        ControlFlow::Continue(())
    })?;
    damage.map_or(Ok((uses, next)), |error| Err(error.into()))
}

/// `None` for the history of another kind of record.
fn decode_use(is_history: bool, key: &[u8], value: &[u8]) -> Result<Option<(SegmentId, SegmentUse)>, Corrupt> {
    if !is_history {
        let (inode, extent, birth) = extent::decode(key, value)?;
        return Ok(Some((extent.segment, SegmentUse { inode, generations: birth..=Generation::LAST })));
    }
    let (record, last) = history::parse(key)?;
    if !extent::is_key(&record) {
        return Ok(None);
    }
    let (inode, extent, birth) = extent::decode(&record, history::decode(value)?.1)?;
    Ok(Some((extent.segment, SegmentUse { inode, generations: birth..=last })))
}

fn named_file(view: &impl View, inode: InodeId, snapshot: Option<Snapshot>) -> Result<Option<FoundFile>, ReadError> {
    let head = head(view, inode)?;
    if head.nlink == 0 {
        return Ok(None);
    }
    let mut directories = parents(view, inode, &head)?;
    directories.truncate(DIRECTORIES_PER_FILE_MAX);
    Ok(Some(FoundFile { inode, directories, snapshot }))
}
