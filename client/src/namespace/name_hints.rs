//! Hints about the inode that each recently used name referred to.
//!
//! With them, unlink needs no lookup, log lines can show a file's path, and the rename of a
//! directory need not wait for files outside it.
//!
//! Invariants: a hint is sent only as `unheld`, which the server verifies. An inode without a hint
//! may be below any directory.

use std::collections::{BTreeMap, HashMap, HashSet};

use ahash::RandomState;
use pando_types::{Attr, FileKind, FileName, InodeId};
use parking_lot::{Mutex, MutexGuard};

/// Names per table, at about 150 bytes each: enough for a tree that is listed and then removed.
const NAMES_MAX: usize = 32 << 10;
/// The most components in a logged path.
const DEPTH_MAX: usize = 64;

type Name = (InodeId, FileName);

/// What a name last referred to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct NameHint {
    pub(crate) inode: InodeId,
    kind: FileKind,
    /// The inode's version is this one or a later one.
    pub(crate) version: u64,
}

/// Recently seen names, in a young table and an old table that is dropped as a whole.
pub(crate) struct NameHints(Mutex<[HintTable; 2]>);

#[derive(Default)]
struct HintTable {
    targets: HashMap<Name, NameHint, RandomState>,
    /// For each (inode, parent): how many names of `targets` connect them.
    parents: BTreeMap<(InodeId, InodeId), u32>,
}

impl HintTable {
    fn remove(&mut self, name: &Name) -> Option<NameHint> {
        let target = self.targets.remove(name)?;
        let link = (target.inode, name.0);
        if let Some(count) = self.parents.remove(&link).filter(|count| *count > 1) {
            self.parents.insert(link, count - 1);
        }
        Some(target)
    }

    fn parents(&self, inode: InodeId) -> impl Iterator<Item = InodeId> {
        self.parents.range((inode, InodeId(0))..=(inode, InodeId(u64::MAX))).map(|((_, parent), _)| *parent)
    }
}

impl NameHints {
    pub(crate) fn new() -> NameHints {
        NameHints(Mutex::default())
    }

    fn lock(&self) -> MutexGuard<'_, [HintTable; 2]> {
        self.0.lock()
    }

    fn insert(&self, name: Name, target: NameHint) {
        let [young, old] = &mut *self.lock();
        if young.targets.get(&name) == Some(&target) {
            return;
        }
        young.remove(&name).or_else(|| old.remove(&name));
        if young.targets.len() >= NAMES_MAX {
            *old = std::mem::take(young);
        }
        *young.parents.entry((target.inode, name.0)).or_default() += 1;
        young.targets.insert(name, target);
    }

    fn remove(&self, name: &Name) -> Option<NameHint> {
        self.lock().iter_mut().find_map(|table| table.remove(name))
    }

    /// Records the inode that a name refers to.
    pub(crate) fn record(&self, parent: InodeId, name: &FileName, attr: &Attr) {
        self.insert((parent, name.clone()), NameHint { inode: attr.inode, kind: attr.kind, version: attr.version });
    }

    /// The inode that a name last referred to, unless it was a directory.
    pub(crate) fn hint(&self, parent: InodeId, name: &FileName) -> Option<InodeId> {
        let name = (parent, name.clone());
        let hint = self.lock().iter().find_map(|table| table.targets.get(&name).copied())?;
        (hint.kind != FileKind::Directory).then_some(hint.inode)
    }

    /// Removes the hint for a name, and returns it unless it is that of a directory.
    pub(crate) fn take(&self, parent: InodeId, name: &FileName) -> Option<NameHint> {
        self.remove(&(parent, name.clone())).filter(|hint| hint.kind != FileKind::Directory)
    }

    /// The directory in which an inode last had a name, unless it has been seen in several.
    pub(crate) fn parent(&self, inode: InodeId) -> Option<InodeId> {
        let tables = self.lock();
        let mut parents = tables.iter().flat_map(|table| table.parents(inode));
        parents.next().filter(|first| parents.all(|other| other == *first))
    }

    /// All directories in which an inode has been seen. One may be listed twice.
    pub(crate) fn parents(&self, inode: InodeId) -> Vec<InodeId> {
        self.lock().iter().flat_map(|table| table.parents(inode)).collect()
    }

    /// Removes the hint for a name that is about to change.
    pub(crate) fn forget(&self, parent: InodeId, name: &FileName) {
        self.remove(&(parent, name.clone()));
    }

    /// Moves a hint after a rename.
    pub(crate) fn rename(&self, from: (InodeId, &FileName), to: (InodeId, &FileName)) {
        if let Some(inode) = self.remove(&(from.0, from.1.clone())) {
            self.insert((to.0, to.1.clone()), inode);
        }
    }

    /// Returns a test of whether an inode may be below a directory. The test is false only if all
    /// known paths of the inode reach the root without passing that directory.
    pub(crate) fn may_be_below(&self, directory: InodeId, root: InodeId) -> impl Fn(InodeId) -> bool {
        // An inode can have several parents: hard links, or the old parent of a directory that
        // another client has moved.
        move |inode| {
            let (mut seen, mut next) = (HashSet::new(), vec![inode]);
            while let Some(at) = next.pop() {
                if !seen.insert(at) {
                    continue;
                }
                let before = next.len();
                next.extend(self.lock().iter().flat_map(|table| table.parents(at)));
                if at == directory || next.len() == before && at != root {
                    return true;
                }
            }
            false
        }
    }

    /// A name that an inode was last seen with. Scans all hints.
    pub(crate) fn name(&self, inode: InodeId) -> Option<(InodeId, FileName)> {
        let tables = self.lock();
        let mut all = tables.iter().flat_map(|table| &table.targets);
        all.find(|(_, hint)| hint.inode == inode).map(|(name, _)| name.clone())
    }

    /// The last known path of an inode, possibly partial. Scans all hints, so use it only for
    /// errors.
    pub(crate) fn path(&self, inode: InodeId, root: InodeId) -> String {
        let (mut path, mut at) = (String::new(), inode);
        for _ in 0..DEPTH_MAX {
            if at == root {
                return path;
            }
            let Some((parent, name)) = self.name(at) else { break };
            (path, at) = (format!("/{name}{path}"), parent);
        }
        format!("inode {at}{path}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::testing::attr;

    #[test]
    fn parents_follow_links_moves_and_eviction() {
        let (names, [one, two, file]) = (NameHints::new(), [10, 11, 12].map(InodeId));
        let [a, b] = [b"a", b"b"].map(|name| FileName::new(name).unwrap());
        for (parent, name, inode) in
            [(InodeId::ROOT, &a, one), (InodeId::ROOT, &b, two), (one, &a, file), (one, &b, file)]
        {
            names.record(parent, name, &attr(inode));
        }
        let below = || [one, two].map(|directory| names.may_be_below(directory, InodeId::ROOT)(file));
        assert_eq!(below(), [true, false]);
        names.rename((one, &a), (two, &a));
        assert_eq!(below(), [true, true]);
        names.forget(one, &b);
        assert_eq!((below(), names.path(file, InodeId::ROOT)), ([false, true], "/b/a".into()));
        for other in 100..100 + 2 * NAMES_MAX as u64 {
            names.record(InodeId(other), &a, &attr(InodeId(99)));
        }
        assert_eq!(below(), [true, true], "a file without a hint may be anywhere");
    }
}
