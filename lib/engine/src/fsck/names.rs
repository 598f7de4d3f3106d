//! Checks dentries against inodes: each dentry refers to an inode of its kind, each linked inode
//! has its dentries, and each directory is reachable from the root.

use std::collections::BTreeSet;

use pando_types::{FileKind, InodeId};

use super::Check;
use super::bits::InodeSet;
use super::runs::LinkFacts;
use crate::error::{Corrupt, EngineError};
use crate::keys::dentry::{self, Dentry};
use crate::keys::inode::{self, Head};
use crate::keys::{backlink, owner};
use crate::kv::{KvError, View};

impl<V: View> Check<'_, V> {
    /// Reads an inode's head. A damaged inode counts as absent; the pass reports it separately.
    fn head(&self, id: InodeId) -> Result<Option<Head>, KvError> {
        Ok(self.view.get(&inode::key(id))?.and_then(|value| Head::decode(&value).ok().map(|(head, _)| head)))
    }

    fn link_facts(&self, id: InodeId) -> Result<Option<LinkFacts>, KvError> {
        match self.runs.find(id) {
            Some(facts) => Ok(Some(facts)),
            None => Ok(self.head(id)?.map(LinkFacts::from)),
        }
    }

    pub(super) fn dentry(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let dentry = Dentry::decode(value);
        let parent_head = self.count_dentry(owner(key)?.0, dentry.as_ref().ok().copied())?;
        let (parent, name) = dentry::parse(key)?;
        let dentry = dentry?;
        let id = dentry.inode;
        let Some(directory) = parent_head.filter(Head::is_dir) else {
            return Err(Corrupt(format!("name {name} is in inode {parent}, which is not a directory")).into());
        };
        // An inode records its directory, but not the fragment that holds its name. So such links
        // are compared only as sums.
        if !self.slots.has(id.slot()) || directory.is_fragmented() || directory.directory(parent) != parent {
            self.report.names_of_others.add(id, directory.directory(parent));
            return Ok(());
        }
        let Some(head) = self.link_facts(id)? else {
            return Err(Corrupt(format!(
                "name {name} in directory {parent} refers to inode {id}, which does not exist"
            ))
            .into());
        };
        self.expect(head.kind == dentry.kind, || {
            format!("name {name} in directory {parent} has another kind than inode {id}")
        });
        self.expect(id != InodeId::ROOT, || format!("name {name} in directory {parent} refers to the root directory"));
        if head.kind != FileKind::Directory
            && head.nlink > 1
            && self.view.get(&backlink::key(id, parent, &name))?.is_some()
        {
            return Ok(());
        }
        self.expect(head.nlink > 0, || {
            format!("name {name} in directory {parent} refers to inode {id}, which has no links")
        });
        self.expect(head.parent == parent, || {
            format!("name {name} in directory {parent} refers to inode {id}, whose parent is {}", head.parent)
        });
        let first = self.named.set(id.0);
        self.expect(first, || {
            format!("name {name} in directory {parent} is a second name of inode {id}, without back-link")
        });
        Ok(())
    }

    pub(super) fn backlink(&mut self, key: &[u8]) -> Result<(), EngineError> {
        let (id, parent, name) = backlink::parse(key)?;
        let known = self.link_facts(id)?.is_some_and(|inode| inode.kind != FileKind::Directory && inode.nlink > 1);
        self.expect(known, || format!("a back-link belongs to inode {id}, which should have none"));
        if !self.has_names_here(parent)? {
            self.report.links_from_others.add(id, parent);
            return Ok(());
        }
        let value = self.view.get(&dentry::key(parent, &name))?;
        let target = value.map(|value| Dentry::decode(&value)).transpose()?.map(|dentry| dentry.inode);
        self.expect(target == Some(id), || {
            format!("inode {id} has a back-link to name {name} in directory {parent}, which does not refer to it")
        });
        Ok(())
    }

    /// Whether this shard has all dentries of a directory: it owns it, and it is not fragmented.
    pub(super) fn has_names_here(&mut self, parent: InodeId) -> Result<bool, KvError> {
        if let Some((_, here)) = self.parent.filter(|(known, _)| *known == parent) {
            return Ok(here);
        }
        let here = self.slots.has(parent.slot()) && !self.head(parent)?.is_some_and(|head| head.is_fragmented());
        self.parent = Some((parent, here));
        Ok(here)
    }

    pub(super) fn end_names(&mut self) -> Result<(), KvError> {
        let nameless: Vec<u64> =
            self.linked.iter().filter(|id| !self.named.has(*id)).take(super::PROBLEMS_MAX).collect();
        for id in nameless {
            self.problem(format!("inode {id} has links and no name"));
        }
        let directories = std::mem::take(&mut self.directories);
        let mut reached = InodeSet::default();
        reached.set(InodeId::ROOT.0);
        for id in directories.iter() {
            let mut path = BTreeSet::new();
            let mut at = id;
            while !reached.has(at) && self.slots.has(InodeId(at).slot()) && path.insert(at) {
                match self.head(InodeId(at))? {
                    Some(head) if head.is_dir() => at = head.parent.0,
                    _ => break,
                }
            }
            // The ancestors of another shard's directory are checked by that shard.
            let is_reachable = reached.has(at) || !self.slots.has(InodeId(at).slot());
            self.expect(is_reachable, || format!("directory {id} is not reachable from the root"));
            for id in path {
                reached.set(id);
            }
        }
        self.directories = directories;
        Ok(())
    }
}
