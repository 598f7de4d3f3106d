//! Names: lookup, pages of a directory, and `..`.

use std::ops::ControlFlow;

use pando_types::fragments::{Cut, MovedName};
use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::request::{DirectoryEntry, DirectoryPage, InodeRef, Located};
use pando_types::{Errno, FileName, InodeId};

use super::inode::{fragment_map, head};
use crate::error::{Corrupt, ReadError};
use crate::keys::dentry::{self, Dentry};
use crate::keys::inode::{self, DELEGATED, Head};
use crate::keys::slots::Slots;
use crate::keys::{PREFIX_BYTES, after};
use crate::kv::View;

/// Looks up a name. ENOENT if it is absent, also if `parent` is not a directory.
pub fn lookup(view: &impl View, slots: &Slots, parent: InodeId, name: &FileName) -> Result<Located, ReadError> {
    let Some(value) = view.get(&dentry::key(parent, name))? else {
        let map = fragment_map(view, parent)?.filter(|map| map.moved.covers(name));
        return map.map(Located::Fragmented).ok_or_else(|| Errno::ENOENT.into());
    };
    let child = Dentry::decode(&value)?.inode;
    match find(view, slots, child) {
        Err(ReadError::Refused(_)) => Err(dangling(parent, name, child).into()),
        result => result.map(Located::Inode),
    }
}

fn find(view: &impl View, slots: &Slots, inode: InodeId) -> Result<InodeRef, ReadError> {
    if !slots.has(inode.slot()) {
        return Ok(InodeRef::Elsewhere(inode));
    }
    let head = head(view, inode)?;
    Ok(if head.is_fragmented() { InodeRef::Elsewhere(inode) } else { InodeRef::Here(head.attr(inode)) })
}

/// The dentry of a name, without reading its inode or the directory's fragment map.
pub fn dentry(view: &impl View, parent: InodeId, name: &FileName) -> Result<Option<Dentry>, ReadError> {
    Ok(view.get(&dentry::key(parent, name))?.map(|value| Dentry::decode(&value)).transpose()?)
}

fn dangling(parent: InodeId, name: &FileName, child: InodeId) -> Corrupt {
    Corrupt(format!("name {name} in directory {parent} refers to inode {child}, which does not exist"))
}

/// Up to `limit` entries of a directory in name order, without those in its fragments. ENOENT,
/// ENOTDIR.
pub fn readdir(
    view: &impl View,
    slots: &Slots,
    directory: InodeId,
    after_name: Option<&FileName>,
    plus: bool,
    limit: u32,
) -> Result<DirectoryPage, ReadError> {
    if !head(view, directory)?.is_dir() {
        return Err(Errno::ENOTDIR.into());
    }
    let limit = (limit as usize).clamp(1, DIR_ENTRIES_PER_PAGE_MAX);
    let prefix = dentry::prefix(directory);
    // Names contain no NUL, so this is the first possible key after the name.
    let from = after_name.map_or_else(|| prefix.clone(), |name| [&dentry::key(directory, name)[..], &[0]].concat());
    let mut page = DirectoryPage { entries: Vec::new(), end: true };
    let mut damage: Option<Corrupt> = None;
    view.scan(&from, &after(&prefix), &mut |key, value| {
        if page.entries.len() == limit {
            page.end = false;
            return ControlFlow::Break(());
        }
        match entry(key, value) {
            Ok(entry) => page.entries.push(entry),
            Err(error) => damage = Some(error),
        }
        if damage.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    if let Some(error) = damage {
        return Err(error.into());
    }
    if plus {
        add_attributes(view, slots, directory, &mut page)?;
    }
    Ok(page)
}

fn entry(key: &[u8], value: &[u8]) -> Result<DirectoryEntry, Corrupt> {
    let name = FileName::new(&key[PREFIX_BYTES..]).map_err(|_| Corrupt("a directory has an invalid name".into()))?;
    let dentry = Dentry::decode(value)?;
    Ok(DirectoryEntry { name, inode: dentry.inode, kind: dentry.kind, attr: None, is_plain: false })
}

fn add_attributes(
    view: &impl View,
    slots: &Slots,
    directory: InodeId,
    page: &mut DirectoryPage,
) -> Result<(), ReadError> {
    let own = |entry: &&mut DirectoryEntry| slots.has(entry.inode.slot());
    let mut entries: Vec<&mut DirectoryEntry> = page.entries.iter_mut().filter(own).collect();
    let keys: Vec<Vec<u8>> = entries.iter().map(|entry| inode::key(entry.inode)).collect();
    for (entry, value) in entries.iter_mut().zip(view.multi_get(&keys)?) {
        let value = value.ok_or_else(|| dangling(directory, &entry.name, entry.inode))?;
        let (head, _) = Head::decode(&value)?;
        // Fragmented and delegated directories get no attributes here; they need their own getattr.
        entry.is_plain = head.xattrs == 0;
        entry.attr = (!head.is_fragmented() && head.flags & DELEGATED == 0).then(|| head.attr(entry.inode));
    }
    Ok(())
}

/// The dentries of the directory itself before a cut: the batch to move to its fragments.
pub fn names_upto(view: &impl View, directory: InodeId, cut: &Cut) -> Result<Vec<MovedName>, ReadError> {
    let (from, to) = dentry::until(directory, cut);
    let mut names = Vec::new();
    let mut damage: Option<Corrupt> = None;
    view.scan(&from, &to, &mut |key, value| {
        match dentry::moved(key, value) {
            Ok(name) => names.push(name),
            Err(error) => damage = Some(error),
        }
        if damage.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    damage.map_or(Ok(names), |error| Err(error.into()))
}

/// The parent of a directory; the root's is itself. ENOENT, ENOTDIR.
pub fn parent(view: &impl View, slots: &Slots, directory: InodeId) -> Result<InodeRef, ReadError> {
    let head = head(view, directory)?;
    if head.is_dir() { find(view, slots, head.parent) } else { Err(Errno::ENOTDIR.into()) }
}
