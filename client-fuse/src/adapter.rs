//! Implements fuser's trait: converts the arguments, calls `pando-vfs`, and sends the reply.
//!
//! Not here: any decision.
//! Invariant: fuser's threads wait only during a hand-over. A request that must wait moves to the
//! tokio runtime.

use std::ffi::OsStr;
use std::future::Future;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Instant, SystemTime};

use fuser::{
    AccessFlags, BsdFileFlags, CopyFileRangeFlags, Errno, FileHandle, Filesystem, Generation, INodeNo, IoctlFlags,
    KernelConfig, LockOwner, OpenFlags, Owner, PollEvents, PollFlags, PollNotifier, RenameFlags, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock,
    ReplyLseek, ReplyOpen, ReplyPoll, ReplyStatfs, ReplyWrite, ReplyXattr, Request, RequestId, TimeOrNow, WriteFlags,
};
use futures::FutureExt;
use pando_metrics::{CLIENT, Operation};
use pando_types::FsError;
use pando_types::file_lock::{Flavour, LAST_BYTE};
use pando_vfs::{
    CreateArgs, KernelReply, KernelRequest, LockArgs, ReadArgs, RequestEffect, SetAttrArgs, Vfs, WriteArgs,
};
use tokio::runtime::Handle;

use crate::busy_poll::BusyPoll;
use crate::convert::{dot_attr, errno, file_attr, file_type, header, set_time};
use crate::features::{KernelOffer, Negotiation};
use crate::gate::RequestGate;
use crate::host_memory::RecentOpeners;
use crate::passthrough::BackingFiles;
use crate::reply;

/// Connects a FUSE session to a [`Vfs`]. Clones share all state.
#[derive(Clone)]
pub(crate) struct Adapter {
    pub(crate) fs: Arc<Vfs>,
    pub(crate) backings: Arc<BackingFiles>,
    pub(crate) openers: Arc<RecentOpeners>,
    pub(crate) gate: Arc<RequestGate>,
    pub(crate) busy_poll: Arc<BusyPoll>,
    pub(crate) negotiation: Negotiation,
    pub(crate) offer: Arc<OnceLock<KernelOffer>>,
    runtime: Handle,
}

impl Adapter {
    pub(crate) fn new(fs: Arc<Vfs>, negotiation: Negotiation, runtime: Handle) -> Adapter {
        let state = fs.client().mount_state();
        let backings = Arc::new(BackingFiles::new(state.clone()));
        let gate = RequestGate::new(state.clone());
        let busy_poll = Arc::new(BusyPoll::new());
        Adapter { fs, backings, openers: Arc::default(), gate, busy_poll, negotiation, offer: Arc::default(), runtime }
    }

    fn request(&self, req: &Request) -> KernelRequest {
        self.fs.request(header(req))
    }

    fn run(&self, req: &Request, kind: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let running = self.gate.enter(req.request_id().0, false);
        self.start(req, kind, work.map(|()| drop(running)));
    }

    /// Polls `work` once on this thread, where most requests finish or at least send their call.
    /// The runtime continues a request that must wait.
    fn start(&self, req: &Request, kind: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let work = Operation::begin(&CLIENT.operations, kind, ("thread", req.pid().into())).run(work);
        pando_tasks::spawn_when_woken(&self.runtime, Box::pin(work));
        self.gate.leave();
    }

    /// Runs a request whose wait a signal can end.
    fn serve<T: KernelReply>(
        &self,
        req: &Request,
        kind: &'static str,
        effect: RequestEffect,
        work: impl Future<Output = Result<T, FsError>> + Send + 'static,
        answer: impl FnOnce(Result<T, FsError>) + Send + 'static,
    ) {
        let (fs, header, work) = (self.fs.clone(), header(req), Box::pin(work));
        let can_run_again = matches!(effect, RequestEffect::Query | RequestEffect::PageRead | RequestEffect::Lock(_));
        let running = self.gate.enter(header.id, can_run_again);
        self.start(req, kind, async move {
            fs.serve(header, effect, work, answer).await;
            drop(running);
        });
    }
}

impl Filesystem for Adapter {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        self.fs.set_features(self.negotiation.negotiate(config, self.fs.client().buffer_bytes_max()));
        self.gate.set_kernel_resends(self.fs.features().resend);
        self.offer.get_or_init(|| KernelOffer::of(config));
        Ok(())
    }

    /// After EAGAIN fuser calls again, as long as the request is unanswered.
    fn interrupt(&self, _req: &Request, request: RequestId) -> Result<(), Errno> {
        self.fs.interrupt(request.0).ok_or(Errno::EAGAIN)
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (request, parent) = (self.request(req), self.fs.inode(parent.0));
        let name = name.as_bytes().to_vec();
        let work = async move { request.lookup(parent, &name).await };
        self.serve(req, "lookup", RequestEffect::Use(parent), work, |result| reply::entry(reply, result));
    }

    fn access(&self, req: &Request, ino: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let work = async move { request.access(inode, mask.bits() as u32).await };
        self.serve(req, "getattr", RequestEffect::Query, work, |result| reply::empty(reply, result));
    }

    fn forget(&self, _req: &Request, ino: INodeNo, nlookup: u64) {
        self.fs.forget(self.fs.inode(ino.0), nlookup);
    }

    fn getattr(&self, req: &Request, ino: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let work = async move { request.getattr(inode, fh.map(|fh| fh.0)).await };
        self.serve(req, "getattr", RequestEffect::Query, work, |result| reply::attributes(reply, result));
    }

    #[rustfmt::skip]
    fn setattr(
        &self, req: &Request, ino: INodeNo, mode: Option<u32>, uid: Option<u32>, gid: Option<u32>, size: Option<u64>,
        atime: Option<TimeOrNow>, mtime: Option<TimeOrNow>, _ctime: Option<SystemTime>, fh: Option<FileHandle>,
        _crtime: Option<SystemTime>, _chgtime: Option<SystemTime>, _bkuptime: Option<SystemTime>,
        _flags: Option<BsdFileFlags>, kill_suid_gid: bool, reply: ReplyAttr,
    ) {
        // The kernel sets `kill_suid_gid` for every change of owner, so it counts only with a size.
        let request = self.request(req).lacking_fsetid(kill_suid_gid && size.is_some());
        let (atime, mtime, handle) = (atime.map(set_time), mtime.map(set_time), fh.map(|fh| fh.0));
        let (inode, to) = (self.fs.inode(ino.0), SetAttrArgs { mode, uid, gid, size, atime, mtime, handle });
        let work = async move { request.setattr(inode, to).await };
        self.serve(req, "setattr", RequestEffect::Change(inode), work, |result| reply::attributes(reply, result));
    }

    fn readlink(&self, req: &Request, ino: INodeNo, reply: ReplyData) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let work = async move { request.readlink(inode).await };
        self.serve(req, "getattr", RequestEffect::Query, work, |result| reply::data(reply, result));
    }

    #[rustfmt::skip]
    fn mknod(
        &self, req: &Request, parent: INodeNo, name: &OsStr, mode: u32, umask: u32, rdev: u32, _owner: Owner,
        reply: ReplyEntry,
    ) {
        let (request, parent) = (self.request(req), self.fs.inode(parent.0));
        let new = CreateArgs { parent, name: name.as_bytes().to_vec(), mode, umask };
        let work = async move { request.mknod(new, rdev).await };
        self.serve(req, "create", RequestEffect::name_in(parent), work, |result| reply::entry(reply, result));
    }

    fn mkdir(&self, req: &Request, parent: INodeNo, name: &OsStr, mode: u32, umask: u32, _: Owner, reply: ReplyEntry) {
        let (request, parent) = (self.request(req), self.fs.inode(parent.0));
        let new = CreateArgs { parent, name: name.as_bytes().to_vec(), mode, umask };
        let work = async move { request.mkdir(new).await };
        self.serve(req, "create", RequestEffect::name_in(parent), work, |result| reply::entry(reply, result));
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (request, parent) = (self.request(req), self.fs.inode(parent.0));
        let name = name.as_bytes().to_vec();
        let work = async move { request.unlink(parent, &name).await };
        self.serve(req, "remove", RequestEffect::name_in(parent), work, |result| reply::empty(reply, result));
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (request, parent) = (self.request(req), self.fs.inode(parent.0));
        let name = name.as_bytes().to_vec();
        let work = async move { request.rmdir(parent, &name).await };
        self.serve(req, "remove", RequestEffect::name_in(parent), work, |result| reply::empty(reply, result));
    }

    fn symlink(&self, req: &Request, parent: INodeNo, name: &OsStr, target: &Path, _: Owner, reply: ReplyEntry) {
        let (request, parent) = (self.request(req), self.fs.inode(parent.0));
        let new = CreateArgs { parent, name: name.as_bytes().to_vec(), mode: 0o777, umask: 0 };
        let target = target.as_os_str().as_bytes().to_vec();
        let work = async move { request.symlink(new, target).await };
        self.serve(req, "create", RequestEffect::name_in(parent), work, |result| reply::entry(reply, result));
    }

    #[rustfmt::skip]
    fn rename(
        &self, req: &Request, parent: INodeNo, name: &OsStr, newparent: INodeNo, newname: &OsStr, flags: RenameFlags,
        _owner: Option<Owner>, reply: ReplyEmpty,
    ) {
        let (request, from, to) = (self.request(req), self.fs.inode(parent.0), self.fs.inode(newparent.0));
        let (old, new) = (name.as_bytes().to_vec(), newname.as_bytes().to_vec());
        let effect = RequestEffect::rename([from, to], flags.bits());
        let work = async move { request.rename((from, &old), (to, &new), flags.bits()).await };
        self.serve(req, "rename", effect, work, |result| reply::empty(reply, result));
    }

    fn link(&self, req: &Request, ino: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let (parent, name) = (self.fs.inode(newparent.0), newname.as_bytes().to_vec());
        let work = async move { request.link(inode, parent, &name).await };
        self.serve(req, "create", RequestEffect::name_in(parent), work, |result| reply::entry(reply, result));
    }

    fn open(&self, req: &Request, ino: INodeNo, flags: OpenFlags, kill_suid_gid: bool, reply: ReplyOpen) {
        let (request, inode) = (self.request(req).lacking_fsetid(kill_suid_gid), self.fs.inode(ino.0));
        let (fs, backings) = (self.fs.clone(), self.backings.clone());
        self.openers.note(header(req).thread);
        backings.release_unanswered(&fs, header(req).id);
        let work = async move { request.open(inode, flags.0).await };
        self.serve(req, "open", RequestEffect::open(inode, flags.0), work, move |result| match result {
            Ok(opened) => backings.answer(reply, inode, opened, fs.local_copies()),
            Err(error) => reply.error(errno(error)),
        });
    }

    #[rustfmt::skip]
    fn create(
        &self, req: &Request, parent: INodeNo, name: &OsStr, mode: u32, umask: u32, flags: i32, kill_suid_gid: bool,
        _owner: Owner, reply: ReplyCreate,
    ) {
        let (request, parent) = (self.request(req).lacking_fsetid(kill_suid_gid), self.fs.inode(parent.0));
        let new = CreateArgs { parent, name: name.as_bytes().to_vec(), mode, umask };
        let work = async move { request.create(new, flags).await };
        self.serve(req, "create", RequestEffect::name_in(parent), work, |result| reply::created(reply, result));
    }

    #[rustfmt::skip]
    fn read(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, size: u32, _flags: OpenFlags,
        lock_owner: Option<LockOwner>, reply: ReplyData,
    ) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        // Only direct I/O names a lock owner.
        let into_pages = lock_owner.is_none();
        let from = ReadArgs { inode, handle: fh.0, offset, length: size, into_pages };
        let work = async move { request.read(from).await };
        self.serve(req, "read", RequestEffect::read(into_pages), work, |result| reply::data(reply, result));
    }

    #[rustfmt::skip]
    fn write(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, data: &[u8], write_flags: WriteFlags,
        flags: OpenFlags, _lock_owner: Option<LockOwner>, reply: ReplyWrite,
    ) {
        self.busy_poll.count_write();
        let kill_privileges = write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        let from_page = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let request = self.request(req).with_file_flags(flags.0);
        let inode = self.fs.inode(ino.0);
        let to = WriteArgs { inode, handle: fh.0, offset, kill_privileges, from_page };
        // A block that this write fills is stored by a task of the runtime.
        let _runtime = self.runtime.enter();
        let began = Instant::now();
        let running = self.gate.enter(req.request_id().0, false);
        match request.try_write(to, data) {
            Some(result) => {
                reply::written(reply, result);
                CLIENT.operations.add("write", began.elapsed());
                drop(running);
                self.busy_poll.after_write(data.len());
                self.gate.leave();
            }
            None => {
                let data = data.to_vec();
                self.start(req, "write", async move {
                    reply::written(reply, request.write(to, &data).await);
                    drop(running);
                });
            }
        }
    }

    fn flush(&self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, reply: ReplyEmpty) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let work = async move { request.flush(inode, fh.0, lock_owner.0).await };
        self.serve(req, "close", RequestEffect::Close(inode), work, |result| reply::empty(reply, result));
    }

    #[rustfmt::skip]
    fn getlk(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, start: u64, end: u64, typ: i32,
        pid: u32, reply: ReplyLock,
    ) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let (range, flavour) = ((start, end), Flavour::Range);
        let args = LockArgs { inode, handle: fh.0, owner: lock_owner.0, range, flavour, kind: typ, pid };
        let work = async move { request.getlk(args).await };
        self.serve(req, "lock", RequestEffect::Query, work, |result| reply::locked(reply, result));
    }

    #[rustfmt::skip]
    fn setlk(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, start: u64, end: u64, typ: i32,
        pid: u32, sleep: bool, reply: ReplyEmpty,
    ) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let (range, flavour) = ((start, end), Flavour::Range);
        let args = LockArgs { inode, handle: fh.0, owner: lock_owner.0, range, flavour, kind: typ, pid };
        let work = async move { request.setlk(args, sleep).await };
        self.serve(req, "lock", RequestEffect::Lock(inode), work, |result| reply::empty(reply, result));
    }

    #[rustfmt::skip]
    fn flock(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, typ: i32,
        pid: u32, sleep: bool, reply: ReplyEmpty,
    ) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let (range, flavour) = ((0, LAST_BYTE), Flavour::Flock);
        let args = LockArgs { inode, handle: fh.0, owner: lock_owner.0, range, flavour, kind: typ, pid };
        let work = async move { request.setlk(args, sleep).await };
        self.serve(req, "lock", RequestEffect::Lock(inode), work, |result| reply::empty(reply, result));
    }

    fn fsync(&self, req: &Request, _ino: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        let request = self.request(req);
        let work = async move { request.fsync(fh.0).await };
        self.serve(req, "fsync", RequestEffect::Sync, work, |result| reply::empty(reply, result));
    }

    #[rustfmt::skip]
    fn release(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, _flags: OpenFlags, _lock_owner: Option<LockOwner>,
        _flush: bool, reply: ReplyEmpty,
    ) {
        let fs = self.fs.clone();
        self.backings.release(fh.0);
        self.run(req, "close", async move {
            fs.release(fs.inode(ino.0), fh.0).await;
            reply.ok();
        });
    }

    fn opendir(&self, req: &Request, ino: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        self.run(req, "open", async move {
            match request.cancellable(request.opendir(inode)).await {
                Ok(handle) => reply.opened(FileHandle(handle), fuser::FopenFlags::empty()),
                Err(error) => reply.error(errno(error)),
            }
        });
    }

    fn readdir(&self, req: &Request, _ino: INodeNo, fh: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let request = self.request(req);
        self.run(req, "readdir", async move {
            let listed = request.readdir(fh.0, offset, false, |entry, _| {
                reply.add(INodeNo(entry.inode.0), entry.next, file_type(entry.kind), OsStr::from_bytes(entry.name))
            });
            match request.cancellable(listed).await {
                Ok(()) => reply.ok(),
                Err(error) => reply.error(errno(error)),
            }
        });
    }

    fn readdirplus(&self, req: &Request, _ino: INodeNo, fh: FileHandle, offset: u64, mut reply: ReplyDirectoryPlus) {
        let (fs, request) = (self.fs.clone(), self.request(req));
        self.run(req, "readdir", async move {
            let listed = request.readdir(fh.0, offset, true, |entry, ttl| {
                let ino = INodeNo(entry.inode.0);
                let attr = entry.attr.map_or_else(|| dot_attr(ino), file_attr);
                let fuse_generation = Generation(fs.fuse_generation(entry.inode));
                reply.add(ino, entry.next, OsStr::from_bytes(entry.name), &ttl, &attr, fuse_generation)
            });
            match request.cancellable(listed).await {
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
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let work = async move { request.fsyncdir(inode).await };
        self.serve(req, "fsync", RequestEffect::Sync, work, |result| reply::empty(reply, result));
    }

    fn statfs(&self, req: &Request, ino: INodeNo, reply: ReplyStatfs) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let work = async move { request.statfs(inode).await };
        self.serve(req, "getattr", RequestEffect::Query, work, |result| reply::space(reply, result));
    }

    #[rustfmt::skip]
    fn setxattr(
        &self, req: &Request, ino: INodeNo, name: &OsStr, value: &[u8], flags: i32, _position: u32, reply: ReplyEmpty,
    ) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let (name, value) = (name.as_bytes().to_vec(), value.to_vec());
        let work = async move { request.setxattr(inode, &name, value, flags).await };
        self.serve(req, "xattr", RequestEffect::Change(inode), work, |result| reply::empty(reply, result));
    }

    fn getxattr(&self, req: &Request, ino: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let name = name.as_bytes().to_vec();
        let work = async move { request.getxattr(inode, &name, size).await };
        self.serve(req, "xattr", RequestEffect::Query, work, |result| reply::xattr(reply, result));
    }

    fn listxattr(&self, req: &Request, ino: INodeNo, size: u32, reply: ReplyXattr) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let work = async move { request.listxattr(inode, size).await };
        self.serve(req, "xattr", RequestEffect::Query, work, |result| reply::xattr(reply, result));
    }

    fn removexattr(&self, req: &Request, ino: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let name = name.as_bytes().to_vec();
        let work = async move { request.removexattr(inode, &name).await };
        self.serve(req, "xattr", RequestEffect::Change(inode), work, |result| reply::empty(reply, result));
    }

    /// Python asks at every open whether the file is a terminal.
    #[rustfmt::skip]
    fn ioctl(
        &self, _req: &Request, _ino: INodeNo, _fh: FileHandle, _flags: IoctlFlags, _cmd: u32, _in_data: &[u8],
        _out_size: u32, reply: ReplyIoctl,
    ) {
        reply.error(Errno::ENOTTY);
    }

    /// Files are always ready. After ENOSYS the kernel answers every poll itself.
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
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let work = async move { request.fallocate((inode, fh.0), mode, offset, length).await };
        self.serve(req, "write", RequestEffect::Change(inode), work, |result| reply::empty(reply, result));
    }

    #[rustfmt::skip]
    fn lseek(&self, req: &Request, _ino: INodeNo, fh: FileHandle, offset: i64, whence: i32, reply: ReplyLseek) {
        let request = self.request(req);
        let work = async move { request.lseek(fh.0, offset, whence).await };
        self.serve(req, "read", RequestEffect::Query, work, |result| match result {
            Ok(offset) => reply.offset(offset),
            Err(error) => reply.error(errno(error)),
        });
    }

    #[rustfmt::skip]
    fn copy_file_range(
        &self, req: &Request, _ino_in: INodeNo, fh_in: FileHandle, offset_in: u64, ino_out: INodeNo,
        fh_out: FileHandle, offset_out: u64, len: u64, _flags: CopyFileRangeFlags, reply: ReplyWrite,
    ) {
        let (request, inode) = (self.request(req), self.fs.inode(ino_out.0));
        let (from, to) = ((fh_in.0, offset_in), (inode, fh_out.0, offset_out));
        let work = async move { request.copy(from, to, len).await };
        self.serve(req, "write", RequestEffect::Change(inode), work, |result| reply::written(reply, result));
    }
}
