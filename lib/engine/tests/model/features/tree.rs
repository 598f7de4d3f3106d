//! The plain model of names and content. It knows nothing of shards, projects and segments.
//!
//! Invariant: a directory has one name, except the root and the tops of removed trees.

use std::collections::{BTreeMap, BTreeSet};

use pando_types::project::Amount;
use pando_types::{FileName, Generation, InodeId};

/// The content of a file or a segment. Each written byte has a number of its own, so that a byte in
/// a wrong place never looks right.
pub type Bytes = Vec<u64>;

/// A byte that is not stored.
pub const HOLE: u64 = 0;

#[derive(Clone, Default)]
pub struct Directory {
    /// `None` for the root and for the top of a removed tree.
    pub parent: Option<InodeId>,
    pub entries: BTreeMap<FileName, InodeId>,
}

/// A name, with the inode that it refers to.
#[derive(Clone)]
pub struct NamedInode {
    pub parent: InodeId,
    pub name: FileName,
    pub inode: InodeId,
}

#[derive(Clone)]
pub struct Tree {
    pub directories: BTreeMap<InodeId, Directory>,
    /// A file without a name stays until it is reclaimed.
    pub files: BTreeMap<InodeId, Bytes>,
}

/// A snapshot, with a copy of the whole model at its time.
pub struct TakenSnapshot {
    pub directory: InodeId,
    pub name: FileName,
    pub generation: Generation,
    pub tree: Tree,
}

impl TakenSnapshot {
    pub fn files(&self) -> Vec<InodeId> {
        self.tree.below(self.directory).into_iter().filter(|inode| !self.tree.is_directory(*inode)).collect()
    }
}

pub fn stored_bytes(content: &[u64]) -> u64 {
    content.iter().filter(|byte| **byte != HOLE).count() as u64
}

/// Overwrites a range, and extends the content if necessary.
pub fn overwrite(content: &mut Bytes, offset: u64, bytes: &[u64]) {
    let start = offset as usize;
    let end = start + bytes.len();
    content.resize(end.max(content.len()), HOLE);
    content[start..end].copy_from_slice(bytes);
}

pub fn range(content: &[u64], offset: u64, length: u64) -> Option<&[u64]> {
    content.get(offset as usize..(offset + length) as usize)
}

impl Tree {
    pub fn new() -> Tree {
        Tree { directories: BTreeMap::from([(InodeId::ROOT, Directory::default())]), files: BTreeMap::new() }
    }

    pub fn is_directory(&self, inode: InodeId) -> bool {
        self.directories.contains_key(&inode)
    }

    pub fn inodes(&self) -> impl Iterator<Item = InodeId> {
        self.directories.keys().chain(self.files.keys()).copied()
    }

    pub fn entry(&self, parent: InodeId, name: &FileName) -> Option<InodeId> {
        self.directories[&parent].entries.get(name).copied()
    }

    pub fn names_in(&self, parent: InodeId) -> impl Iterator<Item = NamedInode> {
        let entries = self.directories[&parent].entries.iter();
        entries.map(move |(name, inode)| NamedInode { parent, name: name.clone(), inode: *inode })
    }

    pub fn names(&self) -> impl Iterator<Item = NamedInode> {
        self.directories.keys().flat_map(|parent| self.names_in(*parent))
    }

    /// The directory of each name of an inode, in ascending order.
    pub fn links(&self, inode: InodeId) -> Vec<InodeId> {
        let mut links = Vec::new();
        for (parent, directory) in &self.directories {
            links.extend(directory.entries.values().filter(|entry| **entry == inode).map(|_| *parent));
        }
        links
    }

    /// Like [`Tree::links`], with each directory once.
    pub fn parents(&self, inode: InodeId) -> Vec<InodeId> {
        let mut parents = self.links(inode);
        parents.dedup();
        parents
    }

    /// The directory itself and its ancestors, up to the root or the top of a removed tree.
    pub fn way_up(&self, directory: InodeId) -> impl Iterator<Item = InodeId> {
        std::iter::successors(Some(directory), |at| self.directories[at].parent)
    }

    pub fn is_within(&self, directory: InodeId, top: InodeId) -> bool {
        self.way_up(directory).any(|at| at == top)
    }

    pub fn is_removed(&self, directory: InodeId) -> bool {
        !self.is_within(directory, InodeId::ROOT)
    }

    pub fn removed_tops(&self) -> Vec<InodeId> {
        let tops = self.directories.iter().filter(|(_, directory)| directory.parent.is_none());
        tops.map(|(id, _)| *id).filter(|id| *id != InodeId::ROOT).collect()
    }

    /// A directory and all inodes below it.
    pub fn below(&self, top: InodeId) -> BTreeSet<InodeId> {
        let mut found = BTreeSet::new();
        let mut next = vec![top];
        while let Some(inode) = next.pop() {
            found.insert(inode);
            if let Some(directory) = self.directories.get(&inode) {
                next.extend(directory.entries.values());
            }
        }
        found
    }

    /// Whether a file has names inside and outside of a tree.
    pub fn has_crossing_link(&self, top: InodeId) -> bool {
        let inside = self.below(top);
        self.names().any(|named| named.inode != top && inside.contains(&named.inode) && !inside.contains(&named.parent))
    }

    /// What a quota charges for an inode.
    pub fn charge(&self, inode: InodeId) -> Amount {
        Amount { inodes: 1, bytes: self.files.get(&inode).map_or(0, |content| stored_bytes(content)) }
    }

    pub fn add_name(&mut self, parent: InodeId, name: &FileName, inode: InodeId) {
        let replaced = self.directories.get_mut(&parent).unwrap().entries.insert(name.clone(), inode);
        assert_eq!(replaced, None);
        if let Some(directory) = self.directories.get_mut(&inode) {
            directory.parent = Some(parent);
        }
    }

    /// A directory becomes the top of a removed tree.
    pub fn remove_name(&mut self, parent: InodeId, name: &FileName) -> InodeId {
        let inode = self.directories.get_mut(&parent).unwrap().entries.remove(name).unwrap();
        if let Some(directory) = self.directories.get_mut(&inode) {
            directory.parent = None;
        }
        inode
    }
}
