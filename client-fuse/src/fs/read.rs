//! Read requests, and those among them that find a file shorter than the kernel believes.
//!
//! The kernel fills the rest of a short read's pages with zeros and lowers its size to match, but
//! keeps the size if anything else has touched the attributes meanwhile. Not here: files that grow
//! (`pages.rs`). Invariant: a truncation on this mount never makes a program's `read` fail.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use pando_client::HandleId;
use pando_types::{Errno, FsError, InodeId};

use super::Fs;
use super::pages::THREADS_TIME_MAX;
use crate::host::page_bytes;
use crate::running::POLL;
use crate::thread::Thread;
use crate::volume::Volume;

/// A truncation takes at most as long as the client retries a call.
const TRUNCATION_TIME_MAX: Duration = Duration::from_secs(30);

/// A read request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadFrom {
    pub(crate) inode: InodeId,
    pub(crate) handle: u64,
    pub(crate) offset: u64,
    pub(crate) length: u32,
    /// It fills the page cache, not a program's buffer.
    pub(crate) into_pages: bool,
}

impl<V: Volume> Fs<V> {
    pub(crate) async fn read(&self, from: ReadFrom) -> Result<Bytes, FsError> {
        let ReadFrom { inode, handle, offset, length, into_pages } = from;
        let length = length as usize;
        if !into_pages {
            return self.volume.read(HandleId(handle), offset, length).await;
        }
        // Repeats at most once or twice: a growth waits for the pages of this request.
        loop {
            let since = self.volume.moment();
            let growths = self.pages.with(inode, |file| file.begin_read(handle));
            let bytes = self.volume.read(HandleId(handle), offset, length).await?;
            if bytes.len() == length {
                return Ok(bytes);
            }
            // A read-ahead beyond the end. After an error the kernel asks for the page it needs.
            if length > page_bytes() && length - bytes.len() >= page_bytes() {
                return Err(Errno::ESTALE.into());
            }
            let end = offset + bytes.len() as u64;
            self.await_truncation(inode).await;
            let is_doubtful = self.pages.with(inode, |file| Some(file.growths) == growths && file.may_miss_end(end));
            if is_doubtful == Some(true) && can_retry().await {
                self.kept.drop_attributes(inode);
                return Err(Errno::EINTR.into());
            }
            let growths_now = self.pages.with(inode, |file| {
                if Some(file.growths) == growths {
                    file.is_padded = true;
                    file.ends_at(file.size.min(end), since);
                }
                file.growths
            });
            if growths_now == growths {
                return Ok(bytes);
            }
        }
    }

    /// Carries out `change`, which sets the file's size if one is given.
    pub(super) async fn truncating<T>(
        &self,
        inode: InodeId,
        size: Option<u64>,
        change: impl Future<Output = Result<T, FsError>>,
    ) -> Result<T, FsError> {
        // The kernel sends one truncation of a file at a time.
        if size.is_some() {
            self.pages.with(inode, |file| (file.is_truncating, file.truncator) = (true, Thread::asking()));
        }
        let result = change.await;
        if let Some(size) = size {
            self.pages.with(inode, |file| {
                file.is_truncating = false;
                if result.is_ok() {
                    file.truncated(size, self.volume.next_moment());
                }
            });
        }
        result
    }

    /// Returns when the kernel has the size that another thread has set on this mount.
    async fn await_truncation(&self, inode: InodeId) {
        let other = self.pages.with(inode, |file| file.truncator.filter(|by| Some(*by) != Thread::asking()));
        let Some(truncator) = other.flatten() else { return };
        let answered = async {
            while self.pages.with(inode, |file| file.is_truncating) == Some(true) {
                tokio::time::sleep(POLL).await;
            }
            // The reply is on its way.
            tokio::time::sleep(POLL).await;
        };
        let _ = tokio::time::timeout(TRUNCATION_TIME_MAX, answered).await;
        let resized = self.pages.with(inode, |file| file.resized);
        let _ = tokio::time::timeout(THREADS_TIME_MAX, truncator.moved_on()).await;
        self.pages.with(inode, |file| file.truncator.take_if(|_| !file.is_truncating && Some(file.resized) == resized));
    }
}

/// Whether the asking thread would get the new size by trying again. A page fault would end in
/// SIGBUS instead, and `splice` does not ask for the size.
async fn can_retry() -> bool {
    let Some(thread) = Thread::asking() else { return false };
    tokio::time::timeout(THREADS_TIME_MAX, thread.moved_on()).await.is_ok() && thread.is_in_read()
}
