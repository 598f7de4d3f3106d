//! What the kernel knows of each inode: how often it looked it up, and what it was last told.
//!
//! Invariants: an entry lives exactly as long as the kernel refers to its inode, so the table is bounded by the kernel's own
//! inode cache; what is remembered here is a hint that is never older than the kernel's own.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use dashmap::DashMap;
use pando_client::Moment;
use pando_types::attr::MODE_SETGID;
use pando_types::{Attr, FileKind, FileName, InodeId, Timestamp, XattrName};

use crate::thread::Thread;

/// Extended attributes that the kernel itself asks for, at every exec, permission check or truncation, and that are nearly always absent.
const ASKED_BY_KERNEL: [&[u8]; 3] = [b"security.capability", b"system.posix_acl_access", b"system.posix_acl_default"];

/// The table.
pub(crate) struct Inodes {
    table: DashMap<InodeId, Known>,
    /// The last name of each file, if the kernel can forget inodes only by name.
    file_names: OnceLock<DashMap<InodeId, FileName>>,
    /// How far [`Inodes::beyond`] has come.
    hand: AtomicUsize,
    /// The directory that is mounted.
    pub(crate) root: InodeId,
}

struct Known {
    lookups: u64,
    seen: Seen,
    size: u64,
    /// The kernel was told a smaller size before, and may have ignored the later one.
    has_grown: bool,
    mtime: Timestamp,
    version: u64,
    /// When each was asked for and found absent.
    absent: [Option<Moment>; ASKED_BY_KERNEL.len()],
    /// When it was found to have none at all.
    plain: Option<Moment>,
    xattr_changes: u64,
    /// When this mount changed it last,
    changed: Moment,
    /// and who was told attributes since that the kernel keeps.
    told: Told,
    directory: Option<Box<Directory>>,
}

/// What is known only of directories.
struct Directory {
    /// When it has been removed it may be open, or be somebody's working directory.
    last: Attr,
    /// What the kernel calls it in `seen.parent`.
    name: Option<FileName>,
}

/// What decides which lease covers an inode's attributes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Seen {
    pub(crate) kind: FileKind,
    pub(crate) nlink: u32,
    /// Its group, if it has the setgid bit.
    pub(crate) setgid: Option<u32>,
    /// The directory in which it was last seen, and by a question of when.
    pub(crate) parent: Option<(InodeId, Moment)>,
}

/// To whom something was told.
#[derive(Debug, Clone, Copy)]
enum Told {
    Nobody,
    One(Thread),
    Several,
}

impl Told {
    fn and(self, thread: Option<Thread>) -> Told {
        match (self, thread) {
            (Told::Nobody, Some(thread)) => Told::One(thread),
            (Told::One(other), Some(thread)) if other == thread => self,
            _ => Told::Several,
        }
    }
}

impl Known {
    fn new(lookups: u64) -> Known {
        Known {
            lookups,
            seen: Seen { kind: FileKind::Directory, nlink: 2, setgid: None, parent: None },
            size: 0,
            has_grown: false,
            mtime: Timestamp(0),
            version: 0,
            absent: [None; 3],
            plain: None,
            xattr_changes: 0,
            changed: Moment::FIRST,
            told: Told::Nobody,
            directory: None,
        }
    }

    fn note(&mut self, attr: &Attr) {
        self.has_grown |= self.lookups > 0 && attr.size > self.size;
        self.seen.setgid = setgid(attr);
        (self.size, self.mtime, self.version) = (attr.size, attr.mtime, attr.version);
        (self.seen.kind, self.seen.nlink) = (attr.kind, attr.nlink);
        let name = self.directory.take().and_then(|directory| directory.name);
        self.directory = (attr.kind == FileKind::Directory).then(|| Box::new(Directory { last: attr.clone(), name }));
    }

    fn is_at(&mut self, parent: InodeId, name: &FileName, since: Moment) {
        self.seen.parent = Some((parent, since));
        if let Some(directory) = &mut self.directory {
            directory.name = Some(name.clone());
        }
    }
}

impl Inodes {
    /// A table with the root, which the kernel knows without having looked it up.
    pub(crate) fn new(root: InodeId) -> Inodes {
        let table = DashMap::new();
        table.insert(root, Known::new(1));
        Inodes { table, file_names: OnceLock::new(), hand: AtomicUsize::new(0), root }
    }

    /// The kernel is about to be told of an inode, by a name unless it asked for `.` or `..`: one more lookup. Tells whether it is the first.
    pub(crate) fn looked_up(&self, attr: &Attr, place: Option<(InodeId, &FileName)>, since: Moment) -> bool {
        let mut known = self.table.entry(attr.inode).or_insert_with(|| Known::new(0));
        known.note(attr);
        known.lookups += 1;
        if let Some((parent, name)) = place {
            self.note_name(attr.inode, &known, name);
            known.is_at(parent, name, since);
        }
        known.lookups == 1
    }

    pub(crate) fn keep_file_names(&self) {
        self.file_names.get_or_init(DashMap::new);
    }

    fn note_name(&self, inode: InodeId, known: &Known, name: &FileName) {
        if let Some(names) = self.file_names.get().filter(|_| known.directory.is_none()) {
            names.insert(inode, name.clone());
        }
    }

    /// Parent and name by which the kernel last saw a file. Needs [`Inodes::keep_file_names`].
    pub(crate) fn file_name(&self, inode: InodeId) -> Option<(InodeId, FileName)> {
        let parent = self.parent(inode)?;
        Some((parent, self.file_names.get()?.get(&inode)?.clone()))
    }

    /// The kernel is about to be told attributes.
    pub(crate) fn told(&self, attr: &Attr) {
        if let Some(mut known) = self.table.get_mut(&attr.inode) {
            known.note(attr);
        }
    }

    /// Records the setgid bit of attributes that the kernel is not told.
    pub(crate) fn note_setgid(&self, attr: &Attr) {
        if let Some(mut known) = self.table.get_mut(&attr.inode) {
            known.seen.setgid = setgid(attr);
        }
    }

    /// Whether the kernel may have a smaller size than this.
    pub(crate) fn has_grown(&self, attr: &Attr) -> bool {
        self.table.get(&attr.inode).is_some_and(|known| known.has_grown || attr.size > known.size)
    }

    /// The kernel is about to keep what a question of then has told, unless this mount has changed the inode meanwhile.
    pub(crate) fn keeps(&self, inode: InodeId, since: Moment) -> bool {
        let known = self.table.get_mut(&inode).filter(|known| known.changed <= since);
        known.map(|mut known| known.told = known.told.and(Thread::asking())).is_some()
    }

    /// This mount has changed the inode. Tells whether another thread than the one that asked for it may still have to take an answer
    /// from before.
    pub(crate) fn changed(&self, inode: InodeId, now: Moment) -> bool {
        self.table.get_mut(&inode).is_some_and(|mut known| {
            known.changed = known.changed.max(now);
            match std::mem::replace(&mut known.told, Told::Nobody) {
                Told::Nobody => false,
                Told::One(thread) => Thread::asking() != Some(thread),
                Told::Several => true,
            }
        })
    }

    /// This mount has given the inode a name there.
    pub(crate) fn moved(&self, inode: InodeId, parent: InodeId, name: &FileName, since: Moment) {
        if let Some(mut known) = self.table.get_mut(&inode) {
            self.note_name(inode, &known, name);
            known.is_at(parent, name, since);
        }
    }

    /// This mount has taken a name of a file away: it may have others.
    pub(crate) fn lost_name(&self, inode: InodeId) {
        if let Some(mut known) = self.table.get_mut(&inode).filter(|known| known.seen.kind != FileKind::Directory) {
            known.seen.parent = None;
        }
    }

    /// What is known of where an inode belongs.
    pub(crate) fn seen(&self, inode: InodeId) -> Option<Seen> {
        self.table.get(&inode).map(|known| known.seen)
    }

    /// Whether the size or content that the kernel was last told is not this; true for an unknown inode.
    pub(crate) fn differs(&self, attr: &Attr) -> bool {
        self.table
            .get(&attr.inode)
            .is_none_or(|k| (k.size, k.mtime, k.version) != (attr.size, attr.mtime, attr.version))
    }

    /// What a directory that was removed, and that the kernel still refers to, looks like.
    pub(crate) fn removed(&self, inode: InodeId) -> Option<Attr> {
        self.last_of_directory(inode).map(|attr| Attr { nlink: 0, size: 0, ..attr })
    }

    /// The attributes of a directory that the kernel was last told.
    pub(crate) fn last_of_directory(&self, inode: InodeId) -> Option<Attr> {
        self.table.get(&inode).and_then(|k| Some(k.directory.as_ref()?.last.clone()))
    }

    /// The kernel takes back so many lookups. Tells whether these were all.
    pub(crate) fn forget(&self, inode: InodeId, lookups: u64) -> bool {
        let take_back = |_: &InodeId, known: &mut Known| {
            known.lookups = known.lookups.saturating_sub(lookups);
            if let Some(names) = self.file_names.get().filter(|_| known.lookups == 0) {
                names.remove(&inode);
            }
            known.lookups == 0
        };
        inode != self.root && self.table.remove_if_mut(&inode, take_back).is_some()
    }

    /// How many the kernel refers to.
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// As many inodes as there are beyond so many; others with each call, since the kernel may need some of them.
    pub(crate) fn beyond(&self, most: usize) -> Vec<InodeId> {
        let (known, excess) = (self.len(), self.len().saturating_sub(most));
        let from = self.hand.fetch_add(excess, Ordering::Relaxed) % known.max(1);
        let inodes = || self.table.iter().map(|known| *known.key());
        inodes().skip(from).chain(inodes().take(from)).filter(|inode| *inode != self.root).take(excess).collect()
    }

    /// The directory in which an inode was last seen.
    pub(crate) fn parent(&self, inode: InodeId) -> Option<InodeId> {
        self.table.get(&inode).and_then(|k| k.seen.parent).map(|(parent, _)| parent)
    }

    /// By which name the kernel knows a directory.
    pub(crate) fn place(&self, directory: InodeId) -> Option<(InodeId, FileName)> {
        let known = self.table.get(&directory)?;
        Some((known.seen.parent?.0, known.directory.as_ref()?.name.clone()?))
    }

    /// By a question of when an attribute was found absent, if it is one that the kernel keeps asking for, or all are.
    pub(crate) fn absent(&self, inode: InodeId, name: &XattrName) -> Option<Moment> {
        self.table.get(&inode).and_then(|k| k.plain.or_else(|| k.absent[asked(name)?]))
    }

    /// The same of all.
    pub(crate) fn plain(&self, inode: InodeId) -> Option<Moment> {
        self.table.get(&inode)?.plain
    }

    /// An inode had none at the time of a question, unless this mount has changed it since.
    pub(crate) fn found_plain(&self, inode: InodeId, since: Moment) {
        if let Some(mut known) = self.table.get_mut(&inode).filter(|known| known.changed <= since) {
            known.plain = Some(since);
        }
    }

    /// To be given to [`Inodes::found_absent`]; taken before the question is asked.
    pub(crate) fn xattr_changes(&self, inode: InodeId) -> u64 {
        self.table.get(&inode).map_or(0, |k| k.xattr_changes)
    }

    /// An attribute was found absent by a question of then, if no change began since `changes` was taken.
    pub(crate) fn found_absent(&self, inode: InodeId, name: &XattrName, changes: u64, since: Moment) {
        let Some(at) = asked(name) else { return };
        if let Some(mut known) = self.table.get_mut(&inode).filter(|k| k.xattr_changes == changes) {
            known.absent[at] = Some(since);
        }
    }

    /// Attributes are being changed here: called before and after.
    pub(crate) fn xattrs_change(&self, inode: InodeId) {
        if let Some(mut known) = self.table.get_mut(&inode) {
            (known.absent, known.plain) = ([None; 3], None);
            known.xattr_changes += 1;
        }
    }

    #[cfg(test)]
    pub(crate) fn lookups(&self, inode: InodeId) -> u64 {
        self.table.get(&inode).map_or(0, |k| k.lookups)
    }
}

fn setgid(attr: &Attr) -> Option<u32> {
    (attr.mode & MODE_SETGID != 0).then_some(attr.gid)
}

fn asked(name: &XattrName) -> Option<usize> {
    ASKED_BY_KERNEL.iter().position(|n| *n == name.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::tests::file_attr;

    const THEN: Moment = Moment::FIRST;

    #[test]
    fn an_inode_is_known_until_every_lookup_is_taken_back() {
        let inodes = Inodes::new(InodeId::ROOT);
        let attr = file_attr(7);
        inodes.looked_up(&attr, None, THEN);
        inodes.looked_up(&attr, None, THEN);
        inodes.forget(attr.inode, 1);
        assert!(!inodes.differs(&attr));
        inodes.forget(attr.inode, 1);
        assert!(inodes.differs(&attr));
        assert_eq!(inodes.table.len(), 1, "the root stays");
        inodes.forget(InodeId::ROOT, 99);
        assert_eq!(inodes.table.len(), 1);
    }

    #[test]
    fn absence_is_forgotten_with_any_change_here() {
        let inodes = Inodes::new(InodeId::ROOT);
        let name = XattrName::new(b"security.capability").unwrap();
        let before = inodes.xattr_changes(InodeId::ROOT);
        inodes.found_absent(InodeId::ROOT, &name, before, THEN);
        assert_eq!(inodes.absent(InodeId::ROOT, &name), Some(THEN));
        inodes.xattrs_change(InodeId::ROOT);
        assert_eq!(inodes.absent(InodeId::ROOT, &name), None);
        // An answer from before the change says nothing about the time after it.
        inodes.found_absent(InodeId::ROOT, &name, before, THEN);
        assert_eq!(inodes.absent(InodeId::ROOT, &name), None);
        let other = XattrName::new(b"user.x").unwrap();
        inodes.found_absent(InodeId::ROOT, &other, inodes.xattr_changes(InodeId::ROOT), THEN);
        assert_eq!(inodes.absent(InodeId::ROOT, &other), None, "only what the kernel asks for by itself");
        inodes.found_plain(InodeId::ROOT, THEN);
        assert_eq!(inodes.absent(InodeId::ROOT, &other), Some(THEN));
        inodes.xattrs_change(InodeId::ROOT);
        inodes.changed(InodeId::ROOT, Moment::FIRST.next());
        inodes.found_plain(InodeId::ROOT, THEN);
        assert_eq!((inodes.absent(InodeId::ROOT, &other), inodes.plain(InodeId::ROOT)), (None, None));
    }

    #[test]
    fn a_file_that_lost_a_name_here_belongs_to_no_directory_that_is_known() {
        let inodes = Inodes::new(InodeId::ROOT);
        let parent = |inode| inodes.seen(inode).and_then(|seen| seen.parent).map(|(parent, _)| parent);
        let name = FileName::new(b"x").unwrap();
        inodes.looked_up(&file_attr(7), Some((InodeId::ROOT, &name)), THEN);
        inodes.moved(InodeId(7), InodeId(3), &name, THEN);
        assert_eq!(parent(InodeId(7)), Some(InodeId(3)));
        inodes.lost_name(InodeId(7));
        assert_eq!(parent(InodeId(7)), None);
    }
}
