//! Checks an inode by itself, and against its back-links and orphan record.
//!
//! Not here: its dentries, extents and xattrs (`owned.rs`).

use std::ops::ControlFlow;

use pando_types::limits::{FILE_BYTES_MAX, INLINE_BYTES_MAX, SYMLINK_BYTES_MAX};
use pando_types::{FileKind, InodeId};

use super::Check;
use crate::error::EngineError;
use crate::keys::inode::{DELEGATED, IS_FRAGMENT, Inode};
use crate::keys::{after, backlink, detached, orphan};
use crate::kv::View;

impl<V: View> Check<'_, V> {
    pub(super) fn inode(&mut self, id: InodeId, value: &[u8]) -> Result<(), EngineError> {
        let inode = Inode::decode(value)?;
        let head = inode.head;
        self.report.inodes += 1;
        self.bytes = self.bytes.saturating_add(head.allocated);
        self.counted.inodes += 1;
        self.counted.bytes = self.counted.bytes.saturating_add(head.allocated);
        let next = self.next;
        let slot_known = id.slot().0 == self.slot;
        self.expect(slot_known, || format!("inode {id} is stored in the wrong slot"));
        if slot_known {
            self.runs.add(id, head.into());
            self.owned.add_claims(id, &inode);
        }
        self.expect(id.sequence() < next, || format!("inode {id} is not below its slot's counter, {next}"));
        let generation = self.state.map_or(head.birth, |state| state.generation);
        self.expect(head.birth <= generation, || {
            format!("inode {id} was written in generation {}, which has not begun", head.birth.0)
        });
        match head.kind {
            FileKind::Directory => self.directory(id, &inode)?,
            FileKind::File => self.file(id, &inode),
            FileKind::Symlink => {
                let length = inode.tail.len();
                let fits =
                    head.size == length as u64 && (1..=SYMLINK_BYTES_MAX).contains(&length) && head.allocated == 0;
                self.expect(fits, || format!("symbolic link {id} has {length} bytes of target and size {}", head.size));
            }
            _ => {
                let empty = head.size == 0 && head.allocated == 0 && inode.tail.is_empty();
                self.expect(empty, || format!("special file {id} has content"));
            }
        }
        if head.is_damaged() {
            self.damage_flag(id, &head)?;
        }
        if !head.is_dir() {
            self.links(id, &inode)?;
        }
        Ok(())
    }

    fn directory(&mut self, id: InodeId, inode: &Inode) -> Result<(), EngineError> {
        let head = inode.head;
        self.directories.set(id.0);
        let is_fragment = head.flags & IS_FRAGMENT != 0;
        if is_fragment {
            // A fragment has no dentry; its directory's map refers to it.
            self.report.links_from_others.add(id, head.parent);
        } else if id != InodeId::ROOT && (head.parent != InodeId::ROOT || self.view.get(&detached::key(id))?.is_none())
        {
            self.link(id, head.parent)?;
        }
        for part in inode.map()?.into_iter().flat_map(|map| map.parts) {
            self.report.names_of_others.add(part, id);
        }
        let expected = match inode.delegation() {
            _ if is_fragment => inode.taken().is_ok(),
            Ok(delegation) => delegation.is_some() || head.flags & DELEGATED == 0,
            Err(_) => false,
        };
        self.expect(head.allocated == 0 && expected, || format!("directory {id} has content of its own"));
        let root = (id == InodeId::ROOT) == (head.parent == id);
        self.expect(root, || format!("directory {id} has parent {}", head.parent));
        Ok(())
    }

    fn file(&mut self, id: InodeId, inode: &Inode) {
        let head = inode.head;
        let inline = inode.tail.len();
        self.expect(head.size <= FILE_BYTES_MAX, || format!("file {id} has size {}", head.size));
        self.expect(inline <= INLINE_BYTES_MAX && inline as u64 <= head.size, || {
            format!("file {id} has {inline} bytes of inline data and size {}", head.size)
        });
    }

    /// Checks the back-links or the orphan record of a non-directory.
    fn links(&mut self, id: InodeId, inode: &Inode) -> Result<(), EngineError> {
        let nlink = inode.head.nlink;
        let mut links = 0u64;
        if nlink > 1 {
            let prefix = backlink::prefix(id);
            self.view.scan(&prefix, &after(&prefix), &mut |_, _| {
                links += 1;
                ControlFlow::Continue(())
            })?;
        }
        self.expect(links == u64::from(nlink.saturating_sub(1)), || {
            format!("inode {id} has {nlink} links and {links} back-links")
        });
        let orphaned = nlink > 0 || self.view.get(&orphan::key(id))?.is_some();
        self.expect(orphaned, || format!("inode {id} has no links and no orphan record"));
        if nlink > 0 {
            self.link(id, inode.head.parent)?;
        }
        Ok(())
    }

    /// Notes that the inode's first link must be a dentry in `parent`.
    fn link(&mut self, id: InodeId, parent: InodeId) -> Result<(), EngineError> {
        if self.has_names_here(parent)? {
            self.linked.set(id.0);
        } else {
            self.report.links_from_others.add(id, parent);
        }
        Ok(())
    }
}
