//! Reads, including those that find a file shorter than the kernel's cached size.
//!
//! After a short read the kernel pads the pages with zeros and lowers its size. But it keeps the
//! old size if another request has touched the attributes in the meantime.
//!
//! Not here: files that grow (`pages.rs`).
//! Invariant: a truncation on this mount never makes a program's `read` fail.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use pando_client::HandleId;
use pando_types::{Errno, FileRange, FsError, InodeId};

use super::pages::THREADS_TIME_MAX;
use super::{KernelRequest, Vfs};
use crate::limits::POLL_INTERVAL;

/// A truncation takes at most as long as the client retries a call.
const TRUNCATION_TIME_MAX: Duration = Duration::from_secs(30);

/// The arguments of a read.
#[derive(Debug, Clone, Copy)]
pub struct ReadArgs {
    pub inode: InodeId,
    pub handle: u64,
    pub offset: u64,
    pub length: u32,
    /// The read fills the page cache, not a program's buffer.
    pub into_pages: bool,
}

impl Vfs {
    /// Stored data never changes, so a direct read can use the caches. With `O_SYNC`, a program
    /// asks for the store itself. So does `pando checkpoint verify` of 0.3.0, with `O_NONBLOCK`.
    pub(super) fn choose_read_caches(&self, handle: HandleId, flags: i32) {
        let wants_store = flags & libc::O_SYNC == libc::O_SYNC || flags & libc::O_NONBLOCK != 0;
        if flags & libc::O_DIRECT != 0 && !wants_store {
            self.client.allow_cached_reads(handle);
        }
    }
}

impl KernelRequest {
    pub async fn read(&self, from: ReadArgs) -> Result<Bytes, FsError> {
        let ReadArgs { inode, handle, offset, length, into_pages } = from;
        let (length, page_bytes) = (length as usize, self.fs.config.page_bytes);
        if !into_pages || self.client.can_write(HandleId(handle)) {
            self.refresh(inode, handle, FileRange { offset, length: length as u64 }).await?;
        }
        if !into_pages {
            return self.client.read(HandleId(handle), offset, length).await;
        }
        // After an error in a read-ahead, the kernel asks in the foreground for the page it needs.
        if length > page_bytes && self.client.refuses_read_around(HandleId(handle), offset, length) {
            return Err(Errno::ESTALE.into());
        }
        let is_limited = length > page_bytes && self.client.has_read_limit(inode, length).await;
        let _permit =
            is_limited.then(|| self.fs.limited_read_aheads.try_acquire()).transpose().map_err(|_| Errno::ESTALE)?;
        self.fs.openers.note_page_fault(handle, self.thread, &self.fs.threads);
        // The loop repeats at most twice, because raising the file's size waits for the pages of
        // this request.
        loop {
            let since = self.client.moment();
            let growths = self.fs.pages.with(inode, |file| file.begin_read(handle, self.thread));
            let bytes = self.client.read_pages(HandleId(handle), offset, length).await?;
            self.drop_unwanted(self.client.evict_pages());
            self.drop_unwanted(Vec::from_iter(self.client.scattered_pages(inode)));
            self.check_unchanged_database(inode, HandleId(handle)).await?;
            if bytes.len() == length {
                return Ok(bytes);
            }
            // A read-ahead beyond the end. After an error the kernel asks for the page it needs.
            if length > page_bytes && length - bytes.len() >= page_bytes {
                return Err(Errno::ESTALE.into());
            }
            let end = offset + bytes.len() as u64;
            self.await_truncation(inode).await;
            let may_miss_end =
                self.fs.pages.with(inode, |file| Some(file.growths) == growths && file.may_miss_end(end, self.thread));
            if may_miss_end == Some(true) && self.can_retry().await {
                self.fs.kernel_cache.drop_attributes(inode);
                return Err(Errno::EINTR.into());
            }
            let growths_now = self.fs.pages.with(inode, |file| {
                if Some(file.growths) == growths {
                    file.is_padded = true;
                    file.note_size(file.size.min(end), since);
                }
                file.growths
            });
            if growths_now == growths {
                return Ok(bytes);
            }
        }
    }

    /// Whether the calling thread would get the new size by trying again. A page fault would end
    /// in SIGBUS instead, and `splice` does not ask for the size.
    async fn can_retry(&self) -> bool {
        let Some(thread) = self.thread else { return false };
        tokio::time::timeout(THREADS_TIME_MAX, self.fs.threads.wait_for_progress(thread)).await.is_ok()
            && self.fs.threads.is_in_read(thread)
    }

    /// Runs `change`. If `size` is given, the change is recorded as a truncation to that size.
    pub(super) async fn with_truncation<T>(
        &self,
        inode: InodeId,
        size: Option<u64>,
        change: impl Future<Output = Result<T, FsError>>,
    ) -> Result<T, FsError> {
        // The kernel sends one truncation of a file at a time.
        if size.is_some() {
            self.fs.pages.with(inode, |file| (file.is_truncating, file.truncator) = (true, self.thread));
        }
        let result = change.await;
        if let Some(size) = size {
            if result.is_ok() {
                self.fs.inodes.note_truncated(inode, size);
            }
            self.fs.pages.with(inode, |file| {
                file.is_truncating = false;
                if result.is_ok() {
                    file.truncated(size, self.client.next_moment());
                }
            });
        }
        result
    }

    /// Returns when the kernel has the size that another thread has set on this mount.
    async fn await_truncation(&self, inode: InodeId) {
        let other = self.fs.pages.with(inode, |file| file.truncator.filter(|by| Some(*by) != self.thread));
        let Some(truncator) = other.flatten() else { return };
        let answered = async {
            while self.fs.pages.with(inode, |file| file.is_truncating) == Some(true) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            // Give the reply time to reach the kernel.
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let _ = tokio::time::timeout(TRUNCATION_TIME_MAX, answered).await;
        let resized = self.fs.pages.with(inode, |file| file.resized);
        let _ = tokio::time::timeout(THREADS_TIME_MAX, self.fs.threads.wait_for_progress(truncator)).await;
        self.fs
            .pages
            .with(inode, |file| file.truncator.take_if(|_| !file.is_truncating && Some(file.resized) == resized));
    }
}
