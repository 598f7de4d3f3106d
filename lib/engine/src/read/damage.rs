//! Reads damaged files, the directories above them, and the marks of those directories.

use std::collections::BTreeSet;

use pando_types::command::DamageMark;
use pando_types::limits::{DIRECTORIES_PER_FILE_MAX, FILES_PER_SEARCH_MAX};
use pando_types::request::{FoundFile, FoundFiles};
use pando_types::{InodeId, ShardId, SlotId};

use super::admin::{collect, each_slot_of, slots};
use super::inode::head;
use super::links::parents;
use crate::error::ReadError;
use crate::keys::damage::{self, FileDamage};
use crate::keys::inode::{self, Head};
use crate::keys::slots::Slots;
use crate::keys::{self, KeyKind, after, damage_mark};
use crate::kv::View;

/// A count stops here in each range of slots, so that a status takes some tens of milliseconds.
const COUNTED_MAX: usize = 100_000;

/// The directories above an inode, without the root.
#[derive(Debug, Default)]
pub struct Ancestors {
    pub local: BTreeSet<InodeId>,
    /// Where the ways up go on in other shards.
    pub remote: BTreeSet<InodeId>,
}

/// A directory counts as its own ancestor. A file has those of all its names. ENOENT.
pub fn ancestors(view: &impl View, slots: &Slots, start: InodeId) -> Result<Ancestors, ReadError> {
    let mut unvisited = match head(view, start)? {
        head if head.is_dir() => vec![start],
        head if head.nlink == 0 => Vec::new(),
        head => parents(view, start, &head)?,
    };
    let mut found = Ancestors::default();
    while let Some(directory) = unvisited.pop() {
        if directory == InodeId::ROOT {
            continue;
        }
        if !slots.has(directory.slot()) {
            found.remote.insert(directory);
        } else if let Some(head) = find_head(view, directory)?
            && found.local.insert(directory)
        {
            unvisited.push(head.parent);
        }
    }
    Ok(found)
}

fn find_head(view: &impl View, id: InodeId) -> Result<Option<Head>, ReadError> {
    Ok(view.get(&inode::key(id))?.map(|value| Head::decode(&value).map(|(head, _)| head)).transpose()?)
}

/// Whether an inode is a damaged file, or a directory with marks. ENOENT.
pub fn is_flagged(view: &impl View, id: InodeId) -> Result<bool, ReadError> {
    Ok(head(view, id)?.is_damaged())
}

/// Empty for a file that is whole or absent.
pub fn file_damage(view: &impl View, file: InodeId) -> Result<FileDamage, ReadError> {
    Ok(view.get(&damage::key(file))?.map(|value| FileDamage::decode(&value)).transpose()?.unwrap_or_default())
}

/// Those of the inodes that are damaged files with a name.
pub fn damaged_among(view: &impl View, inodes: &[InodeId]) -> Result<Vec<FoundFile>, ReadError> {
    let mut files = Vec::new();
    for &inode in inodes {
        if let Some(head) = find_head(view, inode)?.filter(|head| head.is_damaged() && !head.is_dir() && head.nlink > 0)
        {
            let mut directories = if head.nlink == 1 { vec![head.parent] } else { parents(view, inode, &head)? };
            directories.truncate(DIRECTORIES_PER_FILE_MAX);
            files.push(FoundFile { inode, directories, snapshot: None });
        }
    }
    Ok(files)
}

/// A page of the damaged files with a name, from the inode `from` to the end of the slot `last`.
pub fn damaged_files(view: &impl View, from: InodeId, last: SlotId) -> Result<FoundFiles, ReadError> {
    let mut inodes = owners(view, KeyKind::Damage, from, last, FILES_PER_SEARCH_MAX + 1)?;
    let next = inodes.get(FILES_PER_SEARCH_MAX).copied();
    inodes.truncate(FILES_PER_SEARCH_MAX);
    Ok(FoundFiles { files: damaged_among(view, &inodes)?, next })
}

/// The number of a shard's damaged files. Among very many, those without a name count too.
pub fn damaged_count(view: &impl View, shard: ShardId) -> Result<u64, ReadError> {
    let mut count = 0;
    for (first, last) in slots(view, shard)?.runs() {
        let inodes = owners(view, KeyKind::Damage, InodeId::new(*first, 0), *last, COUNTED_MAX)?;
        let (checked, others) = inodes.split_at(inodes.len().min(FILES_PER_SEARCH_MAX));
        count += (damaged_among(view, checked)?.len() + others.len()) as u64;
    }
    Ok(count)
}

/// The first directory with marks, from the inode `from` to the end of the slot `last`.
pub fn next_marked_directory(view: &impl View, from: InodeId, last: SlotId) -> Result<Option<InodeId>, ReadError> {
    Ok(owners(view, KeyKind::DamageMark, from, last, 1)?.pop())
}

/// Up to `limit` marks of a directory, from that of the file `from` on.
pub fn damage_marks(
    view: &impl View,
    directory: InodeId,
    from: InodeId,
    limit: usize,
) -> Result<Vec<DamageMark>, ReadError> {
    collect(
        view,
        &damage_mark::key(directory, from),
        &after(&damage_mark::prefix(directory)),
        limit,
        damage_mark::parse,
    )
}

/// The inodes of the next records of one kind.
fn owners(
    view: &impl View,
    kind: KeyKind,
    from: InodeId,
    last: SlotId,
    limit: usize,
) -> Result<Vec<InodeId>, ReadError> {
    let mut inodes = Vec::new();
    each_slot_of(view, &[(from.slot(), last)], |slot| {
        let start = keys::of_inode(kind, from.max(InodeId::new(slot, 0)), 0);
        let end = after(&keys::slot_prefix(slot, kind));
        inodes.extend(collect(view, &start, &end, limit - inodes.len(), |key, _| Ok(keys::owner(key)?.0))?);
        Ok(inodes.len() < limit)
    })?;
    Ok(inodes)
}
