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
use std::time::Instant;

use fuser::{
    AccessFlags, CopyFileRangeFlags, Errno, FallocateFlags, FileHandle, FileType, Filesystem, Generation, INodeNo,
    IoctlFlags, KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, PollEvents, PollNotifier, RenameFlags,
    ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry,
    ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyPoll, ReplyStatfs, ReplyWrite, ReplyXattr, Request, RequestId,
    SecurityContext, SetAttr, Whence, WriteFlags, XattrFlags,
};
use futures::FutureExt;
use pando_metrics::{CLIENT, Operation};
use pando_types::FsError;
use pando_types::file_lock::{Flavour, LAST_BYTE};
use pando_vfs::{CreateArgs, KernelReply, KernelRequest, LockArgs, ReadArgs, RequestEffect, Vfs, WriteArgs};
use tokio::runtime::Handle;

use crate::busy_poll::BusyPoll;
use crate::convert::{dot_attr, errno, file_attr, file_type, header, lock_kind, set_attr_args, type_bits};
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

    fn create_args(&self, parent: INodeNo, name: &OsStr, mode: Mode, umask: Mode) -> CreateArgs {
        CreateArgs {
            parent: self.fs.inode(parent.0),
            name: name.as_bytes().to_vec(),
            mode: mode.bits().into(),
            umask: umask.bits().into(),
        }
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
        &self, req: &Request, ino: INodeNo, changes: SetAttr, fh: Option<FileHandle>, kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        // The kernel sets `kill_suid_gid` for every change of owner, so it counts only with a size.
        let request = self.request(req).lacking_fsetid(kill_suid_gid && changes.size.is_some());
        let inode = self.fs.inode(ino.0);
        let to = set_attr_args(changes, fh);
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
        &self, req: &Request, parent: INodeNo, name: &OsStr, kind: FileType, mode: Mode, umask: Mode, rdev: u32,
        _owner: Owner, _labels: &[SecurityContext<'_>], reply: ReplyEntry,
    ) {
        let request = self.request(req);
        let mut new = self.create_args(parent, name, mode, umask);
        new.mode |= type_bits(kind);
        let effect = RequestEffect::name_in(new.parent);
        let work = async move { request.mknod(new, rdev).await };
        self.serve(req, "create", effect, work, |result| reply::entry(reply, result));
    }

    #[rustfmt::skip]
    fn mkdir(
        &self, req: &Request, parent: INodeNo, name: &OsStr, mode: Mode, umask: Mode, _owner: Owner,
        _labels: &[SecurityContext<'_>], reply: ReplyEntry,
    ) {
        let request = self.request(req);
        let new = self.create_args(parent, name, mode, umask);
        let effect = RequestEffect::name_in(new.parent);
        let work = async move { request.mkdir(new).await };
        self.serve(req, "create", effect, work, |result| reply::entry(reply, result));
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

    #[rustfmt::skip]
    fn symlink(
        &self, req: &Request, parent: INodeNo, name: &OsStr, target: &Path, _owner: Owner,
        _labels: &[SecurityContext<'_>], reply: ReplyEntry,
    ) {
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
        &self, req: &Request, parent: INodeNo, name: &OsStr, mode: Mode, umask: Mode, flags: OpenFlags,
        kill_suid_gid: bool, _owner: Owner, _labels: &[SecurityContext<'_>], reply: ReplyCreate,
    ) {
        let request = self.request(req).lacking_fsetid(kill_suid_gid);
        let new = self.create_args(parent, name, mode, umask);
        let effect = RequestEffect::name_in(new.parent);
        let work = async move { request.create(new, flags.0).await };
        self.serve(req, "create", effect, work, |result| reply::created(reply, result));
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
                self.busy_poll.after_write(offset, data.len());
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
        &self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, start: u64, end: u64,
        lock_type: LockType, reply: ReplyLock,
    ) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let (range, flavour) = ((start, end), Flavour::Range);
        let kind = lock_kind(lock_type);
        let args = LockArgs { inode, handle: fh.0, owner: lock_owner.0, range, flavour, kind, pid: 0 };
        let work = async move { request.getlk(args).await };
        self.serve(req, "lock", RequestEffect::Query, work, |result| reply::locked(reply, result));
    }

    #[rustfmt::skip]
    fn setlk(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, start: u64, end: u64,
        lock_type: LockType, pid: u32, sleep: bool, reply: ReplyEmpty,
    ) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let (range, flavour) = ((start, end), Flavour::Range);
        let kind = lock_kind(lock_type);
        let args = LockArgs { inode, handle: fh.0, owner: lock_owner.0, range, flavour, kind, pid };
        let work = async move { request.setlk(args, sleep).await };
        self.serve(req, "lock", RequestEffect::Lock(inode), work, |result| reply::empty(reply, result));
    }

    #[rustfmt::skip]
    fn flock(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, lock_owner: LockOwner, lock_type: LockType, pid: u32,
        sleep: bool, reply: ReplyEmpty,
    ) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let (range, flavour) = ((0, LAST_BYTE), Flavour::Flock);
        let kind = lock_kind(lock_type);
        let args = LockArgs { inode, handle: fh.0, owner: lock_owner.0, range, flavour, kind, pid };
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
                let attr = entry.attr.map_or_else(|| dot_attr(INodeNo(entry.inode.0)), file_attr);
                let fuse_generation = Generation(fs.fuse_generation(entry.inode));
                reply.add(entry.next, OsStr::from_bytes(entry.name), &ttl, &attr, fuse_generation)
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
        &self, req: &Request, ino: INodeNo, name: &OsStr, value: &[u8], flags: XattrFlags, _position: u32,
        _kill_sgid: bool, reply: ReplyEmpty,
    ) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let (name, value) = (name.as_bytes().to_vec(), value.to_vec());
        let work = async move { request.setxattr(inode, &name, value, flags.bits()).await };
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
        &self, _req: &Request, _ino: INodeNo, _fh: FileHandle, _events: PollEvents, _notifier: Option<PollNotifier>,
        reply: ReplyPoll,
    ) {
        reply.error(Errno::ENOSYS);
    }

    #[rustfmt::skip]
    fn fallocate(
        &self, req: &Request, ino: INodeNo, fh: FileHandle, offset: u64, length: u64, mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let (request, inode) = (self.request(req), self.fs.inode(ino.0));
        let work = async move { request.fallocate((inode, fh.0), mode.bits(), offset, length).await };
        self.serve(req, "write", RequestEffect::Change(inode), work, |result| reply::empty(reply, result));
    }

    fn lseek(&self, req: &Request, _ino: INodeNo, fh: FileHandle, offset: u64, whence: Whence, reply: ReplyLseek) {
        let request = self.request(req);
        let whence = match whence {
            Whence::Data => libc::SEEK_DATA,
            Whence::Hole => libc::SEEK_HOLE,
        };
        let work = async move { request.lseek(fh.0, offset.cast_signed(), whence).await };
        self.serve(req, "read", RequestEffect::Query, work, |result| match result {
            Ok(offset) => reply.offset(offset.cast_unsigned()),
            Err(error) => reply.error(errno(error)),
        });
    }

    #[rustfmt::skip]
    fn copy_file_range(
        &self, req: &Request, _ino_in: INodeNo, fh_in: FileHandle, offset_in: u64, ino_out: INodeNo,
        fh_out: FileHandle, offset_out: u64, len: u64, _flags: CopyFileRangeFlags, reply: ReplyCopyFileRange,
    ) {
        let (request, inode) = (self.request(req), self.fs.inode(ino_out.0));
        let (from, to) = ((fh_in.0, offset_in), (inode, fh_out.0, offset_out));
        let work = async move { request.copy(from, to, len).await };
        self.serve(req, "write", RequestEffect::Change(inode), work, |result| reply::copied(reply, result));
    }
}
