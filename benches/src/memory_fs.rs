//! A FUSE file system that is only a table in memory: the most that any FUSE mount can reach here.
//!
//! It has the operations that the loads use. Not here: durability, links, extended attributes.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use dashmap::DashMap;
use fuser::*;

/// The first argument with which this program serves a target. Its name and directory follow.
pub const SERVE: &str = "--serve-memory";
const TTL: Duration = Duration::from_secs(1);
const THREADS: usize = 4;
const CACHED: FopenFlags = FopenFlags::FOPEN_KEEP_CACHE;

struct MemoryFs {
    inodes: DashMap<u64, MemoryInode>,
    /// Numbers the inodes, and the positions in listings.
    counter: AtomicU64,
    /// A file system needs this request to make `close` wait for its bytes, or fail.
    answers_flush: bool,
}

struct MemoryInode {
    attr: FileAttr,
    content: Vec<u8>,
    positions: HashMap<OsString, u64>,
    listing: BTreeMap<u64, (OsString, u64)>,
}

/// Serves a new file system until it is unmounted.
pub fn serve(mountpoint: &Path, answers_flush: bool) -> io::Result<()> {
    let fs = MemoryFs { inodes: DashMap::new(), counter: AtomicU64::new(1), answers_flush };
    fs.add_inode(FileType::Directory, Mode::from_bits_retain(0o777));
    let mut config = Config::default();
    config.mount_options = vec![MountOption::FSName("memory".into()), MountOption::DefaultPermissions];
    (config.n_threads, config.clone_fd) = (Some(THREADS), true);
    mount(fs, mountpoint, &config)
}

impl MemoryFs {
    /// No call holds two inodes at once, because they may share a lock.
    fn with<T>(&self, inode: u64, access: impl FnOnce(&mut MemoryInode) -> T) -> Result<T, Errno> {
        self.inodes.get_mut(&inode).map(|mut inode| access(&mut inode)).ok_or(Errno::ENOENT)
    }

    fn add_inode(&self, kind: FileType, mode: Mode) -> FileAttr {
        let (ino, now) = (INodeNo(self.counter.fetch_add(1, Ordering::Relaxed)), SystemTime::now());
        #[rustfmt::skip]
        let attr = FileAttr {
            ino, size: 0, blocks: 0, atime: now, mtime: now, ctime: now, crtime: now, kind,
            perm: mode.bits(), nlink: 1, uid: 0, gid: 0, rdev: 0, blksize: 4096, flags: 0,
        };
        let inode = MemoryInode { attr, content: Vec::new(), positions: HashMap::new(), listing: BTreeMap::new() };
        self.inodes.insert(ino.0, inode);
        attr
    }

    fn add_name(&self, parent: INodeNo, name: &OsStr, inode: u64) -> Result<(), Errno> {
        let position = self.counter.fetch_add(1, Ordering::Relaxed);
        self.with(parent.0, |parent| {
            if let Some(replaced) = parent.positions.insert(name.into(), position) {
                parent.listing.remove(&replaced);
            }
            parent.listing.insert(position, (name.into(), inode));
        })
    }

    fn take_name(&self, parent: INodeNo, name: &OsStr) -> Result<u64, Errno> {
        let taken = self.with(parent.0, |parent| parent.listing.remove(&parent.positions.remove(name)?))?;
        taken.map(|(_, inode)| inode).ok_or(Errno::ENOENT)
    }

    fn make(&self, parent: INodeNo, name: &OsStr, kind: FileType, mode: Mode) -> Result<FileAttr, Errno> {
        let attr = self.add_inode(kind, mode);
        self.add_name(parent, name, attr.ino.0).map(|()| attr)
    }

    /// Passes the entries after `offset` to `add`, until that returns true.
    fn list(&self, directory: INodeNo, mut offset: u64, mut add: impl FnMut(u64, &OsStr, &FileAttr) -> bool) {
        let next = |directory: &mut MemoryInode, after| {
            directory.listing.range(after + 1..).next().map(|(position, entry)| (*position, entry.clone()))
        };
        while let Ok(Some((position, (name, inode)))) = self.with(directory.0, |directory| next(directory, offset)) {
            if self.with(inode, |inode| inode.attr).is_ok_and(|attr| add(position, &name, &attr)) {
                return;
            }
            offset = position;
        }
    }
}

fn reply_entry(reply: ReplyEntry, result: Result<FileAttr, Errno>) {
    match result {
        Ok(attr) => reply.entry(&TTL, &attr, Generation(0)),
        Err(error) => reply.error(error),
    }
}

fn reply_attr(reply: ReplyAttr, result: Result<FileAttr, Errno>) {
    match result {
        Ok(attr) => reply.attr(&TTL, &attr),
        Err(error) => reply.error(error),
    }
}

fn reply_empty(reply: ReplyEmpty, result: Result<(), Errno>) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

#[rustfmt::skip]
impl Filesystem for MemoryFs {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let _ = (config.set_max_write(1 << 20), config.set_max_background(64));
        let listing = InitFlags::FUSE_DO_READDIRPLUS | InitFlags::FUSE_READDIRPLUS_AUTO;
        let _ = config.add_capabilities(listing | InitFlags::FUSE_PARALLEL_DIROPS | InitFlags::FUSE_ASYNC_DIO);
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self.with(parent.0, |parent| Some(parent.listing.get(parent.positions.get(name)?)?.1));
        reply_entry(reply, found.and_then(|inode| self.with(inode.ok_or(Errno::ENOENT)?, |inode| inode.attr)));
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply_attr(reply, self.with(ino.0, |inode| inode.attr));
    }

    fn setattr(&self, _: &Request, ino: INodeNo, changes: SetAttr, _: Option<FileHandle>, _: bool, reply: ReplyAttr) {
        let SetAttr { mode, size, mtime, .. } = changes;
        reply_attr(reply, self.with(ino.0, |MemoryInode { attr, content, .. }| {
            attr.perm = mode.map_or(attr.perm, |mode| mode.bits());
            attr.size = size.unwrap_or(attr.size);
            content.resize(attr.size as usize, 0);
            if let Some(TimeOrNow::SpecificTime(time)) = mtime {
                attr.mtime = time;
            }
            *attr
        }));
    }

    fn mkdir(
        &self, _: &Request, parent: INodeNo, name: &OsStr, mode: Mode, _: Mode, _: Owner, _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        reply_entry(reply, self.make(parent, name, FileType::Directory, mode));
    }

    fn create(
        &self, _: &Request, parent: INodeNo, name: &OsStr, mode: Mode, _: Mode, _: OpenFlags, _: bool, _: Owner,
        _: &[SecurityContext<'_>], reply: ReplyCreate,
    ) {
        match self.make(parent, name, FileType::RegularFile, mode) {
            Ok(attr) => reply.created(&TTL, &attr, Generation(0), FileHandle(0), CACHED),
            Err(error) => reply.error(error),
        }
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(reply, self.take_name(parent, name).map(|inode| drop(self.inodes.remove(&inode))));
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.unlink(request, parent, name, reply);
    }

    fn rename(
        &self, _: &Request, parent: INodeNo, name: &OsStr, new_parent: INodeNo, new_name: &OsStr, _: RenameFlags,
        _: Option<Owner>, reply: ReplyEmpty,
    ) {
        reply_empty(reply, self.take_name(parent, name).and_then(|inode| self.add_name(new_parent, new_name, inode)));
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), CACHED | FopenFlags::FOPEN_NOFLUSH);
    }

    fn read(
        &self, _: &Request, ino: INodeNo, _: FileHandle, offset: u64, size: u32, _: OpenFlags, _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let Some(inode) = self.inodes.get(&ino.0) else { return reply.error(Errno::ENOENT) };
        let rest = inode.content.get(offset as usize..).unwrap_or_default();
        reply.data(&rest[..rest.len().min(size as usize)]);
    }

    fn write(
        &self, _: &Request, ino: INodeNo, _: FileHandle, offset: u64, data: &[u8], _: WriteFlags, _: OpenFlags,
        _: Option<LockOwner>, reply: ReplyWrite,
    ) {
        let written = self.with(ino.0, |MemoryInode { attr, content, .. }| {
            let offset = offset as usize;
            content.resize(content.len().max(offset), 0);
            let (inside, beyond) = data.split_at(data.len().min(content.len() - offset));
            content[offset..offset + inside.len()].copy_from_slice(inside);
            content.extend_from_slice(beyond);
            attr.size = content.len() as u64;
        });
        match written {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => reply.error(error),
        }
    }

    /// After ENOSYS the kernel sends no further flush.
    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply_empty(reply, if self.answers_flush { Ok(()) } else { Err(Errno::ENOSYS) });
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply.ok();
    }

    fn readdir(&self, _: &Request, ino: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        self.list(ino, offset, |position, name, attr| reply.add(attr.ino, position, attr.kind, name));
        reply.ok();
    }

    fn readdirplus(&self, _: &Request, ino: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectoryPlus) {
        self.list(ino, offset, |position, name, attr| reply.add(position, name, &TTL, attr, Generation(0)));
        reply.ok();
    }
}
