//! Open files: their modes, bytes and length.
//!
//! Not here: directories (`handles.rs`), names and attributes (`fs.rs`).

use std::future::ready;
use std::iter::successors;

use pando_client::{HandleId, OpenMode, Opened, SeekTo};
use pando_types::command::{AttrChange, NewNode};
use pando_types::{Attr, Errno, FileKind, FileName, FsError, InodeId};

use super::{Caching, Caller, Entry, Fs, Need, NewName, OpenReply, WriteTo};
use crate::interrupts::Effect;
use crate::thread::Thread;
use crate::volume::Volume;

/// Bytes that one copy_file_range request moves: bounds how long it takes. The caller goes on from there.
pub(super) const COPY_BYTES_MAX: u64 = 32 << 20;
/// A name that appears and vanishes between two steps this often is somebody's game.
const CREATE_TRIES: u32 = 5;
/// Directories on a path of 4096 bytes; more are a circle that renames of others seem to make.
const DEPTH_MAX: usize = 2048;

impl<V: Volume> Fs<V> {
    /// `flags`: those of open(2).
    pub(crate) async fn open(&self, caller: Caller, inode: InodeId, flags: i32) -> Result<OpenReply, FsError> {
        self.allowed(caller, &[Need::open(inode, flags)], ready(Ok(()))).await?;
        let kill_privileges = caller.loses_privileges();
        let mode = OpenMode { kill_privileges, staged: self.is_staged(inode), ..open_mode(flags) };
        if let Some(passing) = self.passing.as_ref().filter(|_| mode.write) {
            passing.admit_writer(inode).await?;
        }
        if mode.truncate {
            self.running.may_truncate(inode).await?;
            self.clear_setgid_for_change(caller, inode).await.map_err(|error| self.gone(inode, error))?;
        }
        let opened = match self.truncating(inode, mode.truncate.then_some(0), self.volume.open(inode, mode)).await {
            // Removed, perhaps to make it anew: after ESTALE the kernel walks the path again.
            Err(error) if error.errno == Errno::ENOENT => return Err(Errno::ESTALE.into()),
            opened => opened?,
        };
        self.running.opened(opened.handle.0, inode, flags);
        Thread::asking().into_iter().for_each(|thread| self.openers.note(thread));
        if !mode.truncate && self.inodes.differs(&opened.attr) {
            // The open itself tells no attributes, and a size from before it would hide what was appended elsewhere.
            self.kept.drop_attributes(inode);
        }
        Ok(self.opened(&opened, mode))
    }

    /// open(2) of a name that was absent when the kernel looked.
    pub(crate) async fn create(&self, new: NewName, flags: i32) -> Result<(Entry, OpenReply), FsError> {
        self.may_make(&new).await?;
        self.passing.iter().for_each(|passing| passing.stop());
        let since = self.volume.moment();
        let mode = OpenMode { truncate: false, staged: self.is_staged(new.parent), ..open_mode(flags) };
        let create = new.clone().into_create(NewNode::File)?;
        for _ in 0..CREATE_TRIES {
            match self.volume.create_open(create.clone(), mode).await {
                Ok(opened) => {
                    self.changed([new.parent]);
                    let entry = self.entry(new.parent, &create.name, opened.attr.clone(), since);
                    return Ok((entry, self.opened(&opened, mode)));
                }
                Err(e) if e.errno == Errno::EEXIST && flags & libc::O_EXCL == 0 => {}
                Err(e) => return Err(e),
            }
            match self.volume.lookup(new.parent, &create.name).await {
                Ok(attr) => return self.open_existing(new, &create.name, attr, flags).await,
                Err(e) if e.errno == Errno::ENOENT => {}
                Err(e) => return Err(e),
            }
        }
        Err(Errno::ESTALE.into())
    }

    /// Somebody else was faster. The kernel has not checked whether the caller may open what they made, so anything but an own
    /// file goes back to it: after ESTALE it walks the path again, finds the name and checks.
    async fn open_existing(
        &self,
        new: NewName,
        name: &FileName,
        attr: Attr,
        flags: i32,
    ) -> Result<(Entry, OpenReply), FsError> {
        let may_open = new.caller.uid == 0 || new.caller.uid == attr.uid && attr.mode & 0o600 == 0o600;
        if attr.kind != FileKind::File || !may_open {
            return Err(Errno::ESTALE.into());
        }
        let reply = self.open(new.caller, attr.inode, flags).await?;
        let since = self.volume.moment();
        let attr = self.volume.getattr(attr.inode).await?;
        self.prepare_size(&attr, since).await;
        Ok((self.entry(new.parent, name, attr, since), reply))
    }

    /// Whether it lies below a directory whose files may be staged, as far as the kernel knows where it lies.
    fn is_staged(&self, inode: InodeId) -> bool {
        let up = |at: &InodeId| self.inodes.parent(*at).filter(|_| *at != self.inodes.root);
        !self.staged.is_empty() && successors(Some(inode), up).take(DEPTH_MAX).any(|at| self.staged.contains(&at))
    }

    fn opened(&self, opened: &Opened, mode: OpenMode) -> OpenReply {
        let (handle, inode) = (opened.handle, opened.attr.inode);
        if mode.append {
            self.appending.insert(handle);
        }
        let caching = match mode {
            // Not for appends: the kernel splits a cached write, and its parts could be separated.
            OpenMode { read: true, write: true, append: false, direct: false, .. }
                if self.caches && !self.features().direct_io_mmap =>
            {
                Caching::CachedWriter
            }
            OpenMode { write: true, .. } => Caching::DirectWriter,
            OpenMode { direct: true, .. } => Caching::DirectReader,
            _ if !self.caches => Caching::DirectReader,
            _ if opened.keep_cache => Caching::Keep,
            _ => Caching::Fresh,
        };
        let mut reply = OpenReply { handle: handle.0, caching };
        if let Some(passing) = &self.passing {
            reply = passing.open(inode, reply, || self.volume.local_copy(handle));
        }
        if mode.read { self.pages.open(inode, opened.attr.size, reply) } else { reply }
    }

    /// The write, if it can be done without waiting.
    pub(crate) fn try_write(&self, to: WriteTo, data: &[u8]) -> Option<Result<u32, FsError>> {
        if to.from_page && self.appending.contains(&HandleId(to.handle)) {
            return None;
        }
        if self.may_clear_setgid(to) && self.loses_setgid(to.caller, to.inode)
            || self.write_exposes_padding(to, data.len())
        {
            return None;
        }
        if self.write_bypasses_pages(to) || !to.from_page && self.abandoned.holds_up(Effect::Change(to.inode)) {
            return None;
        }
        let result = self.volume.try_write(HandleId(to.handle), to.offset, data, to.kills_privileges())?;
        if let Ok(written) = result {
            self.extended(to.inode, to.offset + written as u64);
        }
        self.changed([to.inode]);
        Some(result.map(|n| n as u32))
    }

    /// EINTR if `cancelled` returns before the bytes are taken.
    pub(super) async fn write_until(
        &self,
        to: WriteTo,
        data: &[u8],
        cancelled: impl Future<Output = ()>,
    ) -> Result<u32, FsError> {
        let handle = HandleId(to.handle);
        if to.from_page && self.appending.contains(&handle) {
            return self.write_page(to, data).await;
        }
        let write = async {
            if !to.from_page {
                self.abandoned.wait_turn(Effect::Change(to.inode)).await;
            }
            if self.may_clear_setgid(to) {
                self.clear_setgid_for_change(to.caller, to.inode).await?;
            }
            self.drop_bypassed_pages(to, data.len()).await;
            self.volume.write(handle, to.offset, data, to.kills_privileges()).await
        };
        let written = tokio::select! {
            biased;
            written = write => written?,
            () = cancelled => return Err(Errno::EINTR.into()),
        };
        self.drop_bypassed_pages(to, written).await;
        let end = to.offset + written as u64;
        match (to.from_page, self.writes_through_pages(to)) {
            (true, _) => {}
            (false, true) => self.prepare_cached_extension(to, end).await,
            (false, false) => self.prepare_extension(to.inode, end).await,
        }
        self.changed([to.inode]);
        Ok(written as u32)
    }

    /// The kernel picks any handle for a dirty page; one that appends would put the page at the end.
    async fn write_page(&self, to: WriteTo, data: &[u8]) -> Result<u32, FsError> {
        let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
        let opened = self.volume.open(to.inode, mode).await?;
        let written = self.volume.write(opened.handle, to.offset, data, false).await;
        self.volume.release(opened.handle).await;
        self.changed([to.inode]);
        Ok(written? as u32)
    }

    pub(crate) async fn flush(&self, handle: u64) -> Result<(), FsError> {
        self.volume.flush(HandleId(handle)).await
    }

    pub(crate) async fn fsync(&self, handle: u64) -> Result<(), FsError> {
        self.volume.fsync(HandleId(handle)).await
    }

    pub(crate) async fn release(&self, handle: u64) {
        self.appending.remove(&HandleId(handle));
        self.running.released(handle);
        self.pages.close(handle);
        self.passing.iter().for_each(|passing| passing.close(handle));
        self.volume.release(HandleId(handle)).await;
    }

    /// `to`: the inode and its handle.
    pub(crate) async fn fallocate(
        &self,
        caller: Caller,
        to: (InodeId, u64),
        mode: i32,
        offset: u64,
        length: u64,
    ) -> Result<(), FsError> {
        self.clear_setgid_for_change(caller, to.0).await?;
        self.volume.fallocate(HandleId(to.1), mode, offset, length).await?;
        if mode & libc::FALLOC_FL_KEEP_SIZE == 0 {
            self.extended(to.0, offset + length);
        }
        self.bytes_changed(caller, to.0).await
    }

    /// After a change of bytes for which the kernel leaves suid, sgid and capabilities to us, and does not say who may keep them.
    async fn bytes_changed(&self, caller: Caller, inode: InodeId) -> Result<(), FsError> {
        if caller.loses_privileges() {
            let change = AttrChange { kill_privileges: true, ..AttrChange::default() };
            self.volume.setattr(inode, change, None, None).await?;
        }
        self.changed([inode]);
        Ok(())
    }

    /// `whence`: SEEK_DATA or SEEK_HOLE; the kernel does the others itself.
    pub(crate) async fn lseek(&self, handle: u64, offset: i64, whence: i32) -> Result<i64, FsError> {
        let offset = u64::try_from(offset).map_err(|_| Errno::ENXIO)?;
        let to = match whence {
            libc::SEEK_DATA => SeekTo::Data,
            libc::SEEK_HOLE => SeekTo::Hole,
            _ => return Err(Errno::EINVAL.into()),
        };
        let found = self.volume.seek(HandleId(handle), offset, to).await?;
        Ok(i64::try_from(found).map_err(|_| Errno::EFBIG)?)
    }

    /// From (handle, offset) to (inode, handle, offset); may copy less than asked.
    pub(crate) async fn copy(
        &self,
        caller: Caller,
        from: (u64, u64),
        to: (InodeId, u64, u64),
        length: u64,
    ) -> Result<u32, FsError> {
        let length = length.min(COPY_BYTES_MAX);
        self.clear_setgid_for_change(caller, to.0).await?;
        let copied = self.volume.copy_range(HandleId(from.0), from.1, HandleId(to.1), to.2, length).await?;
        if copied > 0 {
            if !self.features().direct_io_mmap {
                // Linux 5.10 does not raise its size after a copy, and this writer may read pages.
                let since = self.volume.moment();
                self.prepare_size(&self.volume.getattr(to.0).await?, since).await;
            }
            self.prepare_extension(to.0, to.2 + copied).await;
        }
        self.bytes_changed(caller, to.0).await?;
        Ok(copied as u32)
    }
}

/// O_TRUNC makes a writer of any open: the emptied file is committed at its close.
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
