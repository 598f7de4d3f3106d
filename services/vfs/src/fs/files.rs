//! Opening, writing, copying and closing files.
//!
//! Not here: reads (`read.rs`), directories (`names.rs`), attributes (`attributes.rs`).

use std::iter::successors;
use std::pin::pin;

use pando_client::{Client, HandleId, OpenMode, Opened, SeekTo, UnwantedPages};
use pando_types::command::{AttrChange, NewNode};
use pando_types::{Attr, Errno, FileKind, FileName, FileRange, FsError, InodeId};

use super::squash::Need;
use super::{CreateArgs, EntryReply, KernelRequest};
use crate::executing_files::FMODE_EXEC;
use crate::interrupts::RequestEffect;
use crate::open_reply::{Caching, OpenReply};

/// One `copy_file_range` request copies at most this much, which bounds its duration. The program
/// repeats the call for the rest.
pub const COPY_BYTES_MAX: u64 = 32 << 20;
/// How often a create is tried while other mounts keep creating and removing the same name.
const CREATE_TRIES: u32 = 5;
/// The most directories in a path of 4096 bytes. Renames on other mounts can make the recorded
/// parents form a cycle.
const DEPTH_MAX: usize = 2048;

/// The arguments of a write, without its bytes.
#[derive(Debug, Clone, Copy)]
pub struct WriteArgs {
    pub inode: InodeId,
    pub handle: u64,
    pub offset: u64,
    /// The kernel asks to clear setuid and setgid.
    pub kill_privileges: bool,
    /// The write flushes a dirty page of a shared mapping. It may use any writable handle, and it
    /// never appends.
    pub from_page: bool,
}

impl KernelRequest {
    /// `flags` are the flags of open(2).
    pub async fn open(&self, inode: InodeId, flags: i32) -> Result<OpenReply, FsError> {
        self.release_unanswered_handle().await;
        self.require(Need::open(inode, flags)).await?;
        // During an `exec` the environment is still the old one, and old kernels lock it.
        let job = if flags & (FMODE_EXEC | libc::O_NOATIME) == 0 { self.for_job(&self.client).await } else { None };
        let kill_privileges = self.loses_privileges();
        let mode = OpenMode { kill_privileges, staged: self.is_staged(inode), ..open_mode(flags) };
        if let Some(local_copies) = self.fs.local_copies.as_ref().filter(|_| mode.write) {
            local_copies.admit_writer(inode).await?;
        }
        if mode.truncate {
            self.fs.executing_files.may_truncate(inode).await?;
            self.clear_setgid_for_change(inode).await.map_err(|error| self.stale_if_removed(inode, error))?;
        }
        let truncating = mode.truncate.then(|| self.until_abandoned(&self.client));
        let open = pin!(truncating.as_ref().unwrap_or(&self.client).open_unnoted(inode, mode));
        let opened = match self.with_truncation(inode, mode.truncate.then_some(0), open).await {
            // The file was removed and may have been created again. After ESTALE the kernel walks
            // the path again.
            Err(error) if error.errno == Errno::ENOENT => return Err(Errno::ESTALE.into()),
            opened => opened?,
        };
        let parent = self.fs.inodes.parent(inode);
        if flags & libc::O_NOATIME == 0 {
            job.as_ref().unwrap_or(&self.client).note_open(&opened, mode, parent);
        }
        // The kernel drops a file's cached times at each read or write.
        parent.into_iter().for_each(|parent| self.fs.listed.forget(parent));
        self.fs.executing_files.opened(opened.handle.0, inode, flags);
        if !mode.truncate && self.fs.inodes.differs(&opened.attr) {
            // The reply to an open has no attributes. An old size would hide bytes that another
            // mount has appended.
            self.fs.kernel_cache.drop_attributes(inode);
        }
        Ok(self.open_reply(&opened, mode, flags))
    }

    /// Creates and opens a file whose name was absent at the kernel's lookup.
    pub async fn create(&self, mut new: CreateArgs, flags: i32) -> Result<(EntryReply, OpenReply), FsError> {
        self.release_unanswered_handle().await;
        self.fs.local_copies.iter().for_each(|local_copies| local_copies.stop());
        let since = self.client.moment();
        let mode = OpenMode { truncate: false, staged: self.is_staged(new.parent), ..open_mode(flags) };
        if let Some(entry) = self.entry_made_earlier(new.parent, &new.name).await?
            && let Some(attr) = &entry.attr
        {
            let opened = Box::pin(self.client.open(attr.inode, mode)).await?;
            return Ok((entry, self.open_reply(&opened, mode, flags)));
        }
        self.check_create(&mut new, FileKind::File).await?;
        let create = self.create_command(&new, NewNode::File)?;
        for _ in 0..CREATE_TRIES {
            let client = self.recording_client();
            let job = self.for_job(&client).await;
            match job.as_ref().unwrap_or(&client).create_open(create.clone(), mode).await {
                Ok(opened) => {
                    self.note_changed([new.parent]);
                    let entry = self.entry_reply(new.parent, &create.name, opened.attr.clone(), since);
                    return Ok((entry, self.open_reply(&opened, mode, flags)));
                }
                Err(error) if error.errno == Errno::EEXIST && flags & libc::O_EXCL == 0 => {}
                Err(error) => return Err(error),
            }
            // Boxed, because each create copies its whole future and few get here.
            match Box::pin(self.client.lookup(new.parent, &create.name)).await {
                Ok(attr) => return Box::pin(self.open_existing(new.parent, &create.name, attr, flags)).await,
                Err(error) if error.errno == Errno::ENOENT => {}
                Err(error) => return Err(error),
            }
        }
        Err(Errno::ESTALE.into())
    }

    /// Opens a file that another mount has created first. The kernel has not checked the
    /// permissions of that file, so only root or its owner opens it here. Otherwise ESTALE makes
    /// the kernel walk the path again and check them.
    async fn open_existing(
        &self,
        parent: InodeId,
        name: &FileName,
        attr: Attr,
        flags: i32,
    ) -> Result<(EntryReply, OpenReply), FsError> {
        let may_open = self.user.is_root() || self.user.uid == attr.uid && attr.mode & 0o600 == 0o600;
        if attr.kind != FileKind::File || !may_open {
            return Err(Errno::ESTALE.into());
        }
        let reply = self.open(attr.inode, flags).await?;
        let since = self.client.moment();
        let attr = self.client.getattr(attr.inode).await?;
        self.prepare_size(&attr, since).await;
        Ok((self.entry_reply(parent, name, attr, since), reply))
    }

    /// The client for the job of the calling thread, if that has one.
    pub(super) async fn for_job(&self, client: &Client) -> Option<Client> {
        client.for_job_of_thread(self.fs.threads.id_in_proc(self.thread)?, self.user.uid).await
    }

    /// Whether the inode is below a staged directory, according to the parents that the kernel
    /// knows.
    fn is_staged(&self, inode: InodeId) -> bool {
        let up = |at: &InodeId| self.fs.inodes.parent(*at).filter(|_| *at != self.fs.inodes.root);
        !self.fs.config.staged.is_empty()
            && successors(Some(inode), up).take(DEPTH_MAX).any(|at| self.fs.config.staged.contains(&at))
    }

    fn open_reply(&self, opened: &Opened, mode: OpenMode, flags: i32) -> OpenReply {
        let (handle, inode) = (opened.handle, opened.attr.inode);
        self.fs.openers.opened(handle.0, inode, mode, self.thread);
        if mode.append {
            self.fs.appending.insert(handle);
        }
        self.fs.choose_read_caches(handle, flags);
        let caching = match mode {
            // Appends stay direct: the kernel splits a cached write, and another append could come
            // between the parts.
            OpenMode { read: true, write: true, append: false, direct: false, .. }
                if self.fs.config.caches && !self.fs.features().direct_io_mmap =>
            {
                Caching::CachedWriter
            }
            OpenMode { write: true, .. } => Caching::DirectWriter,
            OpenMode { direct: true, .. } => Caching::DirectReader,
            _ if !self.fs.config.caches => Caching::DirectReader,
            _ if opened.keep_cache => Caching::Keep,
            _ => Caching::Fresh,
        };
        if caching == Caching::DirectWriter {
            self.client.note_direct_writer(handle);
        }
        let mut reply = OpenReply { handle: handle.0, caching };
        if let Some(local_copies) = &self.fs.local_copies {
            reply = local_copies.open(inode, reply, || self.client.local_copy(handle));
        }
        self.save_handle(opened, mode, flags, reply.caching);
        if mode.read {
            reply = self.fs.pages.open(inode, opened.attr.size, reply, self.thread);
            self.fs.pages.with(inode, |file| file.note_opened(opened.attr.version));
        }
        reply
    }

    /// Writes without waiting. `None` means that nothing was written and that the front end must
    /// call [`Self::write`].
    pub fn try_write(&self, args: WriteArgs, data: &[u8]) -> Option<Result<u32, FsError>> {
        if self.is_repeated() || self.is_synchronous || args.from_page || self.is_foreign_database(args.inode) {
            return None;
        }
        if self.may_clear_setgid(args) && self.loses_setgid(args.inode) || self.write_exposes_padding(args, data.len())
        {
            return None;
        }
        if self.write_bypasses_pages(args) || self.fs.abandoned.blocks(RequestEffect::Change(args.inode)) {
            return None;
        }
        self.begin_append(args);
        let result = self.client.try_write(HandleId(args.handle), args.offset, data, self.kills_privileges(args))?;
        if let Ok(written) = result {
            self.note_extended(args.inode, args.offset + written as u64);
        }
        self.note_changed([args.inode]);
        self.drop_unwanted(self.client.evict_pages());
        Some(result.map(|n| n as u32))
    }

    /// Fails with EINTR if `cancelled` completes before the client has accepted the bytes.
    pub(super) async fn write_until(
        &self,
        args: WriteArgs,
        data: &[u8],
        cancelled: impl Future<Output = ()>,
    ) -> Result<u32, FsError> {
        self.check_sole_writer(args.inode).await?;
        let result = if args.from_page {
            self.write_pages(args, data).await
        } else {
            self.write_or_cancel(args, data, cancelled).await
        };
        self.note_unwritten_page(args, data.len(), &result).await;
        self.drop_unwanted(self.client.evict_pages());
        result
    }

    /// The kernel drops a dirty page whose write fails, and tells one caller at most. The program
    /// has stored these bytes in its mapping long before, so they are lost.
    async fn note_unwritten_page(&self, args: WriteArgs, length: usize, result: &Result<u32, FsError>) {
        let written = result.as_ref().map_or(0, |written| u64::from(*written));
        if args.from_page && written < length as u64 {
            let range = args.offset + written..args.offset + length as u64;
            self.client.record_loss(args.inode, range, result.as_ref().err());
            Box::pin(self.client.report_before_error(args.inode)).await;
        }
    }

    async fn write_or_cancel(
        &self,
        args: WriteArgs,
        data: &[u8],
        cancelled: impl Future<Output = ()>,
    ) -> Result<u32, FsError> {
        let handle = HandleId(args.handle);
        if let Some(result) = self.appended_earlier(args) {
            return result;
        }
        let write = async {
            self.fs.abandoned.wait_turn(RequestEffect::Change(args.inode)).await;
            if self.may_clear_setgid(args) {
                self.clear_setgid_for_change(args.inode).await?;
            }
            self.drop_bypassed_pages(args, data.len()).await;
            self.begin_append(args);
            self.client_for_write(args.inode)
                .write_unordered(handle, args.offset, data, self.kills_privileges(args))
                .await
        };
        let mut cancelled = std::pin::pin!(cancelled);
        let written = tokio::select! {
            biased;
            written = write => written?,
            () = &mut cancelled => return Err(Errno::EINTR.into()),
        };
        // After EINTR the program would append these bytes again.
        tokio::select! {
            biased;
            () = self.client.order_append(handle) => {}
            () = cancelled => {}
        }
        self.drop_bypassed_pages(args, written).await;
        let end = args.offset + written as u64;
        if self.writes_through_pages(args) {
            self.prepare_cached_extension(args, end).await;
        } else {
            self.prepare_extension(args.inode, end).await;
        }
        self.note_changed([args.inode]);
        Ok(written as u32)
    }

    /// Writes the dirty pages of a mapping.
    async fn write_pages(&self, args: WriteArgs, data: &[u8]) -> Result<u32, FsError> {
        let client = self.client_for_pages(args.inode);
        let merged = if self.fs.appending.contains(&HandleId(args.handle)) {
            // The kernel has chosen a handle that would put the pages at the end of the file.
            let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
            let opened = self.client.open_unnoted(args.inode, mode).await?;
            let merged = client.write_pages(opened.handle, args.offset, data).await;
            self.client.release(opened.handle).await;
            merged
        } else {
            client.write_pages(HandleId(args.handle), args.offset, data).await
        };
        self.note_changed([args.inode]);
        self.drop_unwanted(Vec::from_iter(merged?));
        Ok(data.len() as u32)
    }

    /// Works in the background, because dropping a page waits for the reply to its read or write.
    pub(super) fn drop_unwanted(&self, unwanted: Vec<UnwantedPages>) {
        if unwanted.is_empty() {
            return;
        }
        let kernel_cache = self.fs.kernel_cache.clone();
        self.client.workers().spawn("unwanted-pages", async move { kernel_cache.drop_unwanted(unwanted).await });
    }

    /// The kernel sets `kill_privileges` for the real caller, which may be a squashed root.
    pub(super) fn kills_privileges(&self, args: WriteArgs) -> bool {
        args.kill_privileges || self.is_squashed && !args.from_page
    }

    pub async fn fsync(&self, handle: u64) -> Result<(), FsError> {
        self.client.fsync(HandleId(handle)).await?;
        self.refresh_mappings(handle).await
    }

    /// `to` is (inode, handle). `mode` has the flags of fallocate(2).
    pub async fn fallocate(&self, to: (InodeId, u64), mode: i32, offset: u64, length: u64) -> Result<(), FsError> {
        self.clear_setgid_for_change(to.0).await?;
        self.until_abandoned(&self.client).fallocate(HandleId(to.1), mode, offset, length).await?;
        if mode & libc::FALLOC_FL_KEEP_SIZE == 0 {
            self.note_extended(to.0, offset + length);
        }
        self.clear_privileges_after_change(to.0).await
    }

    /// Clears setuid, setgid and capabilities after a fallocate or copy. The kernel leaves this to
    /// the file system, and does not say whether the caller may keep them.
    async fn clear_privileges_after_change(&self, inode: InodeId) -> Result<(), FsError> {
        if self.loses_privileges() {
            let change = AttrChange { kill_privileges: true, ..AttrChange::default() };
            self.client.setattr(inode, change, None, None).await?;
        }
        self.note_changed([inode]);
        Ok(())
    }

    /// `whence` is `SEEK_DATA` or `SEEK_HOLE`. The kernel handles the other values itself.
    pub async fn lseek(&self, handle: u64, offset: i64, whence: i32) -> Result<i64, FsError> {
        let offset = u64::try_from(offset).map_err(|_| Errno::ENXIO)?;
        let to = match whence {
            libc::SEEK_DATA => SeekTo::Data,
            libc::SEEK_HOLE => SeekTo::Hole,
            _ => return Err(Errno::EINVAL.into()),
        };
        let inode = self.client.handle_attr(HandleId(handle))?.inode;
        self.refresh(inode, handle, FileRange::between(offset, u64::MAX)).await?;
        let found = self.client.seek(HandleId(handle), offset, to).await?;
        Ok(i64::try_from(found).map_err(|_| Errno::EFBIG)?)
    }

    /// Copies from (handle, offset) to (inode, handle, offset). May copy less than `length`.
    pub async fn copy(&self, from: (u64, u64), to: (InodeId, u64, u64), length: u64) -> Result<u32, FsError> {
        let length = length.min(COPY_BYTES_MAX);
        let source = self.client.handle_attr(HandleId(from.0))?.inode;
        self.refresh(source, from.0, FileRange::between(from.1, from.1.saturating_add(length))).await?;
        self.clear_setgid_for_change(to.0).await?;
        let client = self.until_abandoned(&self.client);
        let copied = client.copy_range(HandleId(from.0), from.1, HandleId(to.1), to.2, length).await?;
        if copied > 0 {
            if !self.fs.features().direct_io_mmap {
                // Linux 5.10 does not raise its cached size after a copy, and this handle may also
                // read through the page cache.
                let since = self.client.moment();
                self.prepare_size(&self.client.getattr(to.0).await?, since).await;
            }
            self.prepare_extension(to.0, to.2 + copied).await;
        }
        self.clear_privileges_after_change(to.0).await?;
        Ok(copied as u32)
    }
}

/// With `O_TRUNC` every open counts as an open for writing, so that its close commits the empty
/// file.
fn open_mode(flags: i32) -> OpenMode {
    let access = flags & libc::O_ACCMODE;
    let truncate = flags & libc::O_TRUNC != 0;
    OpenMode {
        read: access != libc::O_WRONLY,
        write: access != libc::O_RDONLY || truncate,
        truncate,
        append: flags & libc::O_APPEND != 0 && access != libc::O_RDONLY,
        direct: flags & libc::O_DIRECT != 0,
        kill_privileges: false,
        staged: false,
    }
}
