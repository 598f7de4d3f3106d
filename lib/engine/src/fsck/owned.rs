//! Checks an inode against the records that it owns: its dentries, extents and xattrs.
//!
//! The records of one kind and inode follow each other, so the pass adds them up as it meets them
//! and reads no range twice. Not here: the inode that a dentry refers to (`names.rs`).
//! Invariant: each inode that claims such records is compared with them once, also if none exists.

use pando_types::acl::{ACCESS_XATTR, Acl, DEFAULT_XATTR};
use pando_types::limits::XATTRS_PER_INODE_MAX;
use pando_types::{FileKind, InodeId};

use super::Check;
use super::bits::InodeSet;
use crate::error::EngineError;
use crate::keys::dentry::Dentry;
use crate::keys::inode::{HAS_ACCESS_ACL, HAS_DEFAULT_ACL, Head, Inode};
use crate::keys::{extent, owner, xattr};
use crate::kv::{KvError, View};

const ACL_FLAGS: u8 = HAS_ACCESS_ACL | HAS_DEFAULT_ACL;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OwnedKind {
    Dentry,
    Extent,
    Xattr,
}

impl OwnedKind {
    const ALL: [OwnedKind; 3] = [OwnedKind::Dentry, OwnedKind::Extent, OwnedKind::Xattr];

    /// Whether the inode would be wrong without any record of this kind.
    fn is_claimed_by(self, inode: &Inode) -> bool {
        let head = &inode.head;
        match self {
            OwnedKind::Dentry => head.is_dir() && (head.size != 0 || head.nlink != 2),
            OwnedKind::Extent => head.kind == FileKind::File && head.allocated != inode.inline_bytes(),
            OwnedKind::Xattr => head.xattrs != 0 || head.flags & ACL_FLAGS != 0,
        }
    }
}

/// The sums over the records of one kind and inode.
#[derive(Default)]
struct Sums {
    records: u64,
    subdirectories: u64,
    extent_bytes: u64,
    /// Where the last extent ends.
    extent_end: u64,
    acl_flags: u8,
}

/// The records of one kind and inode.
struct RecordGroup {
    kind: OwnedKind,
    id: InodeId,
    /// `None` if the inode is absent or damaged.
    inode: Option<Inode>,
    sums: Sums,
}

#[derive(Default)]
pub(super) struct OwnedRecords {
    /// For each kind, the inodes of the current slot whose records the pass has not met yet.
    claims: [InodeSet; OwnedKind::ALL.len()],
    current: Option<RecordGroup>,
}

impl OwnedRecords {
    pub fn add_claims(&mut self, id: InodeId, inode: &Inode) {
        for kind in OwnedKind::ALL {
            if kind.is_claimed_by(inode) {
                self.claims[kind as usize].set(id.0);
            }
        }
    }
}

impl<V: View> Check<'_, V> {
    /// Counts a dentry, which is `None` if it is damaged. Returns the head of its parent.
    pub(super) fn count_dentry(&mut self, parent: InodeId, dentry: Option<Dentry>) -> Result<Option<Head>, KvError> {
        let group = self.group(OwnedKind::Dentry, parent)?;
        group.sums.records += 1;
        if dentry.is_some_and(|dentry| dentry.kind == FileKind::Directory) {
            group.sums.subdirectories += 1;
        }
        Ok(group.inode.as_ref().map(|inode| inode.head))
    }

    pub(super) fn extent(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let (id, extent, _) = extent::decode(key, value)?;
        let RecordGroup { inode, sums, .. } = self.group(OwnedKind::Extent, id)?;
        let Some(inode) = inode.as_ref().filter(|inode| inode.head.kind == FileKind::File && inode.has_extents())
        else {
            self.stray_record(OwnedKind::Extent, id);
            return Ok(());
        };
        let at = extent.offset;
        let size = inode.head.size;
        let overlaps = at < sums.extent_end;
        let hides_data = inode.tail.iter().skip(at as usize).take(extent.length as usize).any(|byte| *byte != 0);
        sums.extent_end = extent.end();
        sums.extent_bytes = sums.extent_bytes.saturating_add(extent.length);
        self.expect(!overlaps, || format!("file {id} has overlapping extents at {at}"));
        self.expect(extent.end() <= size, || format!("file {id} has an extent at {at} beyond its size, {size}"));
        self.expect(!hides_data, || format!("file {id} has inline data under its extent at {at}"));
        let live = self.live.entry(extent.segment).or_default();
        *live = live.saturating_add(extent.length);
        Ok(())
    }

    pub(super) fn xattr(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let (id, name) = owner(key)?;
        let RecordGroup { inode, sums, .. } = self.group(OwnedKind::Xattr, id)?;
        if inode.as_ref().is_none_or(|inode| inode.head.xattrs == 0) {
            self.stray_record(OwnedKind::Xattr, id);
            return Ok(());
        }
        let acl_flag = match name {
            ACCESS_XATTR => HAS_ACCESS_ACL,
            DEFAULT_XATTR => HAS_DEFAULT_ACL,
            _ => 0,
        };
        sums.records += 1;
        sums.acl_flags |= acl_flag;
        let is_readable = match xattr::decode(value.to_vec()) {
            Ok(bytes) => acl_flag == 0 || matches!(Acl::decode(&bytes), Ok(Some(_))),
            Err(_) => false,
        };
        self.expect(is_readable, || format!("inode {id} has an xattr or ACL that cannot be read"));
        Ok(())
    }

    /// At the end of a slot: checks the last group, and the inodes whose records are all missing.
    pub(super) fn end_owned(&mut self) -> Result<(), KvError> {
        for kind in OwnedKind::ALL {
            let unmet = std::mem::take(&mut self.owned.claims[kind as usize]);
            for id in unmet.iter() {
                self.group(kind, InodeId(id))?;
            }
        }
        self.end_group();
        Ok(())
    }

    fn stray_record(&mut self, kind: OwnedKind, id: InodeId) {
        self.problem(format!("a record of kind {kind:?} belongs to inode {id}, which should have none"));
    }

    /// The group of a record. Its first record ends the group before it.
    fn group(&mut self, kind: OwnedKind, id: InodeId) -> Result<&mut RecordGroup, KvError> {
        if self.owned.current.as_ref().is_none_or(|group| group.kind != kind || group.id != id) {
            self.end_group();
            self.owned.claims[kind as usize].remove(id.0);
            let inode = self.owners.read(self.view, id)?;
            self.owned.current = Some(RecordGroup { kind, id, inode, sums: Sums::default() });
        }
        Ok(self.owned.current.as_mut().expect("the group has begun"))
    }

    fn end_group(&mut self) {
        let Some(RecordGroup { kind, id, inode: Some(inode), sums }) = self.owned.current.take() else { return };
        let Sums { records, subdirectories, extent_bytes, acl_flags, .. } = sums;
        let head = inode.head;
        match kind {
            OwnedKind::Dentry if head.is_dir() => {
                self.expect(head.size == records, || {
                    format!("directory {id} has size {} and {records} entries", head.size)
                });
                self.expect(u64::from(head.nlink) == 2 + subdirectories, || {
                    format!("directory {id} has {} links and {subdirectories} subdirectories", head.nlink)
                });
            }
            OwnedKind::Extent if head.kind == FileKind::File => {
                let allocated = extent_bytes.saturating_add(inode.inline_bytes());
                self.expect(head.allocated == allocated, || {
                    format!("file {id} says it occupies {} bytes, and occupies {allocated}", head.allocated)
                });
            }
            OwnedKind::Xattr => {
                self.expect(records == u64::from(head.xattrs) && records <= XATTRS_PER_INODE_MAX as u64, || {
                    format!("inode {id} has {records} xattrs and says {}", head.xattrs)
                });
                let recorded = head.flags & ACL_FLAGS;
                self.expect(acl_flags == recorded, || {
                    format!("inode {id} has ACL flags {recorded} and ACLs {acl_flags}")
                });
            }
            // Each of these records was reported.
            OwnedKind::Dentry | OwnedKind::Extent => {}
        }
    }
}
