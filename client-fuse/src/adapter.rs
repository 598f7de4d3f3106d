//! fuser's trait: converts arguments, calls `fs.rs`, converts the result. No logic.
//!
//! Invariants: nothing here waits on a thread of fuser's; a request that has to wait goes to the runtime with its reply.

use std::ffi::OsStr;
use std::future::{Future, ready};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant, SystemTime};

use fuser::{
    AccessFlags, BsdFileFlags, CopyFileRangeFlags, Errno, FileHandle, Filesystem, Generation, INodeNo, IoctlFlags,
    KernelConfig, LockOwner, OpenFlags, PollEvents, PollFlags, PollNotifier, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek,
    ReplyOpen, ReplyPoll, ReplyStatfs, ReplyWrite, ReplyXattr, Request, TimeOrNow, WriteFlags,
};
use pando_client::Client;
use pando_metrics::{CLIENT, Operation};
use pando_types::acl::{EXECUTE, READ, WRITE};
use pando_types::locks::Lock;
use pando_types::{Attr, FsError};
use tokio::runtime::Handle;

use crate::backing::Backings;
use crate::convert::{dot_attr, entry_attr, errno, file_attr, file_type, lock_kind, open_flags, set_time};
use crate::fs::{Caller, Entry, Fs, LockRequest, Need, NewName, ReadFrom, SetAttr, Sized as Answer, WriteTo};
use crate::mount;
use crate::thread::{ASKING, Thread};

/// See the module.
pub(crate) struct Adapter {
    fs: Arc<Fs<Client>>,
    backings: Arc<Backings>,
    runtime: Handle,
}

const BLOCK_BYTES: u64 = 4096;
/// Inodes are limited by disk space only; `df -i` shows that many as free.
const INODES_FREE: u64 = 1 << 40;

impl Adapter {
    pub(crate) fn new(fs: Arc<Fs<Client>>, runtime: Handle) -> Adapter {
        Adapter { fs, backings: Arc::default(), runtime }
    }

    /// Tries the work here, where most of it ends or at least sends its question; what must wait goes on in the runtime.
    fn run(&self, req: &Request, kind: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let _runtime = self.runtime.enter();
        let work = Operation::begin(&CLIENT.operations, kind, ("thread", req.pid().into())).run(work);
        let mut work: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(ASKING.scope(Thread(req.pid()), work));
        match work.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(()) => {}
            Poll::Pending => drop(self.runtime.spawn(work)),
        }
    }

    fn caller(&self, req: &Request) -> Caller {
        self.fs.caller(req.uid(), req.gid())
    }

    fn new_name(&self, req: &Request, parent: INodeNo, name: &OsStr, mode: u32, umask: u32) -> NewName {
        let (caller, parent, name) = (self.caller(req), self.fs.inode(parent.0), name.as_bytes().to_vec());
        NewName { caller, parent, name, mode, umask }
    }
}

/// Methods of fuser's trait by request.
impl Filesystem for Adapter {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        mount::negotiate(config, self.fs.kernel_checks(), self.fs.passing.is_some());
        Ok(())
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (fs, parent, name) = (self.fs.clone(), self.fs.inode(parent.0), name.as_bytes().to_vec());
        let (caller, needs) = (self.caller(req), [Need::Access(parent, EXECUTE)]);
        self.run(req, "lookup", async move {
            entry(reply, fs.allowed(caller, &needs, fs.lookup_as(caller, parent, &name)).await)
        });
    }

    fn access(&self, req: &Request, ino: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        let (fs, caller, needs) =
            (self.fs.clone(), self.caller(req), [Need::Access(self.fs.inode(ino.0), mask.bits() as u32)]);
        self.run(req, "getattr", async move { empty(reply, fs.allowed(caller, &needs, ready(Ok(()))).await) });
    }

    fn forget(&self, _req: &Request, ino: INodeNo, nlookup: u64) {
        self.fs.forget(self.fs.inode(ino.0), nlookup);
    }

    fn getattr(&self, req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        let fs = self.fs.clone();
        self.run(req, "getattr", async move { attributes(reply, fs.getattr(fs.inode(ino.0)).await) });
    }

    #[rustfmt::skip]
    fn setattr(
        &self, req: &Request, ino: INodeNo, mode: Option<u32>, uid: Option<u32>, gid: Option<u32>, size: Option<u64>,
        atime: Option<TimeOrNow>, mtime: Option<TimeOrNow>, _ctime: Option<SystemTime>, fh: Option<FileHandle>,
        _crtime: Option<SystemTime>, _chgtime: Option<SystemTime>, _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>, reply: ReplyAttr,
    ) {
        let (fs, caller) = (self.fs.clone(), self.caller(req));
        let (atime, mtime, handle) = (atime.map(set_time), mtime.map(set_time), fh.map(|h| h.0));
        let to = SetAttr { mode, uid, gid, size, atime, mtime, handle };
        self.run(req, "setattr", async move { attributes(reply, fs.setattr(caller, fs.inode(ino.0), to).await) });
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let fs = self.fs.clone();
        self.run(req, "getattr", async move { data(reply, fs.readlink(fs.inode(ino.0)).await) });
    }

    #[rustfmt::skip]
    fn mknod(&self, req: &Request, parent: INodeNo, name: &OsStr, mode: u32, umask: u32, rdev: u32, reply: ReplyEntry) {
        let (fs, new) = (self.fs.clone(), self.new_name(req, parent, name, mode, umask));
        self.run(req, "create", async move { entry(reply, fs.mknod(new, rdev).await) });
    }

    fn mkdir(&self, req: &Request, parent: INodeNo, name: &OsStr, mode: u32, umask: u32, reply: ReplyEntry) {
        let (fs, new) = (self.fs.clone(), self.new_name(req, parent, name, mode, umask));
        self.run(req, "create", async move { entry(reply, fs.mkdir(new).await) });
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (fs, caller, name) = (self.fs.clone(), self.caller(req), name.as_bytes().to_vec());
        let parent = self.fs.inode(parent.0);
        self.run(req, "remove", async move {
            empty(reply, fs.allowed(caller, &[Need::Name(parent, &name)], fs.unlink(parent, &name)).await);
        });
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (fs, caller, name) = (self.fs.clone(), self.caller(req), name.as_bytes().to_vec());
        let parent = self.fs.inode(parent.0);
        self.run(req, "remove", async move {
            empty(reply, fs.allowed(caller, &[Need::Name(parent, &name)], fs.rmdir(parent, &name)).await);
        });
    }

    fn symlink(&self, req: &Request, parent: INodeNo, link_name: &OsStr, target: &Path, reply: ReplyEntry) {
        let (fs, new) = (self.fs.clone(), self.new_name(req, parent, link_name, 0o777, 0));
        let target = target.as_os_str().as_bytes().to_vec();
        self.run(req, "create", async move { entry(reply, fs.symlink(new, target).await) });
    }

    #[rustfmt::skip]
    fn rename(
        &self, req: &Request, parent: INodeNo, name: &OsStr, newparent: INodeNo, newname: &OsStr, flags: RenameFlags,
        reply: ReplyEmpty,
    ) {
        let (fs, caller) = (self.fs.clone(), self.caller(req));
        let (old, new) = (name.as_bytes().to_vec(), newname.as_bytes().to_vec());
        let (from, to) = (self.fs.inode(parent.0), self.fs.inode(newparent.0));
        self.run(req, "rename", async move {
            let needs = Need::rename((from, &old), (to, &new), flags.bits());
            empty(reply, fs.allowed(caller, &needs, fs.rename((from, &old), (to, &new), flags.bits())).await);
        });
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let (fs, caller, name) = (self.fs.clone(), self.caller(req), newname.as_bytes().to_vec());
        let (inode, parent) = (self.fs.inode(ino.0), self.fs.inode(newparent.0));
        let needs = [Need::Access(parent, WRITE | EXECUTE)];
        self.run(req, "create", async move {
            entry(reply, fs.allowed(caller, &needs, fs.link(inode, parent, &name)).await)
        });
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        let (fs, caller, backings) = (self.fs.clone(), self.caller(req), self.backings.clone());
        self.run(req, "open", async move {
            let inode = fs.inode(ino.0);
            match fs.open(caller, inode, flags.0).await {
                Ok(opened) => {
                    backings.answer(reply, inode, opened, fs.passing.as_ref().and_then(|passing| passing.copy(inode)))
                }
                Err(error) => reply.error(errno(error)),
            }
        });
    }

    #[rustfmt::skip]
    fn create(
        &self, req: &Request, parent: INodeNo, name: &OsStr, mode: u32, umask: u32, flags: i32, reply: ReplyCreate,
    ) {
        let (fs, new) = (self.fs.clone(), self.new_name(req, parent, name, mode, umask));
        self.run(req, "create", async move {
            match fs.create(new, flags).await {
                Ok((entry, opened)) => {
                    let (handle, flags) = (FileHandle(opened.handle), open_flags(opened.caching));
                    reply.created(&entry.ttl(), &entry_attr(&entry), Generation(entry.generation), handle, flags);
                }
                Err(error) => reply.error(errno(error)),
            }
        });
    }

    #[rustfmt::skip]
    fn read(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, size: u32, _flags: OpenFlags,
        lock_owner: Option<LockOwner>, reply: ReplyData,
    ) {
        let fs = self.fs.clone();
        // Only direct I/O names a lock owner.
        let into_pages = lock_owner.is_none();
        let from = ReadFrom { inode: fs.inode(ino.0), handle: fh.0, offset, length: size, into_pages };
        self.run(req, "read", async move { data(reply, fs.read(from).await) });
    }

    #[rustfmt::skip]
    fn write(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, data: &[u8], write_flags: WriteFlags,
        _flags: OpenFlags, _lock_owner: Option<LockOwner>, reply: ReplyWrite,
    ) {
        let kill_privileges = write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        let from_page = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let (caller, inode) = (self.caller(req), self.fs.inode(ino.0));
        let to = WriteTo { caller, inode, handle: fh.0, offset, kill_privileges, from_page };
        // A block that this write fills is stored by a task of the runtime.
        let _runtime = self.runtime.enter();
        let began = Instant::now();
        match ASKING.sync_scope(Thread(req.pid()), || self.fs.try_write(to, data)) {
            Some(result) => {
                written(reply, result);
                CLIENT.operations.add("write", began.elapsed());
            }
            None => {
                let (fs, data) = (self.fs.clone(), data.to_vec());
                self.run(req, "write", async move { written(reply, fs.write(to, &data).await) });
            }
        }
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, reply: ReplyEmpty) {
        let fs = self.fs.clone();
        self.run(req, "close", async move {
            let flushed = fs.flush(fh.0).await;
            fs.descriptor_closed(fs.inode(ino.0), lock_owner.0).await;
            empty(reply, flushed);
        });
    }

    #[rustfmt::skip]
    fn getlk(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, start: u64, end: u64, typ: i32,
        pid: u32, reply: ReplyLock,
    ) {
        let (fs, thread) = (self.fs.clone(), Thread(req.pid()));
        let (inode, handle, owner, range) = (self.fs.inode(ino.0), fh.0, lock_owner.0, (start, end));
        let request = LockRequest { inode, handle, owner, range, kind: typ, pid, thread };
        self.run(req, "lock", async move { locked(reply, fs.getlk(request).await) });
    }

    #[rustfmt::skip]
    fn setlk(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, start: u64, end: u64, typ: i32,
        pid: u32, sleep: bool, reply: ReplyEmpty,
    ) {
        let (fs, thread) = (self.fs.clone(), Thread(req.pid()));
        let (inode, handle, owner, range) = (self.fs.inode(ino.0), fh.0, lock_owner.0, (start, end));
        let request = LockRequest { inode, handle, owner, range, kind: typ, pid, thread };
        self.run(req, "lock", async move { empty(reply, fs.setlk(request, sleep).await) });
    }

    fn fsync(&self, req: &Request, _ino: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let fs = self.fs.clone();
        self.run(req, "fsync", async move { empty(reply, fs.fsync(fh.0).await) });
    }

    #[rustfmt::skip]
    fn release(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, _flags: OpenFlags, _lock_owner: Option<LockOwner>,
        _flush: bool, reply: ReplyEmpty,
    ) {
        let fs = self.fs.clone();
        self.backings.release(fh.0);
        self.run(req, "close", async move {
            fs.release(fh.0).await;
            fs.handle_closed(fs.inode(ino.0), fh.0).await;
            reply.ok();
        });
    }

    fn opendir(&self, req: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let (fs, caller, inode) = (self.fs.clone(), self.caller(req), self.fs.inode(ino.0));
        self.run(req, "open", async move {
            match fs.allowed(caller, &[Need::Access(inode, READ)], ready(Ok(()))).await {
                Ok(()) => reply.opened(FileHandle(fs.opendir(inode)), fuser::FopenFlags::empty()),
                Err(error) => reply.error(errno(error)),
            }
        });
    }

    fn readdir(&self, req: &Request, _ino: INodeNo, fh: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let fs = self.fs.clone();
        self.run(req, "readdir", async move {
            let listed = fs.readdir(fh.0, offset, false, |e, _| {
                reply.add(INodeNo(e.inode.0), e.next, file_type(e.kind), OsStr::from_bytes(e.name))
            });
            match listed.await {
                Ok(()) => reply.ok(),
                Err(error) => reply.error(errno(error)),
            }
        });
    }

    fn readdirplus(&self, req: &Request, _ino: INodeNo, fh: FileHandle, offset: u64, mut reply: ReplyDirectoryPlus) {
        let fs = self.fs.clone();
        self.run(req, "readdir", async move {
            let listed = fs.readdir(fh.0, offset, true, |e, ttl| {
                let ino = INodeNo(e.inode.0);
                let attr = e.attr.map_or_else(|| dot_attr(ino), file_attr);
                let generation = Generation(fs.generation(e.inode));
                reply.add(ino, e.next, OsStr::from_bytes(e.name), &ttl, &attr, generation)
            });
            match listed.await {
                Ok(()) => reply.ok(),
                Err(error) => reply.error(errno(error)),
            }
        });
    }

    fn releasedir(&self, _req: &Request, _ino: INodeNo, fh: FileHandle, _flags: OpenFlags, reply: ReplyEmpty) {
        self.fs.releasedir(fh.0);
        reply.ok();
    }

    fn fsyncdir(&self, req: &Request, ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let fs = self.fs.clone();
        self.run(req, "fsync", async move { empty(reply, fs.fsyncdir(fs.inode(ino.0)).await) });
    }

    fn statfs(&self, req: &Request, _ino: INodeNo, reply: ReplyStatfs) {
        let fs = self.fs.clone();
        self.run(req, "getattr", async move {
            match fs.statfs().await {
                Ok(space) => {
                    let (total, free) = (space.total_bytes / BLOCK_BYTES, space.free_bytes / BLOCK_BYTES);
                    let (block, name) = (BLOCK_BYTES as u32, pando_types::limits::NAME_BYTES_MAX as u32);
                    let inodes = space.inodes + INODES_FREE;
                    reply.statfs(total, free, free, inodes, INODES_FREE, block, name, block);
                }
                Err(error) => reply.error(errno(error)),
            }
        });
    }

    #[rustfmt::skip]
    fn setxattr(
        &self, req: &Request, ino: INodeNo, name: &OsStr, value: &[u8], flags: i32, _position: u32, reply: ReplyEmpty,
    ) {
        let (fs, caller, inode) = (self.fs.clone(), self.caller(req), self.fs.inode(ino.0));
        let (name, value) = (name.as_bytes().to_vec(), value.to_vec());
        self.run(req, "xattr", async move {
            let set = async {
                fs.clear_setgid_for_xattr(caller, inode, &name).await?;
                fs.setxattr(inode, &name, value, flags).await
            };
            empty(reply, fs.allowed(caller, &[Need::SetXattr(inode, &name)], set).await);
        });
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let (fs, caller) = (self.fs.clone(), self.caller(req));
        let (inode, name) = (self.fs.inode(ino.0), name.as_bytes().to_vec());
        self.run(req, "xattr", async move {
            let get = fs.getxattr(inode, &name, size);
            xattr(reply, fs.allowed(caller, &[Need::GetXattr(inode, &name)], get).await);
        });
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let (fs, caller) = (self.fs.clone(), self.caller(req));
        self.run(req, "xattr", async move { xattr(reply, fs.listxattr(caller, fs.inode(ino.0), size).await) });
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (fs, caller) = (self.fs.clone(), self.caller(req));
        let (inode, name) = (self.fs.inode(ino.0), name.as_bytes().to_vec());
        self.run(req, "xattr", async move {
            let remove = fs.removexattr(inode, &name);
            empty(reply, fs.allowed(caller, &[Need::SetXattr(inode, &name)], remove).await);
        });
    }

    /// Every Python open asks whether the file is a terminal.
    #[rustfmt::skip]
    fn ioctl(
        &self, _req: &Request, _ino: INodeNo, _fh: FileHandle, _flags: IoctlFlags, _cmd: u32, _in_data: &[u8],
        _out_size: u32, reply: ReplyIoctl,
    ) {
        reply.error(Errno::ENOTTY);
    }

    /// Files are always ready; the kernel asks once and then answers itself.
    #[rustfmt::skip]
    fn poll(
        &self, _req: &Request, _ino: INodeNo, _fh: FileHandle, _ph: PollNotifier, _events: PollEvents,
        _flags: PollFlags, reply: ReplyPoll,
    ) {
        reply.error(Errno::ENOSYS);
    }

    #[rustfmt::skip]
    fn fallocate(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, length: u64, mode: i32, reply: ReplyEmpty,
    ) {
        let (fs, caller, to) = (self.fs.clone(), self.caller(req), (self.fs.inode(ino.0), fh.0));
        self.run(req, "write", async move { empty(reply, fs.fallocate(caller, to, mode, offset, length).await) });
    }

    #[rustfmt::skip]
    fn lseek(&self, req: &Request, _ino: INodeNo, fh: FileHandle, offset: i64, whence: i32, reply: ReplyLseek) {
        let fs = self.fs.clone();
        self.run(req, "read", async move {
            match fs.lseek(fh.0, offset, whence).await {
                Ok(offset) => reply.offset(offset),
                Err(error) => reply.error(errno(error)),
            }
        });
    }

    #[rustfmt::skip]
    fn copy_file_range(
        &self, req: &Request, _ino_in: INodeNo, fh_in: FileHandle, offset_in: u64, ino_out: INodeNo,
        fh_out: FileHandle, offset_out: u64, len: u64, _flags: CopyFileRangeFlags, reply: ReplyWrite,
    ) {
        let (fs, caller) = (self.fs.clone(), self.caller(req));
        let (from, to) = ((fh_in.0, offset_in), (self.fs.inode(ino_out.0), fh_out.0, offset_out));
        self.run(req, "write", async move { written(reply, fs.copy(caller, from, to, len).await) });
    }
}

fn entry(reply: ReplyEntry, result: Result<Entry, FsError>) {
    match result {
        Ok(entry) => {
            let (attr, generation) = (entry_attr(&entry), Generation(entry.generation));
            reply.entry_with_ttls(&entry.attr_ttl, &entry.name_ttl, &attr, generation);
        }
        Err(error) => reply.error(errno(error)),
    }
}

fn attributes(reply: ReplyAttr, result: Result<(Attr, Duration), FsError>) {
    match result {
        Ok((attr, ttl)) => reply.attr(&ttl, &file_attr(&attr)),
        Err(error) => reply.error(errno(error)),
    }
}

fn data(reply: ReplyData, result: Result<impl AsRef<[u8]>, FsError>) {
    match result {
        Ok(data) => reply.data(data.as_ref()),
        Err(error) => reply.error(errno(error)),
    }
}

fn empty(reply: ReplyEmpty, result: Result<(), FsError>) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(errno(error)),
    }
}

fn locked(reply: ReplyLock, result: Result<Option<Lock>, FsError>) {
    match result {
        Ok(Some(lock)) => reply.locked(lock.start, lock.end, lock_kind(&lock), lock.pid),
        Ok(None) => reply.locked(0, 0, libc::F_UNLCK, 0),
        Err(error) => reply.error(errno(error)),
    }
}

fn written(reply: ReplyWrite, result: Result<u32, FsError>) {
    match result {
        Ok(bytes) => reply.written(bytes),
        Err(error) => reply.error(errno(error)),
    }
}

fn xattr(reply: ReplyXattr, result: Result<Answer, FsError>) {
    match result {
        Ok(Answer::Size(size)) => reply.size(size),
        Ok(Answer::Data(data)) => reply.data(&data),
        Err(error) => reply.error(errno(error)),
    }
}
