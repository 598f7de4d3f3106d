//! The inodes that the kernel knows: their lookup counts and the attributes last sent for them.
//!
//! Not here: what a successor inherits of them (`inodes/saved.rs`).
//!
//! Invariants:
//! - A record exists exactly as long as the kernel refers to its inode, so the kernel's inode cache
//!   bounds the table.
//! - A record is only a hint, but it is never older than the kernel's own copy.

pub(crate) mod saved;
mod shrinks;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use ahash::RandomState;
use dashmap::DashMap;
use dashmap::mapref::one::{Ref, RefMut};
use pando_client::Moment;
use pando_client::mount_state::{MountState, StateRecord};
use pando_types::attr::MODE_SETGID;
use pando_types::{Attr, FileKind, FileName, InodeId, Timestamp, XattrName};
use serde::{Deserialize, Serialize};

use crate::calling_thread::ThreadId;
use saved::{KernelSecond, UnrestoredInodes};
use shrinks::Shrinks;

/// Extended attributes that are nearly always absent, and that the kernel itself reads at every
/// exec, permission check or truncation.
const ASKED_BY_KERNEL: [&[u8]; 3] = [b"security.capability", b"system.posix_acl_access", b"system.posix_acl_default"];

/// The table of the inodes that the kernel knows.
pub(crate) struct Inodes {
    table: DashMap<InodeId, KernelInode, RandomState>,
    /// The last name of each file, if the kernel can forget inodes only by name.
    file_names: OnceLock<DashMap<InodeId, FileName>>,
    /// The position at which the next [`Inodes::excess`] starts.
    prune_cursor: AtomicUsize,
    /// The directory that is mounted.
    pub(crate) root: InodeId,
    state: MountState,
    unrestored: UnrestoredInodes,
}

struct KernelInode {
    lookups: u64,
    summary: InodeSummary,
    owner: u32,
    /// The owner before the last change of `owner`.
    former_owner: Option<u32>,
    /// When the last lookup began. `owner` is no older.
    looked_up: Moment,
    size: u64,
    /// The kernel was sent a smaller size before, and may have ignored the later one.
    has_grown: bool,
    shrinks: Shrinks,
    mtime: Timestamp,
    version: u64,
    /// When the server last reported each attribute of [`ASKED_BY_KERNEL`] absent.
    absent: [Option<Moment>; ASKED_BY_KERNEL.len()],
    /// When the server last reported that the inode has no extended attributes.
    no_xattrs: Option<Moment>,
    xattr_changes: u64,
    /// When this mount last changed the inode.
    changed: Moment,
    /// The threads that were sent cacheable attributes since `changed`.
    recipients: Recipients,
    directory: Option<Box<Directory>>,
    /// From then on the kernel has no valid attributes that depend on a lease.
    cached_until: KernelSecond,
    saved: StateRecord,
}

/// The part of a record that only directories have.
#[derive(Clone, Serialize, Deserialize)]
struct Directory {
    /// The attributes last sent. A removed directory needs them while it is open or is a working
    /// directory.
    last: Attr,
    /// The kernel's name for the directory in `summary.parent`.
    name: Option<FileName>,
}

/// The facts that decide which lease covers an inode, and whether a change clears setgid.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InodeSummary {
    pub(crate) kind: FileKind,
    pub(crate) nlink: u32,
    /// The inode's group, if the setgid bit is set.
    pub(crate) setgid: Option<u32>,
    /// The directory in which the inode was last seen, and when that request began.
    pub(crate) parent: Option<(InodeId, Moment)>,
}

/// The threads that replies were sent to. An unknown thread counts as several.
#[derive(Debug, Clone, Copy)]
enum Recipients {
    Nobody,
    One(ThreadId),
    Several,
}

impl Recipients {
    fn and(self, thread: Option<ThreadId>) -> Recipients {
        match (self, thread) {
            (Recipients::Nobody, Some(thread)) => Recipients::One(thread),
            (Recipients::One(other), Some(thread)) if other == thread => self,
            _ => Recipients::Several,
        }
    }
}

impl KernelInode {
    fn new(lookups: u64) -> KernelInode {
        KernelInode {
            lookups,
            summary: InodeSummary { kind: FileKind::Directory, nlink: 2, setgid: None, parent: None },
            owner: 0,
            former_owner: None,
            looked_up: Moment::FIRST,
            size: 0,
            has_grown: false,
            shrinks: Shrinks::default(),
            mtime: Timestamp(0),
            version: 0,
            absent: [None; 3],
            no_xattrs: None,
            xattr_changes: 0,
            changed: Moment::FIRST,
            recipients: Recipients::Nobody,
            directory: None,
            cached_until: KernelSecond::default(),
            saved: StateRecord::default(),
        }
    }

    fn note(&mut self, attr: &Attr) {
        self.has_grown |= self.lookups > 0 && attr.size > self.size;
        self.shrinks.note_size(attr.size);
        if self.owner != attr.uid {
            self.former_owner = Some(self.owner);
            self.owner = attr.uid;
        }
        self.summary.setgid = setgid(attr);
        (self.size, self.mtime, self.version) = (attr.size, attr.mtime, attr.version);
        (self.summary.kind, self.summary.nlink) = (attr.kind, attr.nlink);
        let name = self.directory.take().and_then(|directory| directory.name);
        self.directory = (attr.kind == FileKind::Directory).then(|| Box::new(Directory { last: attr.clone(), name }));
    }

    fn set_dentry(&mut self, parent: InodeId, name: &FileName, since: Moment) {
        self.summary.parent = Some((parent, since));
        if let Some(directory) = &mut self.directory {
            directory.name = Some(name.clone());
        }
    }
}

impl Inodes {
    /// A table with the root, which the kernel knows without having looked it up.
    pub(crate) fn new(root: InodeId, state: MountState) -> Inodes {
        let table = DashMap::default();
        table.insert(root, KernelInode::new(1));
        Inodes {
            table,
            file_names: OnceLock::new(),
            prune_cursor: AtomicUsize::new(0),
            root,
            state,
            unrestored: UnrestoredInodes::default(),
        }
    }

    fn record(&self, inode: InodeId) -> Option<Ref<'_, InodeId, KernelInode>> {
        self.restore(inode);
        self.table.get(&inode)
    }

    fn record_mut(&self, inode: InodeId) -> Option<RefMut<'_, InodeId, KernelInode>> {
        self.restore(inode);
        self.table.get_mut(&inode)
    }

    /// Counts a lookup before its reply is sent. `dentry` is (parent, name), or `None` for `.` and
    /// `..`. Returns whether this is the first lookup.
    pub(crate) fn count_lookup(&self, attr: &Attr, dentry: Option<(InodeId, &FileName)>, since: Moment) -> bool {
        self.restore(attr.inode);
        let mut record = self.table.entry(attr.inode).or_insert_with(|| KernelInode::new(0));
        record.note(attr);
        record.looked_up = since;
        record.lookups += 1;
        if let Some((parent, name)) = dentry {
            self.note_name(attr.inode, &record, name);
            record.set_dentry(parent, name, since);
        }
        record.save(&self.state, attr.inode);
        record.lookups == 1
    }

    pub(crate) fn keep_file_names(&self) {
        self.file_names.get_or_init(DashMap::new);
    }

    fn note_name(&self, inode: InodeId, record: &KernelInode, name: &FileName) {
        if let Some(names) = self.file_names.get().filter(|_| record.directory.is_none()) {
            names.insert(inode, name.clone());
        }
    }

    /// Parent and name by which the kernel last saw a file. Needs [`Inodes::keep_file_names`].
    pub(crate) fn file_name(&self, inode: InodeId) -> Option<(InodeId, FileName)> {
        let parent = self.parent(inode)?;
        Some((parent, self.file_names.get()?.get(&inode)?.clone()))
    }

    /// Records attributes before they are sent to the kernel.
    pub(crate) fn note_attr(&self, attr: &Attr) {
        if let Some(mut record) = self.record_mut(attr.inode) {
            record.note(attr);
        }
    }

    /// Records the setgid bit of attributes that are not sent to the kernel.
    pub(crate) fn note_setgid(&self, attr: &Attr) {
        if let Some(mut record) = self.record_mut(attr.inode) {
            record.summary.setgid = setgid(attr);
        }
    }

    /// If the kernel was last told that `uid` owns the inode: a moment before that was read.
    pub(crate) fn owned_since(&self, inode: InodeId, uid: u32) -> Option<Moment> {
        self.record(inode).filter(|record| record.owner == uid).map(|record| record.looked_up)
    }

    /// Whether `uid` was the owner before the present one. True only once.
    pub(crate) fn take_former_owner(&self, inode: InodeId, uid: u32) -> bool {
        self.record_mut(inode).is_some_and(|mut record| record.former_owner.take_if(|former| *former == uid).is_some())
    }

    /// After a `chown` on this mount, whose result the kernel has before its next check.
    pub(crate) fn forget_former_owner(&self, inode: InodeId) {
        if let Some(mut record) = self.record_mut(inode) {
            record.former_owner = None;
        }
    }

    /// Whether the kernel may have a smaller size than this.
    pub(crate) fn has_grown(&self, attr: &Attr) -> bool {
        self.record(attr.inode).is_some_and(|record| record.has_grown || attr.size > record.size)
    }

    /// Records that `thread` is sent cacheable attributes. Returns false instead if this mount has
    /// changed the inode after `since`.
    pub(crate) fn allow_caching(&self, inode: InodeId, since: Moment, thread: Option<ThreadId>) -> bool {
        let Some(mut record) = self.record_mut(inode).filter(|record| record.changed <= since) else { return false };
        record.recipients = record.recipients.and(thread);
        record.save_as_cached(&self.state, inode);
        true
    }

    /// Records that `thread` has changed the inode. Returns whether another thread may still
    /// receive a reply from before the change.
    pub(crate) fn note_changed(&self, inode: InodeId, now: Moment, thread: Option<ThreadId>) -> bool {
        self.record_mut(inode).is_some_and(|mut record| {
            record.changed = record.changed.max(now);
            match std::mem::replace(&mut record.recipients, Recipients::Nobody) {
                Recipients::Nobody => false,
                Recipients::One(recipient) => thread != Some(recipient),
                Recipients::Several => true,
            }
        })
    }

    /// Records that this mount has renamed the inode.
    pub(crate) fn note_moved(&self, inode: InodeId, parent: InodeId, name: &FileName, since: Moment) {
        if let Some(mut record) = self.record_mut(inode) {
            self.note_name(inode, &record, name);
            record.set_dentry(parent, name, since);
            record.save(&self.state, inode);
        }
    }

    /// Records that this mount has removed a name of a file, which may have other names.
    pub(crate) fn note_unlinked(&self, inode: InodeId) {
        if let Some(mut record) = self.record_mut(inode).filter(|record| record.summary.kind != FileKind::Directory) {
            record.summary.parent = None;
            record.save(&self.state, inode);
        }
    }

    pub(crate) fn summary(&self, inode: InodeId) -> Option<InodeSummary> {
        self.record(inode).map(|record| record.summary)
    }

    /// Whether size, mtime or version differ from those last sent. True for an unknown inode.
    pub(crate) fn differs(&self, attr: &Attr) -> bool {
        self.record(attr.inode)
            .is_none_or(|record| (record.size, record.mtime, record.version) != (attr.size, attr.mtime, attr.version))
    }

    /// The attributes to show for a removed directory that the kernel still refers to.
    pub(crate) fn removed(&self, inode: InodeId) -> Option<Attr> {
        self.last_directory_attr(inode).map(|attr| Attr { nlink: 0, size: 0, ..attr })
    }

    /// The attributes of a directory that were last sent to the kernel.
    pub(crate) fn last_directory_attr(&self, inode: InodeId) -> Option<Attr> {
        self.record(inode).and_then(|record| Some(record.directory.as_ref()?.last.clone()))
    }

    /// Subtracts lookups. Returns whether none is left.
    pub(crate) fn forget(&self, inode: InodeId, lookups: u64) -> bool {
        let subtract = |_: &InodeId, record: &mut KernelInode| {
            record.lookups = record.lookups.saturating_sub(lookups);
            if let Some(names) = self.file_names.get().filter(|_| record.lookups == 0) {
                names.remove(&inode);
            }
            if record.lookups > 0 {
                record.save(&self.state, inode);
            }
            record.lookups == 0
        };
        self.restore(inode);
        inode != self.root && self.table.remove_if_mut(&inode, subtract).is_some()
    }

    /// The number of inodes that the kernel refers to.
    pub(crate) fn len(&self) -> usize {
        self.table.len() + self.unrestored.count()
    }

    /// Chooses as many inodes as the table has above `inodes_max`. Each call chooses different
    /// ones, because the kernel cannot forget those in use.
    pub(crate) fn excess(&self, inodes_max: usize) -> Vec<InodeId> {
        let (count, excess) = (self.len(), self.len().saturating_sub(inodes_max));
        let from = self.prune_cursor.fetch_add(excess, Ordering::Relaxed) % count.max(1);
        let inodes = || self.table.iter().map(|record| *record.key());
        inodes().skip(from).chain(inodes().take(from)).filter(|inode| *inode != self.root).take(excess).collect()
    }

    /// The directory in which an inode was last seen.
    pub(crate) fn parent(&self, inode: InodeId) -> Option<InodeId> {
        self.record(inode).and_then(|record| record.summary.parent).map(|(parent, _)| parent)
    }

    /// The parent and the name by which the kernel knows a directory.
    pub(crate) fn dentry(&self, directory: InodeId) -> Option<(InodeId, FileName)> {
        let record = self.record(directory)?;
        Some((record.summary.parent?.0, record.directory.as_ref()?.name.clone()?))
    }

    /// When the server last reported this extended attribute absent.
    pub(crate) fn xattr_absent_since(&self, inode: InodeId, name: &XattrName) -> Option<Moment> {
        self.record(inode).and_then(|record| record.no_xattrs.or_else(|| record.absent[kernel_xattr_index(name)?]))
    }

    /// When the server last reported that the inode has no extended attributes.
    pub(crate) fn no_xattrs_since(&self, inode: InodeId) -> Option<Moment> {
        self.record(inode)?.no_xattrs
    }

    /// Records that the inode had no extended attributes, unless this mount has changed it after
    /// `since`.
    pub(crate) fn note_no_xattrs(&self, inode: InodeId, since: Moment) {
        if let Some(mut record) = self.record_mut(inode).filter(|record| record.changed <= since) {
            record.no_xattrs = Some(since);
        }
    }

    /// The counter to pass to [`Inodes::note_xattr_absent`]. Read it before asking the server.
    pub(crate) fn xattr_changes(&self, inode: InodeId) -> u64 {
        self.record(inode).map_or(0, |record| record.xattr_changes)
    }

    /// Records that an extended attribute is absent, unless a change began after `changes` was
    /// read.
    pub(crate) fn note_xattr_absent(&self, inode: InodeId, name: &XattrName, changes: u64, since: Moment) {
        let Some(at) = kernel_xattr_index(name) else { return };
        if let Some(mut record) = self.record_mut(inode).filter(|record| record.xattr_changes == changes) {
            record.absent[at] = Some(since);
        }
    }

    /// Forgets which extended attributes are absent. Call it before and after changing them.
    pub(crate) fn invalidate_xattrs(&self, inode: InodeId) {
        if let Some(mut record) = self.record_mut(inode) {
            (record.absent, record.no_xattrs) = ([None; 3], None);
            record.xattr_changes += 1;
        }
    }
}

fn setgid(attr: &Attr) -> Option<u32> {
    (attr.mode & MODE_SETGID != 0).then_some(attr.gid)
}

fn kernel_xattr_index(name: &XattrName) -> Option<usize> {
    ASKED_BY_KERNEL.iter().position(|n| *n == name.as_bytes())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const SINCE: Moment = Moment::FIRST;

    pub(crate) fn file_attr(inode: u64) -> Attr {
        Attr {
            inode: InodeId(inode),
            kind: FileKind::File,
            mode: 0o644,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            size: 0,
            allocated: 0,
            atime: Timestamp(0),
            mtime: Timestamp(0),
            ctime: Timestamp(0),
            version: 0,
        }
    }

    #[test]
    fn inode_is_recorded_until_every_lookup_is_forgotten() {
        let inodes = Inodes::new(InodeId::ROOT, MountState::default());
        let attr = file_attr(7);
        inodes.count_lookup(&attr, None, SINCE);
        inodes.count_lookup(&attr, None, SINCE);
        inodes.forget(attr.inode, 1);
        assert!(!inodes.differs(&attr));
        inodes.forget(attr.inode, 1);
        assert!(inodes.differs(&attr));
        assert_eq!(inodes.table.len(), 1, "the root stays");
        inodes.forget(InodeId::ROOT, 99);
        assert_eq!(inodes.table.len(), 1);
    }

    #[test]
    fn local_change_clears_the_cached_absence_of_xattrs() {
        let inodes = Inodes::new(InodeId::ROOT, MountState::default());
        let name = XattrName::new(b"security.capability").unwrap();
        let before = inodes.xattr_changes(InodeId::ROOT);
        inodes.note_xattr_absent(InodeId::ROOT, &name, before, SINCE);
        assert_eq!(inodes.xattr_absent_since(InodeId::ROOT, &name), Some(SINCE));
        inodes.invalidate_xattrs(InodeId::ROOT);
        assert_eq!(inodes.xattr_absent_since(InodeId::ROOT, &name), None);
        // An answer from before the change says nothing about the time after it.
        inodes.note_xattr_absent(InodeId::ROOT, &name, before, SINCE);
        assert_eq!(inodes.xattr_absent_since(InodeId::ROOT, &name), None);
        let other = XattrName::new(b"user.x").unwrap();
        inodes.note_xattr_absent(InodeId::ROOT, &other, inodes.xattr_changes(InodeId::ROOT), SINCE);
        assert_eq!(
            inodes.xattr_absent_since(InodeId::ROOT, &other),
            None,
            "only the names in ASKED_BY_KERNEL are recorded"
        );
        inodes.note_no_xattrs(InodeId::ROOT, SINCE);
        assert_eq!(inodes.xattr_absent_since(InodeId::ROOT, &other), Some(SINCE));
        inodes.invalidate_xattrs(InodeId::ROOT);
        inodes.note_changed(InodeId::ROOT, Moment::FIRST.next(), None);
        inodes.note_no_xattrs(InodeId::ROOT, SINCE);
        assert_eq!(
            (inodes.xattr_absent_since(InodeId::ROOT, &other), inodes.no_xattrs_since(InodeId::ROOT)),
            (None, None)
        );
    }

    #[test]
    fn unlink_clears_the_recorded_parent_of_a_file() {
        let inodes = Inodes::new(InodeId::ROOT, MountState::default());
        let parent = |inode| inodes.summary(inode).and_then(|summary| summary.parent).map(|(parent, _)| parent);
        let name = FileName::new(b"x").unwrap();
        inodes.count_lookup(&file_attr(7), Some((InodeId::ROOT, &name)), SINCE);
        inodes.note_moved(InodeId(7), InodeId(3), &name, SINCE);
        assert_eq!(parent(InodeId(7)), Some(InodeId(3)));
        inodes.note_unlinked(InodeId(7));
        assert_eq!(parent(InodeId(7)), None);
    }
}
