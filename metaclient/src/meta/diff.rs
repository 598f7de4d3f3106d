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
use pando_types::request::{ChangesPage, DirectoryEntry, ListChanges};
use pando_types::{Attr, Errno, FileKind, FileName, FsError, Generation, InodeId, Timestamp};

use super::Meta;

/// The most concurrent requests for parent directories.
const PARENTS_MAX: usize = 32;
/// The most unmatched entries kept to detect renames, at about 200 bytes each. Beyond this, files
/// are reported as added or removed.
const HELD_MAX: usize = 1 << 20;
/// The most attempts to list the changed directories while the shard map keeps changing.
const REPEATS_MAX: usize = 3;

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
struct Lone {
    path: Vec<u8>,
    entry: DirectoryEntry,
    /// The inode exists on the other side too, at a path not yet known.
    is_elsewhere: bool,
    /// The directory's own entries have been added to the unmatched entries.
    is_open: bool,
}

type Lones = BTreeMap<InodeId, Lone>;

/// Two directories to compare, with their paths.
struct Pair {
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

struct Comparison<'m, 'a> {
    meta: &'m Meta,
    detail: Detail,
    /// The compared directory on each side. It identifies the side's snapshot.
    tops: (InodeId, InodeId),
    changed: HashSet<InodeId>,
    pairs: Vec<Pair>,
    removed: Lones,
    added: Lones,
    /// Directories already reported. A later comparison of their parents must skip them.
    told: HashSet<InodeId>,
    tell: &'m mut Tell<'a>,
}

impl Meta {
    /// Reports how the directory `after` (live, or in a later snapshot) differs from `before` (in a
    /// snapshot). EINVAL if they are not the same directory, or are in the wrong order.
    pub async fn diff(
        &self,
        before: InodeId,
        after: InodeId,
        detail: Detail,
        tell: &mut Tell<'_>,
    ) -> Result<(), FsError> {
        let invalid = || FsError::user(Errno::EINVAL);
        let (from, original) = self.origin(before).ok_or_else(invalid)?;
        let (to, same) = self.origin(after).unwrap_or((Generation(u64::MAX), after));
        if same != original || to < from {
            return Err(invalid());
        }
        let changed = self.changed(before, (from, to)).await?;
        let pairs = vec![Pair { before, after, old_path: Vec::new(), path: Vec::new() }];
        let (removed, added, told) = Default::default();
        Comparison { meta: self, detail, tops: (before, after), changed, pairs, removed, added, told, tell }.run().await
    }

    /// Whether the extended attributes of two files differ.
    pub(super) async fn have_other_xattrs(&self, one: InodeId, other: InodeId) -> Result<bool, FsError> {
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
    async fn changed(&self, top: InodeId, between: (Generation, Generation)) -> Result<HashSet<InodeId>, FsError> {
        let mut next = self.changed_themselves(between).await?;
        let mut all = HashSet::new();
        while !next.is_empty() {
            next.retain(|directory| all.insert(*directory) && *directory != InodeId::ROOT);
            let parents = stream::iter(std::mem::take(&mut next)).map(|directory| async move {
                match self.parent(self.beside(top, directory)?).await {
                    Ok(parent) => Ok(self.origin(parent.inode).map(|(_, parent)| parent)),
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

    async fn changed_themselves(&self, (from, to): (Generation, Generation)) -> Result<Vec<InodeId>, FsError> {
        for _ in 0..REPEATS_MAX {
            let (shards, epoch, mut found) = (self.shards_now().await?, self.0.router.epoch(), HashSet::new());
            for (shard, slot) in shards {
                let mut behind = None;
                loop {
                    let ChangesPage { directories, cursor: next } =
                        self.ask(slot, ListChanges { shard, from, to, cursor: behind }).await?;
                    found.extend(directories);
                    behind = next;
                    if behind.is_none() {
                        break;
                    }
                }
            }
            if self.shard_map().await?.epoch == epoch {
                return Ok(found.into_iter().collect());
            }
        }
        Err(FsError::unavailable("shards are being split again and again"))
    }
}

impl Comparison<'_, '_> {
    async fn run(mut self) -> Result<(), FsError> {
        loop {
            while let Some(pair) = self.pairs.pop() {
                self.compare(pair).await?;
                self.let_go().await?;
            }
            self.find_renamed().await?;
            // First expand directories that are certainly added or removed, since they may hold
            // renamed entries. Then pair replaced directories. Last, expand those that moved into
            // or out of the compared tree.
            if self.pairs.is_empty()
                && !self.open(Side::After, false).await?
                && !self.open(Side::Before, false).await?
                && !self.pair_namesakes().await?
                && !self.open(Side::After, true).await?
                && !self.open(Side::Before, true).await?
            {
                break;
            }
        }
        self.tell_rest(|_| true);
        Ok(())
    }

    fn tell(&mut self, path: Vec<u8>, kind: FileKind, change: Change) {
        (self.tell)(Difference { path, kind, change });
    }

    /// Compares the entries of two directories in name order.
    async fn compare(&mut self, pair: Pair) -> Result<(), FsError> {
        let (mut before, mut after) = (Names::of(self.meta, pair.before), Names::of(self.meta, pair.after));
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
                (Some(old), Some(new)) => self.both(&pair, old, new).await?,
                (Some(old), None) => self.alone(Side::Before, join(&pair.old_path, &old.name), old),
                (None, Some(new)) => self.alone(Side::After, join(&pair.path, &new.name), new),
                (None, None) => return Ok(()),
            }
        }
    }

    async fn both(&mut self, pair: &Pair, old: DirectoryEntry, new: DirectoryEntry) -> Result<(), FsError> {
        let (old_path, path) = (join(&pair.old_path, &old.name), join(&pair.path, &new.name));
        let is_dir = old.kind == FileKind::Directory;
        let (original, other) = (self.original(old.inode), self.original(new.inode));
        let is_same = original == other;
        if old.kind != new.kind || is_dir && !is_same && self.detail == Detail::All {
            self.alone(Side::Before, old_path, old);
            self.alone(Side::After, path, new);
            return Ok(());
        }
        // An earlier expansion of the parent may have recorded this entry as unmatched.
        forget(&mut self.removed, original, &old_path);
        forget(&mut self.added, other, &path);
        let has_changed = !is_same || !is_dir || self.changed.contains(&original);
        if has_changed && self.differ(&old, &new, is_same).await? {
            self.tell(path.clone(), new.kind, Change::Changed);
        }
        if is_dir && has_changed {
            self.pairs.push(Pair { before: old.inode, after: new.inode, old_path, path });
        }
        Ok(())
    }

    fn alone(&mut self, side: Side, path: Vec<u8>, entry: DirectoryEntry) {
        let (original, kind) = (self.original(entry.inode), entry.kind);
        if self.detail == Detail::Tops {
            return self.tell(path, kind, side.change());
        }
        if self.told.contains(&original) {
            return;
        }
        let lone = Lone { path, entry, is_elsewhere: false, is_open: false };
        let known = self.lones(side).remove(&original).filter(|known| known.path != lone.path);
        self.lones(side).insert(original, lone);
        // The file has several unmatched hard links. Only one is kept to detect a rename.
        if let Some(known) = known {
            self.tell(known.path, kind, side.change());
        }
    }

    fn lones(&mut self, side: Side) -> &mut Lones {
        if side == Side::Before { &mut self.removed } else { &mut self.added }
    }

    fn original(&self, inode: InodeId) -> InodeId {
        self.meta.origin(inode).map_or(inode, |(_, original)| original)
    }

    /// Reports the inodes that are unmatched on both sides as renamed.
    async fn find_renamed(&mut self) -> Result<(), FsError> {
        let both = self.removed.iter().filter(|(id, _)| self.added.contains_key(id));
        let (directories, files): (Vec<_>, Vec<_>) =
            both.map(|(id, lone)| (*id, lone.entry.kind)).partition(|(_, kind)| *kind == FileKind::Directory);
        self.told.extend(directories.iter().map(|(id, _)| *id));
        // Directories go first: the files inside a renamed directory were not renamed themselves.
        for (id, _) in if directories.is_empty() { files } else { directories } {
            let (Some(old), Some(new)) = (self.removed.remove(&id), self.added.remove(&id)) else { continue };
            let kind = new.entry.kind;
            if old.path != new.path {
                self.tell(new.path.clone(), kind, Change::RenamedFrom(old.path.clone()));
            }
            if self.differ(&old.entry, &new.entry, true).await? {
                self.tell(new.path.clone(), kind, Change::Changed);
            }
            if kind == FileKind::Directory && self.changed.contains(&id) {
                let (before, after) = (old.entry.inode, new.entry.inode);
                self.pairs.push(Pair { before, after, old_path: old.path, path: new.path });
            }
        }
        Ok(())
    }

    /// Queues different directories with the same path for comparison. Returns whether any exist.
    async fn pair_namesakes(&mut self) -> Result<bool, FsError> {
        let by_path: BTreeMap<Vec<u8>, InodeId> =
            self.directories(Side::After).map(|(id, lone)| (lone.path.clone(), *id)).collect();
        let old = self.directories(Side::Before);
        let both: Vec<_> = old.filter_map(|(id, lone)| Some((*id, *by_path.get(&lone.path)?))).collect();
        for (old, new) in &both {
            let (Some(old), Some(new)) = (self.removed.remove(old), self.added.remove(new)) else { continue };
            if self.differ(&old.entry, &new.entry, false).await? {
                self.tell(new.path.clone(), new.entry.kind, Change::Changed);
            }
            let (before, after) = (old.entry.inode, new.entry.inode);
            self.pairs.push(Pair { before, after, old_path: old.path, path: new.path });
        }
        Ok(!both.is_empty())
    }

    fn directories(&self, side: Side) -> impl Iterator<Item = (&InodeId, &Lone)> {
        let lones = if side == Side::Before { &self.removed } else { &self.added };
        lones.iter().filter(|(_, lone)| lone.entry.kind == FileKind::Directory && !lone.is_open)
    }

    /// Reports one side's unmatched directories, and records their entries as unmatched. Returns
    /// whether any was expanded.
    ///
    /// With `all`, directories that exist elsewhere on the other side are expanded too. They are
    /// reported later, because their other path may still be found.
    async fn open(&mut self, side: Side, all: bool) -> Result<bool, FsError> {
        let namesakes: HashSet<&[u8]> = self.directories(side.other()).map(|(_, lone)| &lone.path[..]).collect();
        let is_meant = |lone: &Lone| all || !lone.is_elsewhere && !namesakes.contains(&lone.path[..]);
        let directories: Vec<InodeId> =
            self.directories(side).filter(|(_, lone)| is_meant(lone)).map(|(id, _)| *id).collect();
        let mut opened = false;
        for id in directories {
            let is_elsewhere = all || self.exists(side, id).await?;
            let Some(mut lone) = self.lones(side).remove(&id) else { continue };
            let (path, inode) = (lone.path.clone(), lone.entry.inode);
            if is_elsewhere {
                (lone.is_elsewhere, lone.is_open) = (true, all);
                self.lones(side).insert(id, lone);
            } else {
                self.told.insert(id);
                self.tell(path.clone(), FileKind::Directory, side.change());
            }
            if is_elsewhere && !all {
                continue;
            }
            opened = true;
            let mut names = Names::of(self.meta, inode);
            while names.peek().await?.is_some() {
                let Some(entry) = names.take() else { break };
                self.alone(side, join(&path, &entry.name), entry);
                self.let_go().await?;
            }
        }
        Ok(opened)
    }

    /// Whether an inode of one side is also on the other.
    async fn exists(&self, side: Side, original: InodeId) -> Result<bool, FsError> {
        let there = if side == Side::Before { self.tops.1 } else { self.tops.0 };
        let inode = if self.meta.origin(there).is_some() { self.meta.beside(there, original)? } else { original };
        match self.meta.getattr(inode).await {
            Ok(_) => Ok(true),
            Err(error) if error.errno == Errno::ENOENT => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether two entries of one kind differ, ignoring a directory's children. `is_same`: both are
    /// the same inode.
    async fn differ(&self, old: &DirectoryEntry, new: &DirectoryEntry, is_same: bool) -> Result<bool, FsError> {
        let (Some(before), Some(after)) = (&old.attr, &new.attr) else { return Ok(false) };
        let own = |attr: &Attr| (attr.mode, attr.uid, attr.gid);
        let content = |attr: &Attr| match (old.kind, is_same) {
            // A directory's time changes with its entries, which are reported separately.
            (FileKind::Directory, _) if self.detail == Detail::All => (0, Timestamp(0)),
            (FileKind::Directory, _) => (0, attr.mtime),
            (_, true) => (attr.version, attr.mtime),
            (_, false) => (attr.size, attr.mtime),
        };
        if own(before) != own(after) || content(before) != content(after) {
            return Ok(true);
        }
        // An equal ctime proves that nothing changed. A new ctime may come from a mere hard link.
        let is_untouched = is_same && before.ctime == after.ctime || old.is_plain && new.is_plain;
        Ok(!is_untouched && self.meta.have_other_xattrs(old.inode, new.inode).await?)
    }

    /// Reports unmatched files early if there are too many to keep.
    async fn let_go(&mut self) -> Result<(), FsError> {
        if self.removed.len() + self.added.len() > HELD_MAX {
            self.find_renamed().await?;
            self.tell_rest(|lone| lone.entry.kind != FileKind::Directory);
        }
        Ok(())
    }

    fn tell_rest(&mut self, is_meant: impl Fn(&Lone) -> bool) {
        for side in [Side::Before, Side::After] {
            let (rest, kept): (Lones, Lones) =
                std::mem::take(self.lones(side)).into_iter().partition(|(_, lone)| is_meant(lone));
            *self.lones(side) = kept;
            rest.into_values().for_each(|lone| self.tell(lone.path, lone.entry.kind, side.change()));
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
fn forget(lones: &mut Lones, inode: InodeId, path: &[u8]) {
    if lones.get(&inode).is_some_and(|lone| lone.path == path) {
        lones.remove(&inode);
    }
}

fn join(directory: &[u8], name: &FileName) -> Vec<u8> {
    match directory {
        [] => name.as_bytes().to_vec(),
        _ => [directory, b"/", name.as_bytes()].concat(),
    }
}

/// Reads a directory's entries page by page. A removed directory has no entries.
struct Names<'m> {
    meta: &'m Meta,
    directory: InodeId,
    page: VecDeque<DirectoryEntry>,
    after: Option<FileName>,
    end: bool,
}

impl Names<'_> {
    fn of(meta: &Meta, directory: InodeId) -> Names<'_> {
        Names { meta, directory, page: VecDeque::new(), after: None, end: false }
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
