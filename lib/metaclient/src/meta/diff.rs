//! Compares a directory in a snapshot with a later snapshot or with the live tree.
//!
//! The servers derive the changed directories from the history that they keep for the snapshot.
//! Only those and their ancestors are listed, so the time depends on the amount of change.
//!
//! Invariants: an unchanged entry is not reported. No difference is reported twice.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashSet, VecDeque};

use futures::stream::{self, StreamExt, TryStreamExt};
use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::request::{ChangesPage, DirectoryEntry, ListChanges, ReadParent};
use pando_types::{Attr, Errno, FileKind, FileName, FsError, Generation, InodeId, Timestamp};

use super::Meta;
use crate::retry::across_merges;

/// The most concurrent requests for parent directories.
const PARENTS_MAX: usize = 32;
/// The most unmatched entries kept to detect renames, at about 200 bytes each. Beyond this, files
/// are reported as added or removed.
const UNMATCHED_MAX: usize = 1 << 20;
/// The most attempts to list the changed directories while the shard map keeps changing.
const ATTEMPTS_MAX: usize = 3;

/// One entry that differs. Paths are relative to the compared directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Difference {
    /// The new path, or the old path of a removed entry.
    pub path: Vec<u8>,
    /// The entry's file type.
    pub kind: FileKind,
    /// How the entry differs.
    pub change: Change,
}

/// The kind of a [`Difference`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// The entry exists only on the later side.
    Added,
    /// The entry exists only on the earlier side.
    Removed,
    /// The content or attributes differ. A different inode under the same name counts as unchanged
    /// if size, time and permissions are equal, because copies preserve these.
    Changed,
    /// The entry was renamed from this path.
    RenamedFrom(Vec<u8>),
}

/// How much a diff reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// Every file and directory, with renames detected.
    All,
    /// Only the top of an added or removed tree. Renames are not detected. A directory whose time
    /// differs is reported, so that the time can be restored.
    Tops,
}

/// The callback that receives each difference.
pub type Tell<'a> = dyn FnMut(Difference) + Send + 'a;

/// An entry whose name exists on one side only.
struct Unmatched {
    path: Vec<u8>,
    entry: DirectoryEntry,
    /// The inode exists on the other side too, at a path not yet known.
    is_elsewhere: bool,
    /// The directory's own entries have been added to the unmatched entries.
    is_expanded: bool,
}

type UnmatchedEntries = BTreeMap<InodeId, Unmatched>;

/// Two directories to compare, with their paths.
struct DirectoryPair {
    before: InodeId,
    after: InodeId,
    old_path: Vec<u8>,
    path: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Before,
    After,
}

struct TreeDiff<'m, 'a> {
    meta: &'m Meta,
    detail: Detail,
    /// The compared directory on each side. It identifies the side's snapshot.
    tops: (InodeId, InodeId),
    changed: HashSet<InodeId>,
    pairs: Vec<DirectoryPair>,
    removed: UnmatchedEntries,
    added: UnmatchedEntries,
    /// Directories already reported. A later comparison of their parents must skip them.
    reported: HashSet<InodeId>,
    /// Not `Sync`, so the async methods take `&mut self` to keep their futures `Send`.
    report: &'m mut Tell<'a>,
}

impl Meta {
    /// Reports how the directory `after` (live, or in a later snapshot) differs from `before` (in a
    /// snapshot). EINVAL if they are not the same directory, or are in the wrong order.
    pub async fn diff(
        &self,
        before: InodeId,
        after: InodeId,
        detail: Detail,
        report: &mut Tell<'_>,
    ) -> Result<(), FsError> {
        let invalid = || FsError::user(Errno::EINVAL);
        let (from, original) = self.decode_snapshot_inode(before).ok_or_else(invalid)?;
        let (to, same) = self.decode_snapshot_inode(after).unwrap_or((Generation(u64::MAX), after));
        if same != original || to < from {
            return Err(invalid());
        }
        let changed = self.changed_with_ancestors(before, (from, to)).await?;
        let pairs = vec![DirectoryPair { before, after, old_path: Vec::new(), path: Vec::new() }];
        let (removed, added, reported) = Default::default();
        TreeDiff { meta: self, detail, tops: (before, after), changed, pairs, removed, added, reported, report }
            .run()
            .await
    }

    /// Whether the extended attributes of two files differ.
    pub(super) async fn xattrs_differ(&self, one: InodeId, other: InodeId) -> Result<bool, FsError> {
        let (mut before, mut after) = (self.listxattr(one).await?, self.listxattr(other).await?);
        before.sort();
        after.sort();
        let mut differ = before != after;
        for name in before.iter().filter(|_| before == after) {
            differ |= self.getxattr(one, name).await? != self.getxattr(other, name).await?;
        }
        Ok(differ)
    }

    /// The changed directories and all their ancestors.
    async fn changed_with_ancestors(
        &self,
        top: InodeId,
        between: (Generation, Generation),
    ) -> Result<HashSet<InodeId>, FsError> {
        let mut next = across_merges(|| self.changed_directories(between)).await?;
        let mut all = HashSet::new();
        while !next.is_empty() {
            next.retain(|directory| all.insert(*directory) && *directory != InodeId::ROOT);
            let parents = stream::iter(std::mem::take(&mut next)).map(|directory| async move {
                // Only the id is read: a parent in another shard may have no version in the
                // snapshot, and so no attributes.
                match self.query(self.in_same_snapshot(top, directory)?, ReadParent).await {
                    Ok(parent) => Ok(self.decode_snapshot_inode(parent.id()).map(|(_, parent)| parent)),
                    // The directory is outside the snapshot, so its history is incomplete.
                    Err(error) if matches!(error.errno, Errno::ENOENT | Errno::ENOTDIR) => Ok(None),
                    Err(error) => Err(error),
                }
            });
            let parents: Vec<Option<InodeId>> = parents.buffer_unordered(PARENTS_MAX).try_collect().await?;
            next.extend(parents.into_iter().flatten());
        }
        Ok(all)
    }

    async fn changed_directories(&self, (from, to): (Generation, Generation)) -> Result<Vec<InodeId>, FsError> {
        for _ in 0..ATTEMPTS_MAX {
            let (shards, epoch, mut found) =
                (self.current_shards().await?, self.connection().router.epoch(), HashSet::new());
            for (shard, slot) in shards {
                let mut cursor = None;
                loop {
                    let ChangesPage { directories, cursor: next } =
                        self.calls.ask(slot, ListChanges { shard, from, to, cursor }).await?;
                    found.extend(directories);
                    cursor = next;
                    if cursor.is_none() {
                        break;
                    }
                }
            }
            if self.shard_map().await?.epoch == epoch {
                return Ok(found.into_iter().collect());
            }
        }
        Err(FsError::unavailable("the shard map kept changing during the diff"))
    }
}

impl TreeDiff<'_, '_> {
    async fn run(mut self) -> Result<(), FsError> {
        loop {
            while let Some(pair) = self.pairs.pop() {
                self.compare(pair).await?;
                self.limit_memory().await?;
            }
            self.find_renamed().await?;
            // First expand directories that are certainly added or removed, since they may hold
            // renamed entries. Then pair replaced directories. Last, expand those that moved into
            // or out of the compared tree.
            if self.pairs.is_empty()
                && !self.expand(Side::After, false).await?
                && !self.expand(Side::Before, false).await?
                && !self.pair_by_path().await?
                && !self.expand(Side::After, true).await?
                && !self.expand(Side::Before, true).await?
            {
                break;
            }
        }
        self.report_unmatched(|_| true);
        Ok(())
    }

    fn report(&mut self, path: Vec<u8>, kind: FileKind, change: Change) {
        (self.report)(Difference { path, kind, change });
    }

    /// Compares the entries of two directories in name order.
    async fn compare(&mut self, pair: DirectoryPair) -> Result<(), FsError> {
        let (mut before, mut after) =
            (DirectoryReader::of(self.meta, pair.before), DirectoryReader::of(self.meta, pair.after));
        loop {
            let order = match (before.peek().await?, after.peek().await?) {
                (None, None) => return Ok(()),
                (Some(old), Some(new)) => old.name.cmp(&new.name),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
            };
            let old = if order.is_le() { before.take() } else { None };
            let new = if order.is_ge() { after.take() } else { None };
            match (old, new) {
                (Some(old), Some(new)) => self.compare_entries(&pair, old, new).await?,
                (Some(old), None) => self.add_unmatched(Side::Before, join(&pair.old_path, &old.name), old),
                (None, Some(new)) => self.add_unmatched(Side::After, join(&pair.path, &new.name), new),
                (None, None) => return Ok(()),
            }
        }
    }

    async fn compare_entries(
        &mut self,
        pair: &DirectoryPair,
        old: DirectoryEntry,
        new: DirectoryEntry,
    ) -> Result<(), FsError> {
        let (old_path, path) = (join(&pair.old_path, &old.name), join(&pair.path, &new.name));
        let is_dir = old.kind == FileKind::Directory;
        let (original, other) = (self.original(old.inode), self.original(new.inode));
        let is_same = original == other;
        if old.kind != new.kind || is_dir && !is_same && self.detail == Detail::All {
            self.add_unmatched(Side::Before, old_path, old);
            self.add_unmatched(Side::After, path, new);
            return Ok(());
        }
        // An earlier expansion of the parent may have recorded this entry as unmatched.
        remove_unmatched(&mut self.removed, original, &old_path);
        remove_unmatched(&mut self.added, other, &path);
        let has_changed = !is_same || !is_dir || self.changed.contains(&original);
        if has_changed && self.differ(&old, &new, is_same).await? {
            self.report(path.clone(), new.kind, Change::Changed);
        }
        if is_dir && has_changed {
            self.pairs.push(DirectoryPair { before: old.inode, after: new.inode, old_path, path });
        }
        Ok(())
    }

    fn add_unmatched(&mut self, side: Side, path: Vec<u8>, entry: DirectoryEntry) {
        let (original, kind) = (self.original(entry.inode), entry.kind);
        if self.detail == Detail::Tops {
            return self.report(path, kind, side.change());
        }
        if self.reported.contains(&original) {
            return;
        }
        let unmatched = Unmatched { path, entry, is_elsewhere: false, is_expanded: false };
        let known = self.unmatched_entries(side).remove(&original).filter(|known| known.path != unmatched.path);
        self.unmatched_entries(side).insert(original, unmatched);
        // The file has several unmatched hard links. Only one is kept to detect a rename.
        if let Some(known) = known {
            self.report(known.path, kind, side.change());
        }
    }

    fn unmatched_entries(&mut self, side: Side) -> &mut UnmatchedEntries {
        if side == Side::Before { &mut self.removed } else { &mut self.added }
    }

    fn original(&self, inode: InodeId) -> InodeId {
        self.meta.decode_snapshot_inode(inode).map_or(inode, |(_, original)| original)
    }

    /// Reports the inodes that are unmatched on both sides as renamed.
    async fn find_renamed(&mut self) -> Result<(), FsError> {
        let both = self.removed.iter().filter(|(id, _)| self.added.contains_key(id));
        let (directories, files): (Vec<_>, Vec<_>) =
            both.map(|(id, unmatched)| (*id, unmatched.entry.kind)).partition(|(_, kind)| *kind == FileKind::Directory);
        self.reported.extend(directories.iter().map(|(id, _)| *id));
        // Directories go first: the files inside a renamed directory were not renamed themselves.
        for (id, _) in if directories.is_empty() { files } else { directories } {
            let (Some(old), Some(new)) = (self.removed.remove(&id), self.added.remove(&id)) else { continue };
            let kind = new.entry.kind;
            if old.path != new.path {
                self.report(new.path.clone(), kind, Change::RenamedFrom(old.path.clone()));
            }
            if self.differ(&old.entry, &new.entry, true).await? {
                self.report(new.path.clone(), kind, Change::Changed);
            }
            if kind == FileKind::Directory && self.changed.contains(&id) {
                let (before, after) = (old.entry.inode, new.entry.inode);
                self.pairs.push(DirectoryPair { before, after, old_path: old.path, path: new.path });
            }
        }
        Ok(())
    }

    /// Queues different directories with the same path for comparison. Returns whether any exist.
    async fn pair_by_path(&mut self) -> Result<bool, FsError> {
        let by_path: BTreeMap<Vec<u8>, InodeId> =
            self.directories(Side::After).map(|(id, unmatched)| (unmatched.path.clone(), *id)).collect();
        let old = self.directories(Side::Before);
        let both: Vec<_> = old.filter_map(|(id, unmatched)| Some((*id, *by_path.get(&unmatched.path)?))).collect();
        for (old, new) in &both {
            let (Some(old), Some(new)) = (self.removed.remove(old), self.added.remove(new)) else { continue };
            if self.differ(&old.entry, &new.entry, false).await? {
                self.report(new.path.clone(), new.entry.kind, Change::Changed);
            }
            let (before, after) = (old.entry.inode, new.entry.inode);
            self.pairs.push(DirectoryPair { before, after, old_path: old.path, path: new.path });
        }
        Ok(!both.is_empty())
    }

    fn directories(&self, side: Side) -> impl Iterator<Item = (&InodeId, &Unmatched)> {
        let unmatched_entries = if side == Side::Before { &self.removed } else { &self.added };
        unmatched_entries
            .iter()
            .filter(|(_, unmatched)| unmatched.entry.kind == FileKind::Directory && !unmatched.is_expanded)
    }

    /// Reports one side's unmatched directories, and records their entries as unmatched. Returns
    /// whether any was expanded.
    ///
    /// With `all`, directories that exist elsewhere on the other side are expanded too. They are
    /// reported later, because their other path may still be found.
    async fn expand(&mut self, side: Side, all: bool) -> Result<bool, FsError> {
        let other_paths: HashSet<&[u8]> =
            self.directories(side.other()).map(|(_, unmatched)| &unmatched.path[..]).collect();
        let is_selected =
            |unmatched: &Unmatched| all || !unmatched.is_elsewhere && !other_paths.contains(&unmatched.path[..]);
        let directories: Vec<InodeId> =
            self.directories(side).filter(|(_, unmatched)| is_selected(unmatched)).map(|(id, _)| *id).collect();
        let mut expanded = false;
        for id in directories {
            let is_elsewhere = all || self.exists(side, id).await?;
            let Some(mut unmatched) = self.unmatched_entries(side).remove(&id) else { continue };
            let (path, inode) = (unmatched.path.clone(), unmatched.entry.inode);
            if is_elsewhere {
                (unmatched.is_elsewhere, unmatched.is_expanded) = (true, all);
                self.unmatched_entries(side).insert(id, unmatched);
            } else {
                self.reported.insert(id);
                self.report(path.clone(), FileKind::Directory, side.change());
            }
            if is_elsewhere && !all {
                continue;
            }
            expanded = true;
            let mut names = DirectoryReader::of(self.meta, inode);
            while names.peek().await?.is_some() {
                let Some(entry) = names.take() else { break };
                self.add_unmatched(side, join(&path, &entry.name), entry);
                self.limit_memory().await?;
            }
        }
        Ok(expanded)
    }

    /// Whether an inode of one side is also on the other.
    async fn exists(&mut self, side: Side, original: InodeId) -> Result<bool, FsError> {
        let other_top = if side == Side::Before { self.tops.1 } else { self.tops.0 };
        let inode = if self.meta.decode_snapshot_inode(other_top).is_some() {
            self.meta.in_same_snapshot(other_top, original)?
        } else {
            original
        };
        match self.meta.getattr(inode).await {
            Ok(_) => Ok(true),
            Err(error) if error.errno == Errno::ENOENT => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether two entries of one kind differ, ignoring a directory's children. `is_same`: both are
    /// the same inode.
    async fn differ(&mut self, old: &DirectoryEntry, new: &DirectoryEntry, is_same: bool) -> Result<bool, FsError> {
        let (Some(before), Some(after)) = (&old.attr, &new.attr) else { return Ok(false) };
        // If a restore kept a copy of one link and restored another, they would be two files.
        let is_linked = old.kind != FileKind::Directory && before.nlink.max(after.nlink) > 1;
        if self.detail == Detail::Tops && is_linked && !is_same {
            return Ok(true);
        }
        let permissions = |attr: &Attr| (attr.mode, attr.uid, attr.gid);
        let content = |attr: &Attr| match (old.kind, is_same) {
            // A directory's time changes with its entries, which are reported separately.
            (FileKind::Directory, _) if self.detail == Detail::All => (0, Timestamp(0)),
            (FileKind::Directory, _) => (0, attr.mtime),
            (_, true) => (attr.version, attr.mtime),
            (_, false) => (attr.size, attr.mtime),
        };
        if permissions(before) != permissions(after) || content(before) != content(after) {
            return Ok(true);
        }
        // An equal ctime proves that no extended attribute has changed. A different ctime proves
        // nothing, because a new hard link also sets it.
        let is_untouched = is_same && before.ctime == after.ctime || old.is_plain && new.is_plain;
        Ok(!is_untouched && self.meta.xattrs_differ(old.inode, new.inode).await?)
    }

    /// Reports unmatched files early if there are too many to keep.
    async fn limit_memory(&mut self) -> Result<(), FsError> {
        if self.removed.len() + self.added.len() > UNMATCHED_MAX {
            self.find_renamed().await?;
            self.report_unmatched(|unmatched| unmatched.entry.kind != FileKind::Directory);
        }
        Ok(())
    }

    fn report_unmatched(&mut self, is_selected: impl Fn(&Unmatched) -> bool) {
        for side in [Side::Before, Side::After] {
            let (rest, kept): (UnmatchedEntries, UnmatchedEntries) = std::mem::take(self.unmatched_entries(side))
                .into_iter()
                .partition(|(_, unmatched)| is_selected(unmatched));
            *self.unmatched_entries(side) = kept;
            rest.into_values().for_each(|unmatched| self.report(unmatched.path, unmatched.entry.kind, side.change()));
        }
    }
}

impl Side {
    fn other(self) -> Side {
        if self == Side::Before { Side::After } else { Side::Before }
    }

    /// The change for an entry that exists only on this side.
    fn change(self) -> Change {
        if self == Side::Before { Change::Removed } else { Change::Added }
    }
}

/// Removes an entry that turned out to exist on both sides.
fn remove_unmatched(unmatched_entries: &mut UnmatchedEntries, inode: InodeId, path: &[u8]) {
    if unmatched_entries.get(&inode).is_some_and(|unmatched| unmatched.path == path) {
        unmatched_entries.remove(&inode);
    }
}

fn join(directory: &[u8], name: &FileName) -> Vec<u8> {
    match directory {
        [] => name.as_bytes().to_vec(),
        _ => [directory, b"/", name.as_bytes()].concat(),
    }
}

/// Reads a directory's entries page by page. A removed directory has no entries.
struct DirectoryReader<'m> {
    meta: &'m Meta,
    directory: InodeId,
    page: VecDeque<DirectoryEntry>,
    after: Option<FileName>,
    end: bool,
}

impl DirectoryReader<'_> {
    fn of(meta: &Meta, directory: InodeId) -> DirectoryReader<'_> {
        DirectoryReader { meta, directory, page: VecDeque::new(), after: None, end: false }
    }

    async fn peek(&mut self) -> Result<Option<&DirectoryEntry>, FsError> {
        while self.page.is_empty() && !self.end {
            let page =
                self.meta.readdir(self.directory, self.after.take(), true, DIR_ENTRIES_PER_PAGE_MAX as u32).await;
            match page {
                Ok(page) => {
                    (self.after, self.end) = (page.entries.last().map(|entry| entry.name.clone()), page.end);
                    self.page = page.entries.into();
                }
                Err(error) if error.errno == Errno::ENOENT => self.end = true,
                Err(error) => return Err(error),
            }
        }
        Ok(self.page.front())
    }

    fn take(&mut self) -> Option<DirectoryEntry> {
        self.page.pop_front()
    }
}
