//! Which inode a name had when it was last seen: a hint, so that unlink need not ask, the log can tell a file's path, and a rename of a
//! directory need not wait for files elsewhere.
//!
//! Invariants: only sent as `unheld`, which the metadata server compares with the truth; what is not known may lie anywhere.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use pando_types::{Attr, FileKind, FileName, InodeId};

/// Names remembered: a directory tree that is listed and then removed, at about 140 bytes each.
const NAMES_MAX: usize = 32 << 10;
/// Directories above a file that its path tells of.
const DEPTH_MAX: usize = 64;

type Name = (InodeId, FileName);
type Target = (InodeId, FileKind);

/// Recently seen names: a young generation, and an old one that is dropped as a whole.
pub(crate) struct Names(Mutex<[Generation; 2]>);

#[derive(Default)]
struct Generation {
    targets: HashMap<Name, Target>,
    /// For each (inode, parent): how many names of `targets` connect them.
    parents: BTreeMap<(InodeId, InodeId), u32>,
}

impl Generation {
    fn remove(&mut self, name: &Name) -> Option<Target> {
        let target = self.targets.remove(name)?;
        let link = (target.0, name.0);
        if let Some(count) = self.parents.remove(&link).filter(|count| *count > 1) {
            self.parents.insert(link, count - 1);
        }
        Some(target)
    }

    fn parents(&self, inode: InodeId) -> impl Iterator<Item = InodeId> {
        self.parents.range((inode, InodeId(0))..=(inode, InodeId(u64::MAX))).map(|((_, parent), _)| *parent)
    }
}

impl Names {
    pub(crate) fn new() -> Names {
        Names(Mutex::default())
    }

    fn lock(&self) -> MutexGuard<'_, [Generation; 2]> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn insert(&self, name: Name, target: Target) {
        let [young, old] = &mut *self.lock();
        if young.targets.get(&name) == Some(&target) {
            return;
        }
        young.remove(&name).or_else(|| old.remove(&name));
        if young.targets.len() >= NAMES_MAX {
            *old = std::mem::take(young);
        }
        *young.parents.entry((target.0, name.0)).or_default() += 1;
        young.targets.insert(name, target);
    }

    fn remove(&self, name: &Name) -> Option<Target> {
        self.lock().iter_mut().find_map(|generation| generation.remove(name))
    }

    /// A name was seen to lead to this inode.
    pub(crate) fn saw(&self, parent: InodeId, name: &FileName, attr: &Attr) {
        self.insert((parent, name.clone()), (attr.inode, attr.kind));
    }

    /// The inode that a file's name had.
    pub(crate) fn hint(&self, parent: InodeId, name: &FileName) -> Option<InodeId> {
        let name = (parent, name.clone());
        let (inode, kind) = self.lock().iter().find_map(|generation| generation.targets.get(&name).copied())?;
        (kind != FileKind::Directory).then_some(inode)
    }

    /// A name is about to change.
    pub(crate) fn forget(&self, parent: InodeId, name: &FileName) {
        self.remove(&(parent, name.clone()));
    }

    /// A name has moved.
    pub(crate) fn moved(&self, from: (InodeId, &FileName), to: (InodeId, &FileName)) {
        if let Some(inode) = self.remove(&(from.0, from.1.clone())) {
            self.insert((to.0, to.1.clone()), inode);
        }
    }

    /// Tells of inodes whether they lie below a directory, for all that is known: false only if their path leads elsewhere.
    pub(crate) fn may_be_below(&self, directory: InodeId) -> impl Fn(InodeId) -> bool {
        // A file has several names, and a directory that another client has moved is remembered where it was.
        move |inode| {
            let (mut seen, mut next) = (HashSet::new(), vec![inode]);
            while let Some(at) = next.pop() {
                if !seen.insert(at) {
                    continue;
                }
                let before = next.len();
                next.extend(self.lock().iter().flat_map(|generation| generation.parents(at)));
                if at == directory || next.len() == before && at != InodeId::ROOT {
                    return true;
                }
            }
            false
        }
    }

    /// The path at which an inode was last seen, as far up as it is known. Looks through all names: for what goes wrong.
    pub(crate) fn path(&self, inode: InodeId) -> String {
        let (mut path, mut at) = (String::new(), inode);
        for _ in 0..DEPTH_MAX {
            if at == InodeId::ROOT {
                return path;
            }
            let generations = self.lock();
            let mut all = generations.iter().flat_map(|generation| &generation.targets);
            let Some(((parent, name), _)) = all.find(|(_, (found, _))| *found == at) else { break };
            (path, at) = (format!("/{name}{path}"), *parent);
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
        let (names, [one, two, file]) = (Names::new(), [10, 11, 12].map(InodeId));
        let [a, b] = [b"a", b"b"].map(|name| FileName::new(name).unwrap());
        for (parent, name, inode) in
            [(InodeId::ROOT, &a, one), (InodeId::ROOT, &b, two), (one, &a, file), (one, &b, file)]
        {
            names.saw(parent, name, &attr(inode));
        }
        let below = || [one, two].map(|directory| names.may_be_below(directory)(file));
        assert_eq!(below(), [true, false]);
        names.moved((one, &a), (two, &a));
        assert_eq!(below(), [true, true]);
        names.forget(one, &b);
        assert_eq!((below(), names.path(file)), ([false, true], "/b/a".into()));
        for other in 100..100 + 2 * NAMES_MAX as u64 {
            names.saw(InodeId(other), &a, &attr(InodeId(99)));
        }
        assert_eq!(below(), [true, true], "a forgotten file may lie anywhere");
    }
}
