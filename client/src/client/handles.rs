//! Calls on open files: open, read, write, sync and copy.
//!
//! Not here: names and attributes (`client.rs`), buffering and storing bytes (`file/`).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use pando_metaclient::snapshot_inodes::is_snapshot_inode;
use pando_types::command::CloneRange;
use pando_types::request::Content;
use pando_types::{Attr, Errno, ErrorKind, FsError, InodeId};

use crate::cache::local::LocalCopy;
use crate::client::Client;
use crate::file::Metadata;
use crate::file::handle::{HandleId, OpenMode, OpenView, Opened, SeekTo};

/// Bytes that one copy step moves.
const COPY_STEP_BYTES: u64 = 1 << 20;
/// The shortest range that is cloned. A clone costs a log entry, so copying less is faster.
const CLONE_BYTES_MIN: u64 = 1 << 20;
/// The pause between two attempts of a `close` that waits for its shard.
const FLUSH_PAUSE: Duration = Duration::from_millis(500);

impl Client {
    /// Opens a regular file. Reads see everything that was committed before the open.
    pub async fn open(&self, inode: InodeId, mode: OpenMode) -> Result<Opened, FsError> {
        let opened = self.open_unnoted(inode, mode).await?;
        self.note_open(&opened, mode, None);
        Ok(opened)
    }

    /// Like [`Self::open`], but `pando report cold` does not count it as a use of the file.
    #[doc(hidden)]
    pub async fn open_unnoted(&self, inode: InodeId, mode: OpenMode) -> Result<Opened, FsError> {
        self.open_view(inode, mode, OpenView::Current).await
    }

    pub(crate) async fn open_view(&self, inode: InodeId, mode: OpenMode, view: OpenView) -> Result<Opened, FsError> {
        self.check_no_panic()?;
        match is_snapshot_inode(inode) {
            true if mode.write => return Err(FsError::user(Errno::EROFS)),
            true => {}
            false => self.meta().join(inode).await?,
        }
        self.shared.files.open(&self.namespace, inode, mode, view, self.precondition()).await
    }

    /// The attributes of an open file as its reads see it. Asks no server.
    pub fn handle_attr(&self, handle: HandleId) -> Result<Attr, FsError> {
        self.shared.files.attr(handle)
    }

    /// Whether files that are read may have copies on a local disk.
    pub fn has_local_cache(&self) -> bool {
        self.shared.files.has_local_cache()
    }

    /// The folder of the local cache.
    pub fn local_cache_folder(&self) -> Option<&Path> {
        self.shared.files.local_cache_folder()
    }

    /// Whether this client has the file open.
    pub fn is_open(&self, inode: InodeId) -> bool {
        self.shared.files.has_handles(inode)
    }

    /// The bytes that this client has uploaded to the object store.
    pub fn stored_bytes(&self) -> u64 {
        self.shared.files.stored_bytes()
    }

    /// The complete local copy of an open file, if there is one and the file has no uncommitted
    /// changes.
    pub fn local_copy(&self, handle: HandleId) -> Option<Arc<LocalCopy>> {
        self.shared.files.local_copy(handle)
    }

    /// Reads up to `length` bytes from `offset`, at most 8 MiB. Returns fewer only at the end of
    /// the file.
    pub async fn read(&self, handle: HandleId, offset: u64, length: usize) -> Result<Bytes, FsError> {
        self.shared.files.read(handle, offset, length).await
    }

    /// Reads a file that was looked up, without opening it. `None` if that needs a handle.
    pub(crate) async fn read_unopened(
        &self,
        attr: &Attr,
        page: Option<&Content>,
        offset: u64,
        length: usize,
    ) -> Result<Option<Bytes>, FsError> {
        self.shared.files.read_unopened(attr, page, offset, length).await
    }

    /// Starts to fetch the ranges of small files that lie near each other in the store.
    pub(crate) fn prefetch_batch(&self, reads: &[(&Content, std::ops::Range<u64>)]) {
        self.shared.files.prefetch_batch(reads);
    }

    /// Writes all of `data`, at the end of the file if the handle appends. Does not wait while
    /// buffer memory is free. `kill_privileges` clears suid and sgid, as an unprivileged write
    /// does.
    pub async fn write(
        &self,
        handle: HandleId,
        offset: u64,
        data: &[u8],
        kill_privileges: bool,
    ) -> Result<usize, FsError> {
        let written = self.write_unordered(handle, offset, data, kill_privileges).await?;
        self.order_append(handle).await;
        Ok(written)
    }

    /// Like [`Client::write`], but writes nothing and returns `None` if it would have to wait.
    pub fn try_write(
        &self,
        handle: HandleId,
        offset: u64,
        data: &[u8],
        kill_privileges: bool,
    ) -> Option<Result<usize, FsError>> {
        if self.precondition().can_fail() && self.shared.locks.has_any_doubtful() {
            return None;
        }
        self.shared.files.try_write(handle, offset, data, kill_privileges)
    }

    /// Commits the written bytes, for `close`. Costs nothing for a file that is clean or only read.
    pub async fn flush(&self, handle: HandleId) -> Result<(), FsError> {
        let files = &self.shared.files;
        let flushed = files.flush(handle).await;
        if flushed.is_err()
            && let Ok(inode) = files.inode(handle)
        {
            Box::pin(files.report_before_error(inode, true)).await;
        }
        flushed.and_then(|()| self.refuse_unnamed(handle))
    }

    /// Fails for the writer of a file whose name another client has taken: no reader of that name
    /// gets its bytes.
    fn refuse_unnamed(&self, handle: HandleId) -> Result<(), FsError> {
        match self.shared.files.handle(handle) {
            Ok(handle) if handle.mode.write => self.namespace.refuse_missing(handle.file.inode),
            _ => Ok(()),
        }
    }

    /// Call it when a program has found an inode in a directory.
    pub(super) fn note_real_name(&self, parent: InodeId, inode: InodeId) {
        let lost = &self.namespace.delegations().lost;
        if lost.is_missing(inode) && !lost.is_missing(parent) {
            self.end_name_errors(inode);
        }
    }

    /// Ends the errors of an inode that has not got the name of its create, unless it is open.
    fn end_name_errors(&self, inode: InodeId) {
        let lost = &self.namespace.delegations().lost;
        if lost.is_missing(inode) && !self.is_open(inode) {
            lost.end_missing(inode);
        }
    }

    /// Like [`Client::flush`], for a program that may ignore the result of `close`. It fails only
    /// once the file's shard knows that data is missing, so it waits through an outage of that
    /// shard, or until `is_given_up` returns true.
    #[doc(hidden)]
    pub async fn flush_until_reported(
        &self,
        inode: InodeId,
        handle: HandleId,
        is_given_up: impl Fn() -> bool,
    ) -> Result<(), FsError> {
        let files = &self.shared.files;
        let mut failed_attempts = Some(self.meta().failed_attempts());
        let mut was_reported = false;
        loop {
            let Err(error) = files.flush(handle).await else { return self.refuse_unnamed(handle) };
            let is_reported = Box::pin(files.report_before_error(inode, true)).await;
            // An outage that has just ended may have caused the error, so it needs one more try.
            let is_lasting = was_reported || failed_attempts.take() == Some(self.meta().failed_attempts());
            if (is_reported && is_lasting) || !self.namespace.records_damage() {
                return Err(error);
            }
            if is_given_up() || self.meta().is_given_up() {
                return Err(error);
            }
            was_reported = is_reported;
            if !is_reported {
                let file = self.namespace.path(inode);
                tracing::warn!(file, "a close waits for the metadata servers, because this file has unsaved data");
                Box::pin(tokio::time::sleep(FLUSH_PAUSE)).await;
            }
        }
    }

    /// Commits the file, whichever handle wrote it, with its name and attributes.
    pub async fn fsync(&self, handle: HandleId) -> Result<(), FsError> {
        self.shared.files.fsync(handle).await?;
        self.namespace.sync(self.shared.files.inode(handle)?).await
    }

    /// Releases a handle and commits any remaining changes. Failures are only logged, because the
    /// program has already closed the file.
    pub async fn release(&self, handle: HandleId) {
        // The commit could wait forever for the task that has panicked.
        if self.check_no_panic().is_ok() {
            let inode = self.shared.files.inode(handle);
            self.shared.files.release(handle).await;
            inode.into_iter().for_each(|inode| self.end_name_errors(inode));
        }
    }

    /// Allocates, punches or zeroes a range. `mode` holds Linux's FALLOC_FL bits: none, KEEP_SIZE,
    /// PUNCH_HOLE with KEEP_SIZE, or ZERO_RANGE. EOPNOTSUPP for others.
    pub async fn fallocate(&self, handle: HandleId, mode: i32, offset: u64, length: u64) -> Result<(), FsError> {
        self.shared.files.fallocate(handle, mode, offset, length, self.precondition()).await
    }

    /// Copies the bytes that a file has in an imported object into the store. The file keeps its
    /// inode, version and times, and a change by another client is never overwritten.
    #[doc(hidden)]
    pub fn copy_in(&self, inode: InodeId) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(self.shared.files.copy_in(inode, u64::MAX))
    }

    /// The next data or hole at or after `offset`. ENXIO at or beyond the end.
    pub async fn seek(&self, handle: HandleId, offset: u64, to: SeekTo) -> Result<u64, FsError> {
        self.shared.files.seek(handle, offset, to).await
    }

    /// Copies up to `length` bytes between open files. Returns the number copied, which is smaller
    /// only at the end of the source or of a quota.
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
            self.shared.files.handle(to).inspect(|handle| handle.count_write()).ok();
            return Ok(cloned);
        }
        let mut copied = 0;
        while copied < length {
            let step = (length - copied).min(COPY_STEP_BYTES) as usize;
            let data = self.read(from, from_offset + copied, step).await?;
            if data.is_empty() {
                break;
            }
            let written = match self.write(to, to_offset + copied, &data, false).await {
                // The next call meets the full quota again.
                Err(error) if copied > 0 && error.errno == Errno::EDQUOT => break,
                written => written?,
            };
            copied += written as u64;
            if written < data.len() {
                break;
            }
        }
        Ok(copied)
    }

    /// Copies a range by sharing its segments. `None` if the two files cannot share them.
    async fn clone_range(
        &self,
        (from, from_offset): (HandleId, u64),
        (to, to_offset): (HandleId, u64),
        length: u64,
    ) -> Result<Option<u64>, FsError> {
        let Some((from, to)) = self.shared.files.clonable(from, to) else { return Ok(None) };
        self.shared.files.commit_inode(from).await?;
        self.shared.files.report_loss(from).await?;
        self.shared.files.report_loss(to).await?;
        let length = length.min(self.getattr(from).await?.size.saturating_sub(from_offset));
        if length < CLONE_BYTES_MIN {
            return Ok(None);
        }
        match self.namespace.clone_range(CloneRange { from, from_offset, to, to_offset, length }).await {
            Ok(attr) => {
                self.shared.files.overlay(&attr);
                Ok(Some(length))
            }
            Err(error) if error.kind == ErrorKind::User => Ok(None),
            Err(error) => Err(error),
        }
    }
}
