//! The cached names and attributes below a delegated directory.
//!
//! Pure. Attributes are computed exactly as the engine will compute them, so that a program sees no
//! difference after the delivery.
//!
//! Invariants: a cached directory has all of its names cached. A cached inode has one name and no
//! extended attributes, and no other client has changed it.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};

use ahash::RandomState;
use pando_types::attr::{FIRST_VERSION, MODE_BITS};
use pando_types::command::{AttrChange, Create, NewNode, Rename, SetTime};
use pando_types::limits::{DIR_ENTRIES_PER_PAGE_MAX, SUBDIRECTORIES_MAX};
use pando_types::request::{DirectoryEntry, DirectoryPage, ReadDir};
use pando_types::{Attr, Errno, FileKind, FileName, InodeId, Timestamp};

use crate::permission::{inherited_mode_and_group, without_privileges};

type Names = BTreeMap<FileName, (InodeId, FileKind)>;

/// The cached part of one delegation's tree.
#[derive(Debug, Default)]
pub(crate) struct DelegatedTree {
    directories: HashMap<InodeId, Names, RandomState>,
    inodes: HashMap<InodeId, Attr, RandomState>,
    /// Inodes whose attributes must be fetched again, because the shard has changed them.
    stale: HashSet<InodeId>,
    /// Directories, oldest first; some may be gone.
    order: VecDeque<InodeId>,
    names: usize,
}

/// The result of a lookup in a cached directory.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DelegatedLookup {
    /// The name does not exist.
    Absent,
    /// The name exists and its attributes are cached.
    Cached(Attr),
    /// The name exists, but its attributes must be fetched.
    NameOnly(InodeId, FileKind),
}

impl DelegatedTree {
    /// An empty directory.
    pub(crate) fn new(root: Attr) -> DelegatedTree {
        let mut tree = DelegatedTree::default();
        tree.insert(root);
        tree
    }

    /// A directory with all its names. Their inodes are not cached, because others may know them.
    pub(crate) fn existing(root: Attr, entries: Vec<DirectoryEntry>) -> DelegatedTree {
        let (id, mut tree) = (root.inode, DelegatedTree::new(root));
        tree.names = entries.len();
        tree.directories.insert(id, entries.into_iter().map(|entry| (entry.name, (entry.inode, entry.kind))).collect());
        tree
    }

    fn insert(&mut self, attr: Attr) {
        if attr.kind == FileKind::Directory {
            self.directories.insert(attr.inode, Names::new());
            self.order.push_back(attr.inode);
        }
        self.inodes.insert(attr.inode, attr);
    }

    /// The number of cached names.
    pub(crate) fn len(&self) -> usize {
        self.names
    }

    /// Whether a directory is cached, with all of its names.
    pub(crate) fn has_directory(&self, inode: InodeId) -> bool {
        self.directories.contains_key(&inode)
    }

    pub(crate) fn has_inode(&self, inode: InodeId) -> bool {
        self.inodes.contains_key(&inode)
    }

    /// The cached attributes of an inode, unless they are stale.
    pub(crate) fn attr(&self, inode: InodeId) -> Option<&Attr> {
        self.inodes.get(&inode).filter(|_| !self.stale.contains(&inode))
    }

    /// Looks a name up. `None` if the directory is not cached.
    pub(crate) fn lookup(&self, parent: InodeId, name: &FileName) -> Option<DelegatedLookup> {
        let Some((inode, kind)) = self.directories.get(&parent)?.get(name) else {
            return Some(DelegatedLookup::Absent);
        };
        Some(
            self.attr(*inode)
                .map_or(DelegatedLookup::NameOnly(*inode, *kind), |attr| DelegatedLookup::Cached(attr.clone())),
        )
    }

    /// Creates a name and an inode in a cached directory, as the engine does without ACLs. EEXIST,
    /// EMLINK.
    pub(crate) fn create(&mut self, create: &Create, inode: InodeId, now: Timestamp) -> Result<Attr, Errno> {
        let kind = create.node.kind();
        let is_dir = kind == FileKind::Directory;
        let (Some(names), Some(parent)) =
            (self.directories.get_mut(&create.parent), self.inodes.get_mut(&create.parent))
        else {
            return Err(Errno::ENOENT);
        };
        if names.contains_key(&create.name) {
            return Err(Errno::EEXIST);
        }
        if is_dir && parent.nlink >= SUBDIRECTORIES_MAX {
            return Err(Errno::EMLINK);
        }
        let attr = new_attr(create, inode, parent, now);
        names.insert(create.name.clone(), (inode, kind));
        self.names += 1;
        touch(parent, 1, i32::from(is_dir), now);
        self.insert(attr.clone());
        Ok(attr)
    }

    /// Removes a name of this inode, and evicts the inode. `None` if the shard must be asked.
    pub(crate) fn remove(&mut self, parent: InodeId, name: &FileName, inode: InodeId, now: Timestamp) -> Option<()> {
        let (_, kind) = *self.directories.get(&parent)?.get(name).filter(|(found, _)| *found == inode)?;
        let is_dir = kind == FileKind::Directory;
        if is_dir && !self.directories.get(&inode)?.is_empty() {
            return None;
        }
        touch(self.inodes.get_mut(&parent)?, -1, -i32::from(is_dir), now);
        self.directories.get_mut(&parent)?.remove(name);
        self.names -= 1;
        self.evict(inode);
        // Directories that are made and removed again must not pile up.
        if self.order.len() > 2 * self.directories.len() + DIR_ENTRIES_PER_PAGE_MAX {
            self.order.retain(|directory| self.directories.contains_key(directory));
        }
        Some(())
    }

    /// Moves a name of this inode, which is no directory, to a free name. `None` if the shard must
    /// be asked.
    pub(crate) fn rename(&mut self, rename: &Rename, inode: InodeId, now: Timestamp) -> Option<()> {
        let entry = *self.directories.get(&rename.parent)?.get(&rename.name).filter(|(found, _)| *found == inode)?;
        let target =
            self.directories.get_mut(&rename.new_parent).filter(|names| !names.contains_key(&rename.new_name))?;
        target.insert(rename.new_name.clone(), entry);
        self.directories.get_mut(&rename.parent)?.remove(&rename.name);
        for (directory, entries) in [(rename.parent, -1), (rename.new_parent, 1)] {
            self.inodes.get_mut(&directory).into_iter().for_each(|attr| touch(attr, entries, 0, now));
        }
        self.inodes.get_mut(&inode).into_iter().for_each(|attr| attr.ctime = now);
        Some(())
    }

    /// Changes the attributes of a cached inode. `None` if the shard must be asked.
    pub(crate) fn set(&mut self, inode: InodeId, change: &AttrChange, now: Timestamp) -> Option<Attr> {
        // Linux cannot change the mode of a symbolic link. Leave the error to the shard.
        let has_mode = |attr: &&mut Attr| attr.kind != FileKind::Symlink || change.mode.is_none();
        let attr = self.inodes.get_mut(&inode).filter(has_mode)?;
        set(attr, change, now);
        if self.stale.contains(&inode) { None } else { Some(attr.clone()) }
    }

    /// Marks an inode's attributes as stale.
    pub(crate) fn invalidate_attr(&mut self, inode: InodeId) {
        if self.inodes.contains_key(&inode) {
            self.stale.insert(inode);
        }
    }

    /// Stores attributes that the shard returned.
    pub(crate) fn update_attr(&mut self, attr: &Attr) {
        if let Some(cached) = self.inodes.get_mut(&attr.inode) {
            cached.clone_from(attr);
            self.stale.remove(&attr.inode);
        }
    }

    /// A page of a cached directory. Entries lack the attributes that are not cached.
    pub(crate) fn page(&self, directory: InodeId, request: &ReadDir) -> Option<DirectoryPage> {
        let names = self.directories.get(&directory)?;
        let limit = (request.limit as usize).clamp(1, DIR_ENTRIES_PER_PAGE_MAX);
        let from = request.after.as_ref().map_or(Unbounded, Excluded);
        let mut rest = names.range::<FileName, _>((from, Unbounded));
        let taken = rest.by_ref().take(limit);
        let entries = taken.map(|(name, (inode, kind))| self.entry(name, *inode, *kind, request.plus)).collect();
        Some(DirectoryPage { entries, end: rest.next().is_none() })
    }

    fn entry(&self, name: &FileName, inode: InodeId, kind: FileKind, plus: bool) -> DirectoryEntry {
        let attr = if plus { self.attr(inode).cloned() } else { None };
        // A cached inode has no extended attributes: setting one evicts it.
        DirectoryEntry { name: name.clone(), inode, kind, is_plain: attr.is_some(), attr }
    }

    /// Records that the shard has set a name to an inode, or removed it.
    pub(crate) fn set_entry(&mut self, parent: InodeId, name: &FileName, to: Option<(InodeId, FileKind)>) {
        let (Some(names), Some(attr)) = (self.directories.get_mut(&parent), self.inodes.get_mut(&parent)) else {
            return;
        };
        let old = match to {
            Some(to) => names.insert(name.clone(), to),
            None => names.remove(name),
        };
        self.names = self.names + usize::from(to.is_some()) - usize::from(old.is_some());
        let subdirectories =
            |entry: Option<(InodeId, FileKind)>| i32::from(entry.is_some_and(|(_, kind)| kind == FileKind::Directory));
        let entries = i64::from(to.is_some()) - i64::from(old.is_some());
        touch(attr, entries, subdirectories(to) - subdirectories(old), attr.mtime);
        self.stale.insert(parent);
    }

    /// Evicts an inode and everything below it. Returns the evicted inodes.
    pub(crate) fn evict(&mut self, inode: InodeId) -> Vec<InodeId> {
        let mut evicted = Vec::new();
        let mut next = vec![inode];
        while let Some(inode) = next.pop() {
            if let Some(names) = self.directories.remove(&inode) {
                self.names -= names.len();
                next.extend(names.into_values().map(|(child, _)| child));
            }
            if self.inodes.remove(&inode).is_some() {
                self.stale.remove(&inode);
                evicted.push(inode);
            }
        }
        // The delegation outlives its tree, and a client may have a thousand of them.
        if self.inodes.len() < self.inodes.capacity() / 4 {
            self.release_memory();
        }
        evicted
    }

    fn release_memory(&mut self) {
        self.inodes.shrink_to_fit();
        self.directories.shrink_to_fit();
        self.stale.shrink_to_fit();
        self.order.retain(|directory| self.directories.contains_key(directory));
        self.order.shrink_to_fit();
    }

    /// Evicts and returns all inodes.
    pub(crate) fn evict_everything(&mut self) -> Vec<InodeId> {
        std::mem::take(self).inodes.into_keys().collect()
    }

    /// Takes the oldest directory other than `root`, which is the least likely to get new names.
    pub(crate) fn oldest(&mut self, root: InodeId) -> Option<InodeId> {
        while let Some(inode) = self.order.pop_front() {
            if inode != root && self.directories.contains_key(&inode) {
                return Some(inode);
            }
        }
        None
    }
}

fn new_attr(create: &Create, inode: InodeId, parent: &Attr, now: Timestamp) -> Attr {
    let kind = create.node.kind();
    let is_dir = kind == FileKind::Directory;
    let (mode, gid) = inherited_mode_and_group(create, parent);
    let (size, rdev) = match &create.node {
        NewNode::Symlink { target } => (target.len() as u64, 0),
        NewNode::CharDevice { rdev } | NewNode::BlockDevice { rdev } => (0, *rdev),
        _ => (0, 0),
    };
    Attr {
        inode,
        kind,
        mode,
        nlink: if is_dir { 2 } else { 1 },
        uid: create.uid,
        gid,
        rdev,
        size,
        allocated: 0,
        atime: now,
        mtime: now,
        ctime: now,
        version: FIRST_VERSION,
    }
}

/// Updates a directory's attributes after a change of its entries.
fn touch(directory: &mut Attr, entries: i64, subdirectories: i32, now: Timestamp) {
    directory.size = directory.size.saturating_add_signed(entries);
    directory.nlink = directory.nlink.saturating_add_signed(subdirectories);
    (directory.mtime, directory.ctime) = (now, now);
    directory.version += 1;
}

/// Applies a change as the engine's setattr does without ACLs.
fn set(attr: &mut Attr, change: &AttrChange, now: Timestamp) {
    let before = attr.clone();
    let chown = change.uid.is_some() || change.gid.is_some();
    let clears_privileges = match attr.kind {
        FileKind::File => chown || change.kill_privileges,
        FileKind::Directory => false,
        _ => chown,
    };
    attr.uid = change.uid.unwrap_or(attr.uid);
    attr.gid = change.gid.unwrap_or(attr.gid);
    attr.mode = if clears_privileges { without_privileges(attr.mode) } else { attr.mode };
    attr.mode = change.mode.map_or(attr.mode, |mode| mode & MODE_BITS);
    let at = |set: Option<SetTime>, old: Timestamp| match set {
        None => old,
        Some(SetTime::Now) => now,
        Some(SetTime::At(time)) => time,
    };
    attr.atime = at(change.atime, attr.atime);
    attr.mtime = at(change.mtime, attr.mtime);
    let is_explicit = chown || change.mode.is_some() || change.atime.is_some() || change.mtime.is_some();
    if is_explicit || *attr != before {
        attr.ctime = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::testing;

    const ROOT: InodeId = InodeId(10);
    const NOW: Timestamp = Timestamp(500);

    fn name(text: &str) -> FileName {
        FileName::new(text.as_bytes()).unwrap()
    }

    fn tree() -> DelegatedTree {
        DelegatedTree::new(Attr { kind: FileKind::Directory, nlink: 2, mode: 0o2755, gid: 9, ..testing::attr(ROOT) })
    }

    fn create(parent: InodeId, text: &str, node: NewNode) -> Create {
        Create { parent, name: name(text), node, mode: 0o666, umask: 0o022, uid: 1, gid: 2 }
    }

    fn directory() -> NewNode {
        NewNode::Directory { slot: ROOT.slot() }
    }

    #[test]
    fn lookup_finds_exactly_the_created_names() {
        let mut tree = tree();
        let sub = tree.create(&create(ROOT, "sub", directory()), InodeId(11), NOW).unwrap();
        assert_eq!((sub.mode, sub.gid, sub.nlink), (0o2644, 9, 2), "sgid is inherited");
        let file = tree.create(&create(sub.inode, "file", NewNode::File), InodeId(12), NOW).unwrap();
        assert_eq!(tree.create(&create(sub.inode, "file", NewNode::File), InodeId(13), NOW), Err(Errno::EEXIST));
        assert_eq!(tree.lookup(sub.inode, &name("file")), Some(DelegatedLookup::Cached(file)));
        assert_eq!(tree.lookup(sub.inode, &name("other")), Some(DelegatedLookup::Absent));
        assert_eq!(tree.lookup(InodeId(99), &name("other")), None);
        let root = tree.attr(ROOT).unwrap();
        assert_eq!((root.size, root.nlink, root.mtime), (1, 3, NOW));
        assert_eq!(tree.len(), 2);
    }

    #[test]
    fn change_at_the_shard_updates_names_and_invalidates_the_parent() {
        let mut tree = tree();
        let file = tree.create(&create(ROOT, "a", NewNode::File), InodeId(11), NOW).unwrap();
        tree.set_entry(ROOT, &name("b"), Some((file.inode, FileKind::File)));
        tree.set_entry(ROOT, &name("a"), None);
        assert_eq!(tree.lookup(ROOT, &name("a")), Some(DelegatedLookup::Absent));
        assert_eq!((tree.attr(ROOT), tree.len()), (None, 1));
        let fetched = Attr { mtime: Timestamp(700), ..tree.inodes[&ROOT].clone() };
        assert_eq!(fetched.size, 1);
        tree.update_attr(&fetched);
        assert_eq!(tree.attr(ROOT), Some(&fetched));
    }

    #[test]
    fn evicting_a_directory_evicts_its_descendants() {
        let mut tree = tree();
        tree.create(&create(ROOT, "sub", directory()), InodeId(11), NOW).unwrap();
        tree.create(&create(InodeId(11), "deep", directory()), InodeId(12), NOW).unwrap();
        tree.create(&create(InodeId(12), "file", NewNode::File), InodeId(13), NOW).unwrap();
        let mut evicted = tree.evict(InodeId(11));
        evicted.sort();
        assert_eq!(evicted, [InodeId(11), InodeId(12), InodeId(13)]);
        assert_eq!((tree.len(), tree.has_directory(ROOT)), (1, true));
        assert_eq!(tree.lookup(ROOT, &name("sub")), Some(DelegatedLookup::NameOnly(InodeId(11), FileKind::Directory)));
        assert_eq!(tree.oldest(ROOT), None);
    }

    #[test]
    fn listing_continues_after_a_name() {
        let mut tree = tree();
        for (at, text) in ["c", "a", "b"].into_iter().enumerate() {
            tree.create(&create(ROOT, text, NewNode::File), InodeId(20 + at as u64), NOW).unwrap();
        }
        let first = tree.page(ROOT, &ReadDir { after: None, plus: true, limit: 2 }).unwrap();
        let names: Vec<_> = first.entries.iter().map(|entry| entry.name.to_string()).collect();
        assert_eq!((names, first.end), (vec!["a".to_string(), "b".into()], false));
        assert!(first.entries[0].attr.is_some());
        let rest = tree.page(ROOT, &ReadDir { after: Some(name("b")), plus: false, limit: 2 }).unwrap();
        assert_eq!((rest.entries.len(), rest.end, rest.entries[0].attr.is_none()), (1, true, true));
    }

    #[test]
    fn evicted_tree_keeps_no_memory() {
        let mut tree = tree();
        for number in 100..2000 {
            tree.create(&create(ROOT, &number.to_string(), directory()), InodeId(number), NOW).unwrap();
            tree.invalidate_attr(InodeId(number));
        }
        tree.evict(ROOT);
        let DelegatedTree { directories, inodes, stale, order, names } = tree;
        assert_eq!([directories.capacity(), inodes.capacity(), stale.capacity(), order.capacity(), names], [0; 5]);
    }
}
