//! Reads the files of a shard with the directories of their names.

use std::ops::ControlFlow;

use pando_types::limits::FILES_PER_SEARCH_MAX;
use pando_types::{InodeId, ProjectId, SlotId};

use super::admin::{collect, each_slot_of};
use super::inode::head;
use crate::error::ReadError;
use crate::keys::inode::{self, Head};
use crate::keys::{self, KeyKind, after, backlink, owner};
use crate::kv::View;

/// A file that has names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkedFile {
    pub inode: InodeId,
    pub project: ProjectId,
    /// The directories of its names, each once.
    pub directories: Vec<InodeId>,
}

/// The files with several names, from the inode `from` to the end of the slot `last`. Stops after
/// about [`FILES_PER_SEARCH_MAX`] directories, and then also returns the inode to go on with.
pub fn linked_files(
    view: &impl View,
    from: InodeId,
    last: SlotId,
) -> Result<(Vec<LinkedFile>, Option<InodeId>), ReadError> {
    let mut files = Vec::new();
    let mut directory_count = 0;
    let mut next = None;
    each_slot_of(view, &[(from.slot(), last)], |slot| {
        let end = after(&keys::slot_prefix(slot, KeyKind::Backlink));
        let mut start = backlink::prefix(from.max(InodeId::new(slot, 0)));
        while let Some(inode) = collect(view, &start, &end, 1, |key, _| Ok(owner(key)?.0))?.pop() {
            if directory_count >= FILES_PER_SEARCH_MAX {
                next = Some(inode);
                return Ok(false);
            }
            let head = head(view, inode)?;
            let directories = parents(view, inode, &head)?;
            directory_count += directories.len();
            files.push(LinkedFile { inode, project: head.project, directories });
            start = after(&backlink::prefix(inode));
        }
        Ok(true)
    })?;
    Ok((files, next))
}

/// Like [`linked_files`], but also with the files that have one name. It reads every inode.
pub fn named_files(
    view: &impl View,
    from: InodeId,
    last: SlotId,
) -> Result<(Vec<LinkedFile>, Option<InodeId>), ReadError> {
    let mut heads: Vec<(InodeId, Head)> = Vec::new();
    each_slot_of(view, &[(from.slot(), last)], |slot| {
        let start = inode::key(from.max(InodeId::new(slot, 0)));
        let end = after(&keys::slot_prefix(slot, KeyKind::Inode));
        let limit = FILES_PER_SEARCH_MAX + 1 - heads.len();
        heads.extend(collect(view, &start, &end, limit, |key, value| Ok((owner(key)?.0, Head::decode(value)?.0)))?);
        Ok(heads.len() <= FILES_PER_SEARCH_MAX)
    })?;
    let next = heads.get(FILES_PER_SEARCH_MAX).map(|(inode, _)| *inode);
    heads.truncate(FILES_PER_SEARCH_MAX);
    let mut files = Vec::new();
    for (inode, head) in heads.into_iter().filter(|(_, head)| !head.is_dir() && head.nlink > 0) {
        let directories = if head.nlink == 1 { vec![head.parent] } else { parents(view, inode, &head)? };
        files.push(LinkedFile { inode, project: head.project, directories });
    }
    Ok((files, next))
}

/// The directories that contain a file's names, each once.
pub(super) fn parents(view: &impl View, id: InodeId, head: &Head) -> Result<Vec<InodeId>, ReadError> {
    let mut parents = vec![head.parent];
    let mut damage = None;
    let prefix = backlink::prefix(id);
    view.scan(&prefix, &after(&prefix), &mut |key, _| {
        match backlink::parse(key) {
            Ok((_, parent, _)) => parents.push(parent),
            Err(error) => damage = Some(error),
        }
        ControlFlow::Continue(())
    })?;
    parents.sort_unstable();
    parents.dedup();
    damage.map_or(Ok(parents), |error| Err(error.into()))
}
