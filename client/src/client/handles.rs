//! Open files as front ends see them: opened, read, written, made safe, copied.
//!
//! Not here: names and attributes (`client.rs`), and what becomes of the bytes (`file/`).

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use pando_types::command::CloneRange;
use pando_types::{Attr, Errno, ErrorKind, FsError, InodeId};

use crate::cache::local::LocalCopy;
use crate::client::Client;
use crate::file::handle::{HandleId, OpenMode, Opened, SeekTo};
use crate::meta::past;

/// Bytes that one copy step moves.
const COPY_STEP_BYTES: u64 = 1 << 20;
/// Files share what is at least so long: that takes a log entry, and moving fewer bytes takes less.
const CLONE_BYTES_MIN: u64 = 1 << 20;

impl Client {
    /// Opens a regular file; what is committed by then is seen.
    pub async fn open(&self, inode: InodeId, mode: OpenMode) -> Result<Opened, FsError> {
        match past::is_past(inode) {
            true if mode.write => return Err(FsError::user(Errno::EROFS)),
            true => {}
            false => self.0.meta.join(inode).await?,
        }
        self.0.files.open(inode, mode).await
    }

    /// The attributes of an open file as its reads see it. Asks no server.
    pub fn handle_attr(&self, handle: HandleId) -> Result<Attr, FsError> {
        self.0.files.attr(handle)
    }

    /// Whether files that are read may have copies on a local disk.
    pub fn has_local_cache(&self) -> bool {
        self.0.files.has_local_cache()
    }

    /// The folder of these copies.
    pub fn local_cache_folder(&self) -> Option<&Path> {
        self.0.files.local_cache_folder()
    }

    /// Whether this client has the file open.
    pub fn is_open(&self, inode: InodeId) -> bool {
        self.0.files.has_handles(inode)
    }

    /// Bytes that the object store has taken from this client.
    pub fn stored_bytes(&self) -> u64 {
        self.0.files.stored_bytes()
    }

    /// The whole content of an open file on a local disk, if it is there and the file has no changes that are not committed.
    pub fn local_copy(&self, handle: HandleId) -> Option<Arc<LocalCopy>> {
        self.0.files.local_copy(handle)
    }

    /// Up to `length` bytes from `offset`, at most 8 MiB at a time; fewer only at the end of the file.
    pub async fn read(&self, handle: HandleId, offset: u64, length: usize) -> Result<Bytes, FsError> {
        self.0.files.read(handle, offset, length).await
    }

    /// Writes all of `data`; at the end of the file if the handle appends. Done without waiting while there is buffer
    /// memory. `kill_privileges`: clear suid and sgid as for a write by another than root.
    pub async fn write(
        &self,
        handle: HandleId,
        offset: u64,
        data: &[u8],
        kill_privileges: bool,
    ) -> Result<usize, FsError> {
        self.0.files.write(handle, offset, data, kill_privileges).await
    }

    /// The same without waiting; `None` if it would have to wait, and then nothing has been written.
    pub fn try_write(
        &self,
        handle: HandleId,
        offset: u64,
        data: &[u8],
        kill_privileges: bool,
    ) -> Option<Result<usize, FsError>> {
        self.0.files.try_write(handle, offset, data, kill_privileges)
    }

    /// What close() does: commits what was written. Costs nothing for a file that is clean or only read.
    pub async fn flush(&self, handle: HandleId) -> Result<(), FsError> {
        self.0.files.flush(handle).await
    }

    /// Commits the file, whichever handle wrote it, with its name and attributes.
    pub async fn fsync(&self, handle: HandleId) -> Result<(), FsError> {
        self.0.files.fsync(handle).await?;
        self.0.namespace.sync(self.0.files.inode(handle)?).await
    }

    /// Forgets a handle. What is left to commit is committed; failures go to the log, since nobody is left to be told.
    pub async fn release(&self, handle: HandleId) {
        self.0.files.release(handle).await;
    }

    /// `mode`: the FALLOC_FL bits of Linux: none, KEEP_SIZE, PUNCH_HOLE with KEEP_SIZE, ZERO_RANGE. EOPNOTSUPP for others.
    pub async fn fallocate(&self, handle: HandleId, mode: i32, offset: u64, length: u64) -> Result<(), FsError> {
        self.0.files.fallocate(handle, mode, offset, length).await
    }

    /// The next data or hole at or after `offset`. ENXIO at or beyond the end.
    pub async fn seek(&self, handle: HandleId, offset: u64, to: SeekTo) -> Result<u64, FsError> {
        self.0.files.seek(handle, offset, to).await
    }

    /// Copies up to `length` bytes from one open file to another; the bytes copied, fewer only at the end of the source.
    pub async fn copy_range(
        &self,
        from: HandleId,
        from_offset: u64,
        to: HandleId,
        to_offset: u64,
        length: u64,
    ) -> Result<u64, FsError> {
        if length >= CLONE_BYTES_MIN
            && let Some(cloned) = self.clone_range((from, from_offset), (to, to_offset), length).await?
        {
            return Ok(cloned);
        }
        let mut copied = 0;
        while copied < length {
            let step = (length - copied).min(COPY_STEP_BYTES) as usize;
            let data = self.read(from, from_offset + copied, step).await?;
            if data.is_empty() {
                break;
            }
            let written = self.write(to, to_offset + copied, &data, false).await?;
            copied += written as u64;
            if written < data.len() {
                break;
            }
        }
        Ok(copied)
    }

    /// The same without moving a byte, if the files can share them.
    async fn clone_range(
        &self,
        (from, from_offset): (HandleId, u64),
        (to, to_offset): (HandleId, u64),
        length: u64,
    ) -> Result<Option<u64>, FsError> {
        let Some((from, to)) = self.0.files.clonable(from, to) else { return Ok(None) };
        self.0.files.commit_inode(from).await?;
        let length = length.min(self.getattr(from).await?.size.saturating_sub(from_offset));
        if length < CLONE_BYTES_MIN {
            return Ok(None);
        }
        match self.0.namespace.clone_range(CloneRange { from, from_offset, to, to_offset, length }).await {
            Ok(attr) => {
                self.0.files.overlay(&attr);
                Ok(Some(length))
            }
            Err(error) if error.kind == ErrorKind::User => Ok(None),
            Err(error) => Err(error),
        }
    }
}
