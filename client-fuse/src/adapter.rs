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
    KernelConfig, LockOwner, OpenFlags, Owner, PollEvents, PollFlags, PollNotifier, RenameFlags, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock,
    ReplyLseek, ReplyOpen, ReplyPoll, ReplyStatfs, ReplyWrite, ReplyXattr, Request, RequestId, TimeOrNow, WriteFlags,
};
use pando_client::{Client, Space};
use pando_metrics::{CLIENT, Operation};
use pando_types::acl::{EXECUTE, READ, WRITE};
use pando_types::locks::{Flavour, LAST_BYTE, Lock};
use pando_types::{Attr, FsError};
use tokio::runtime::Handle;

use crate::backing::Backings;
use crate::convert::{dot_attr, entry_attr, errno, file_attr, file_type, lock_kind, open_flags, set_time};
use crate::features::Negotiation;
use crate::fs::{
    Caller, Entry, Fs, LockRequest, Need, NewName, OpenReply, Outcome, ReadFrom, SetAttr, Sized as Answer, WriteTo,
};
use crate::interrupts::{Effect, Waiter};
use crate::thread::{ASKING, Thread};

/// See the module.
pub(crate) struct Adapter {
    fs: Arc<Fs<Client>>,
    backings: Arc<Backings>,
    negotiation: Negotiation,
    runtime: Handle,
}

const BLOCK_BYTES: u64 = 4096;
/// Inodes are limited by disk space only; `df -i` shows that many as free.
const INODES_FREE: u64 = 1 << 40;

impl Adapter {
    pub(crate) fn new(fs: Arc<Fs<Client>>, negotiation: Negotiation, runtime: Handle) -> Adapter {
        Adapter { fs, backings: Arc::default(), negotiation, runtime }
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

    /// Runs a request whose wait a signal can end.
    fn serve<T: Outcome>(
        &self,
        req: &Request,
        kind: &'static str,
        effect: Effect,
        work: impl Future<Output = Result<T, FsError>> + Send + 'static,
        answer: impl FnOnce(Result<T, FsError>) + Send + 'static,
    ) {
        let (fs, waiter, work) = (self.fs.clone(), waiter(req), Box::pin(work));
        self.run(req, kind, async move { fs.serve(waiter, effect, work, answer).await });
    }

    fn caller(&self, req: &Request) -> Caller {
        // Only mounts with mapped ids have requests without them, and those are not negotiated.
        self.fs.caller(req.uid().unwrap_or(u32::MAX), req.gid().unwrap_or(u32::MAX))
    }

    fn new_name(&self, req: &Request, parent: INodeNo, name: &OsStr, mode: u32, umask: u32) -> NewName {
        let (caller, parent, name) = (self.caller(req), self.fs.inode(parent.0), name.as_bytes().to_vec());
        NewName { caller, parent, name, mode, umask }
    }
}

/// Methods of fuser's trait by request.
impl Filesystem for Adapter {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        self.fs.set_features(self.negotiation.agree(config));
        Ok(())
    }

    /// After EAGAIN fuser calls again, as long as the request is unanswered.
    fn interrupt(&self, _req: &Request, request: RequestId) -> Result<(), Errno> {
        self.fs.interrupts.deliver(request.0).ok_or(Errno::EAGAIN)
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (fs, parent, name) = (self.fs.clone(), self.fs.inode(parent.0), name.as_bytes().to_vec());
        let (caller, needs) = (self.caller(req), [Need::Access(parent, EXECUTE)]);
        let work = async move { fs.allowed(caller, &needs, fs.lookup_as(caller, parent, &name)).await };
        self.serve(req, "lookup", Effect::Use(parent), work, |result| entry(reply, result));
    }

    fn access(&self, req: &Request, ino: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        let (fs, caller, needs) =
            (self.fs.clone(), self.caller(req), [Need::Access(self.fs.inode(ino.0), mask.bits() as u32)]);
        let work = async move { fs.allowed(caller, &needs, ready(Ok(()))).await };
        self.serve(req, "getattr", Effect::Query, work, |result| empty(reply, result));
    }

    fn forget(&self, _req: &Request, ino: INodeNo, nlookup: u64) {
        self.fs.forget(self.fs.inode(ino.0), nlookup);
    }

    fn getattr(&self, req: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        let fs = self.fs.clone();
        let work = async move { fs.getattr_for(fs.inode(ino.0), fh.map(|fh| fh.0)).await };
        self.serve(req, "getattr", Effect::Query, work, |result| attributes(reply, result));
    }

    #[rustfmt::skip]
    fn setattr(
        &self, req: &Request, ino: INodeNo, mode: Option<u32>, uid: Option<u32>, gid: Option<u32>, size: Option<u64>,
        atime: Option<TimeOrNow>, mtime: Option<TimeOrNow>, _ctime: Option<SystemTime>, fh: Option<FileHandle>,
        _crtime: Option<SystemTime>, _chgtime: Option<SystemTime>, _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>, kill_suid_gid: bool, reply: ReplyAttr,
    ) {
        // For a change of owner the flag is always set.
        let lacks_fsetid = kill_suid_gid && size.is_some();
        let (fs, caller) = (self.fs.clone(), Caller { lacks_fsetid, ..self.caller(req) });
        let (atime, mtime, handle) = (atime.map(set_time), mtime.map(set_time), fh.map(|h| h.0));
        let to = SetAttr { mode, uid, gid, size, atime, mtime, handle };
        let work = async move { fs.setattr(caller, fs.inode(ino.0), to).await };
        self.serve(req, "setattr", Effect::Change(self.fs.inode(ino.0)), work, |result| attributes(reply, result));
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let fs = self.fs.clone();
        let work = async move { fs.readlink(fs.inode(ino.0)).await };
        self.serve(req, "getattr", Effect::Query, work, |result| data(reply, result));
    }

    #[rustfmt::skip]
    fn mknod(
        &self, req: &Request, parent: INodeNo, name: &OsStr, mode: u32, umask: u32, rdev: u32, _owner: Owner,
        reply: ReplyEntry,
    ) {
        let (fs, new) = (self.fs.clone(), self.new_name(req, parent, name, mode, umask));
        let effect = Effect::name_in(new.parent);
        let work = async move { fs.mknod(new, rdev).await };
        self.serve(req, "create", effect, work, |result| entry(reply, result));
    }

    fn mkdir(&self, req: &Request, parent: INodeNo, name: &OsStr, mode: u32, umask: u32, _: Owner, reply: ReplyEntry) {
        let (fs, new) = (self.fs.clone(), self.new_name(req, parent, name, mode, umask));
        let effect = Effect::name_in(new.parent);
        let work = async move { fs.mkdir(new).await };
        self.serve(req, "create", effect, work, |result| entry(reply, result));
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (fs, caller, name) = (self.fs.clone(), self.caller(req), name.as_bytes().to_vec());
        let parent = self.fs.inode(parent.0);
        let work = async move { fs.allowed(caller, &[Need::Name(parent, &name)], fs.unlink(parent, &name)).await };
        self.serve(req, "remove", Effect::name_in(parent), work, |result| empty(reply, result));
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (fs, caller, name) = (self.fs.clone(), self.caller(req), name.as_bytes().to_vec());
        let parent = self.fs.inode(parent.0);
        let work = async move { fs.allowed(caller, &[Need::Name(parent, &name)], fs.rmdir(parent, &name)).await };
        self.serve(req, "remove", Effect::name_in(parent), work, |result| empty(reply, result));
    }

    fn symlink(&self, req: &Request, parent: INodeNo, name: &OsStr, target: &Path, _: Owner, reply: ReplyEntry) {
        let (fs, new) = (self.fs.clone(), self.new_name(req, parent, name, 0o777, 0));
        let target = target.as_os_str().as_bytes().to_vec();
        let effect = Effect::name_in(new.parent);
        let work = async move { fs.symlink(new, target).await };
        self.serve(req, "create", effect, work, |result| entry(reply, result));
    }

    #[rustfmt::skip]
    fn rename(
        &self, req: &Request, parent: INodeNo, name: &OsStr, newparent: INodeNo, newname: &OsStr, flags: RenameFlags,
        _owner: Option<Owner>, reply: ReplyEmpty,
    ) {
        let (fs, caller) = (self.fs.clone(), self.caller(req));
        let (old, new) = (name.as_bytes().to_vec(), newname.as_bytes().to_vec());
        let (from, to) = (self.fs.inode(parent.0), self.fs.inode(newparent.0));
        let work = async move {
            let needs = Need::rename((from, &old), (to, &new), flags.bits());
            fs.allowed(caller, &needs, fs.rename((from, &old), (to, &new), flags.bits())).await
        };
        self.serve(req, "rename", Effect::rename([from, to], flags.bits()), work, |result| empty(reply, result));
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let (fs, caller, name) = (self.fs.clone(), self.caller(req), newname.as_bytes().to_vec());
        let (inode, parent) = (self.fs.inode(ino.0), self.fs.inode(newparent.0));
        let needs = [Need::Access(parent, WRITE | EXECUTE)];
        let work = async move { fs.allowed(caller, &needs, fs.link(inode, parent, &name)).await };
        self.serve(req, "create", Effect::name_in(parent), work, |result| entry(reply, result));
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, kill_suid_gid: bool, reply: ReplyOpen) {
        let (fs, answering, backings) = (self.fs.clone(), self.fs.clone(), self.backings.clone());
        let (caller, inode) = (Caller { lacks_fsetid: kill_suid_gid, ..self.caller(req) }, self.fs.inode(ino.0));
        let work = async move { fs.open(caller, inode, flags.0).await };
        self.serve(req, "open", Effect::open(inode, flags.0), work, move |result| match result {
            Ok(opened) => backings.answer(reply, inode, opened, answering.passing.as_ref()),
            Err(error) => reply.error(errno(error)),
        });
    }

    #[rustfmt::skip]
    fn create(
        &self, req: &Request, parent: INodeNo, name: &OsStr, mode: u32, umask: u32, flags: i32, kill_suid_gid: bool,
        _owner: Owner, reply: ReplyCreate,
    ) {
        let (fs, mut new) = (self.fs.clone(), self.new_name(req, parent, name, mode, umask));
        new.caller.lacks_fsetid = kill_suid_gid;
        let effect = Effect::name_in(new.parent);
        let work = async move { fs.create(new, flags).await };
        self.serve(req, "create", effect, work, |result| created(reply, result));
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
        let work = async move { fs.read(from).await };
        self.serve(req, "read", Effect::read(into_pages), work, |result| data(reply, result));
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
                let (fs, waiter, data) = (self.fs.clone(), waiter(req), data.to_vec());
                self.run(req, "write", async move { written(reply, fs.cancellable_write(waiter, to, &data).await) });
            }
        }
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, reply: ReplyEmpty) {
        let fs = self.fs.clone();
        let work = async move { fs.close_descriptor(fs.inode(ino.0), fh.0, lock_owner.0).await };
        self.serve(req, "close", Effect::Close(self.fs.inode(ino.0)), work, |result| empty(reply, result));
    }

    #[rustfmt::skip]
    fn getlk(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, start: u64, end: u64, typ: i32,
        pid: u32, reply: ReplyLock,
    ) {
        let (fs, waiter, flavour) = (self.fs.clone(), waiter(req), Flavour::Range);
        let (inode, handle, owner, range) = (self.fs.inode(ino.0), fh.0, lock_owner.0, (start, end));
        let request = LockRequest { inode, handle, owner, range, flavour, kind: typ, pid, waiter };
        let work = async move { fs.getlk(request).await };
        self.serve(req, "lock", Effect::Query, work, |result| locked(reply, result));
    }

    #[rustfmt::skip]
    fn setlk(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, start: u64, end: u64, typ: i32,
        pid: u32, sleep: bool, reply: ReplyEmpty,
    ) {
        let (fs, waiter, flavour) = (self.fs.clone(), waiter(req), Flavour::Range);
        let (inode, handle, owner, range) = (self.fs.inode(ino.0), fh.0, lock_owner.0, (start, end));
        let request = LockRequest { inode, handle, owner, range, flavour, kind: typ, pid, waiter };
        let work = async move { fs.setlk(request, sleep).await };
        self.serve(req, "lock", Effect::Lock(inode), work, |result| empty(reply, result));
    }

    #[rustfmt::skip]
    fn flock(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, typ: i32,
        pid: u32, sleep: bool, reply: ReplyEmpty,
    ) {
        let (fs, waiter, flavour) = (self.fs.clone(), waiter(req), Flavour::Flock);
        let (inode, handle, owner, range) = (self.fs.inode(ino.0), fh.0, lock_owner.0, (0, LAST_BYTE));
        let request = LockRequest { inode, handle, owner, range, flavour, kind: typ, pid, waiter };
        let work = async move { fs.setlk(request, sleep).await };
        self.serve(req, "lock", Effect::Lock(inode), work, |result| empty(reply, result));
    }

    fn fsync(&self, req: &Request, _ino: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let fs = self.fs.clone();
        let work = async move { fs.fsync(fh.0).await };
        self.serve(req, "fsync", Effect::Sync, work, |result| empty(reply, result));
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
        let work = async move { fs.allowed(caller, &[Need::Access(inode, READ)], ready(Ok(()))).await };
        let fs = self.fs.clone();
        self.serve(req, "open", Effect::Query, work, move |result| match result {
            Ok(()) => reply.opened(FileHandle(fs.opendir(inode)), fuser::FopenFlags::empty()),
            Err(error) => reply.error(errno(error)),
        });
    }

    fn readdir(&self, req: &Request, _ino: INodeNo, fh: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let (fs, waiter) = (self.fs.clone(), waiter(req));
        self.run(req, "readdir", async move {
            let listed = fs.readdir(fh.0, offset, false, |e, _| {
                reply.add(INodeNo(e.inode.0), e.next, file_type(e.kind), OsStr::from_bytes(e.name))
            });
            match fs.cancellable(waiter, listed).await {
                Ok(()) => reply.ok(),
                Err(error) => reply.error(errno(error)),
            }
        });
    }

    fn readdirplus(&self, req: &Request, _ino: INodeNo, fh: FileHandle, offset: u64, mut reply: ReplyDirectoryPlus) {
        let (fs, waiter) = (self.fs.clone(), waiter(req));
        self.run(req, "readdir", async move {
            let listed = fs.readdir(fh.0, offset, true, |e, ttl| {
                let ino = INodeNo(e.inode.0);
                let attr = e.attr.map_or_else(|| dot_attr(ino), file_attr);
                let generation = Generation(fs.generation(e.inode));
                reply.add(ino, e.next, OsStr::from_bytes(e.name), &ttl, &attr, generation)
            });
            match fs.cancellable(waiter, listed).await {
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
        let work = async move { fs.fsyncdir(fs.inode(ino.0)).await };
        self.serve(req, "fsync", Effect::Sync, work, |result| empty(reply, result));
    }

    fn statfs(&self, req: &Request, _ino: INodeNo, reply: ReplyStatfs) {
        let fs = self.fs.clone();
        let work = async move { fs.statfs().await };
        self.serve(req, "getattr", Effect::Query, work, |result| space(reply, result));
    }

    #[rustfmt::skip]
    fn setxattr(
        &self, req: &Request, ino: INodeNo, name: &OsStr, value: &[u8], flags: i32, _position: u32, reply: ReplyEmpty,
    ) {
        let (fs, caller, inode) = (self.fs.clone(), self.caller(req), self.fs.inode(ino.0));
        let (name, value) = (name.as_bytes().to_vec(), value.to_vec());
        let work = async move {
            let set = async {
                fs.clear_setgid_for_xattr(caller, inode, &name).await?;
                fs.setxattr(inode, &name, value, flags).await
            };
            fs.allowed(caller, &[Need::SetXattr(inode, &name)], set).await
        };
        self.serve(req, "xattr", Effect::Change(inode), work, |result| empty(reply, result));
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let (fs, caller) = (self.fs.clone(), self.caller(req));
        let (inode, name) = (self.fs.inode(ino.0), name.as_bytes().to_vec());
        let work = async move {
            let get = fs.getxattr_or_last(inode, &name, size);
            fs.allowed(caller, &[Need::GetXattr(inode, &name)], get).await
        };
        self.serve(req, "xattr", Effect::Query, work, |result| xattr(reply, result));
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let (fs, caller) = (self.fs.clone(), self.caller(req));
        let work = async move { fs.listxattr(caller, fs.inode(ino.0), size).await };
        self.serve(req, "xattr", Effect::Query, work, |result| xattr(reply, result));
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (fs, caller) = (self.fs.clone(), self.caller(req));
        let (inode, name) = (self.fs.inode(ino.0), name.as_bytes().to_vec());
        let work = async move {
            let remove = fs.removexattr(inode, &name);
            fs.allowed(caller, &[Need::SetXattr(inode, &name)], remove).await
        };
        self.serve(req, "xattr", Effect::Change(inode), work, |result| empty(reply, result));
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
        let work = async move { fs.fallocate(caller, to, mode, offset, length).await };
        self.serve(req, "write", Effect::Change(to.0), work, |result| empty(reply, result));
    }

    #[rustfmt::skip]
    fn lseek(&self, req: &Request, _ino: INodeNo, fh: FileHandle, offset: i64, whence: i32, reply: ReplyLseek) {
        let fs = self.fs.clone();
        let work = async move { fs.lseek(fh.0, offset, whence).await };
        self.serve(req, "read", Effect::Query, work, |result| match result {
            Ok(offset) => reply.offset(offset),
            Err(error) => reply.error(errno(error)),
        });
    }

    #[rustfmt::skip]
    fn copy_file_range(
        &self, req: &Request, _ino_in: INodeNo, fh_in: FileHandle, offset_in: u64, ino_out: INodeNo,
        fh_out: FileHandle, offset_out: u64, len: u64, _flags: CopyFileRangeFlags, reply: ReplyWrite,
    ) {
        let (fs, caller) = (self.fs.clone(), self.caller(req));
        let (from, to) = ((fh_in.0, offset_in), (self.fs.inode(ino_out.0), fh_out.0, offset_out));
        let work = async move { fs.copy(caller, from, to, len).await };
        self.serve(req, "write", Effect::Change(to.0), work, |result| written(reply, result));
    }
}

fn waiter(req: &Request) -> Waiter {
    Waiter { request: req.request_id().0, thread: Thread(req.pid()) }
}

fn created(reply: ReplyCreate, result: Result<(Entry, OpenReply), FsError>) {
    match result {
        Ok((entry, opened)) => {
            let (handle, flags) = (FileHandle(opened.handle), open_flags(opened.caching));
            reply.created(&entry.ttl(), &entry_attr(&entry), Generation(entry.generation), handle, flags);
        }
        Err(error) => reply.error(errno(error)),
    }
}

fn space(reply: ReplyStatfs, result: Result<Space, FsError>) {
    match result {
        Ok(space) => {
            let (total, free) = (space.total_bytes / BLOCK_BYTES, space.free_bytes / BLOCK_BYTES);
            let (block, name) = (BLOCK_BYTES as u32, pando_types::limits::NAME_BYTES_MAX as u32);
            reply.statfs(total, free, free, space.inodes + INODES_FREE, INODES_FREE, block, name, block);
        }
        Err(error) => reply.error(errno(error)),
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
