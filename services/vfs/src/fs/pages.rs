//! Prevents outdated pages, and the zeros that pad a file's last one, from being read as content.
//!
//! When a reply has a larger size, Linux first sets the size and then drops the pages, and other
//! threads can read in between. So the mount drops the pages first. That notification makes the
//! kernel ignore the reply, so the mount also raises the size with another one. See
//! docs/internals/page-cache.md.
//!
//! Not here: the records (`page_cache.rs`), files that shrink (`read.rs`).
//! Invariant: reads, page writes and truncations never wait for pages to be dropped, because
//! dropping may wait for them.

use std::time::Duration;

use pando_client::Moment;
use pando_types::{Attr, InodeId};

use super::{KernelRequest, WriteArgs};
use crate::kernel_cache::ShrunkFile;
use crate::page_cache::CachedFile;

/// The longest time that a request waits for preempted threads to run.
pub(super) const THREADS_TIME_MAX: Duration = Duration::from_millis(250);

impl KernelRequest {
    /// Must complete before a reply gives the kernel these attributes.
    pub(super) async fn prepare_size(&self, attr: &Attr, since: Moment) {
        if !self.accept_size(attr, since) {
            Box::pin(self.update_pages(attr, since)).await;
        }
    }

    /// Records the attributes in a reply. Returns false if the kernel must not use them yet.
    pub(super) fn accept_size(&self, attr: &Attr, since: Moment) -> bool {
        let accepted = self.fs.pages.with(attr.inode, |file| {
            file.note_reader(self.thread, Some(attr.size));
            let is_safe = !file.exposes_padding(attr.size) && !file.is_overwritten(attr);
            if is_safe {
                file.note_size(attr.size, since);
                file.note_version(attr.version);
            }
            is_safe
        });
        accepted.unwrap_or(true)
    }

    async fn update_pages(&self, attr: &Attr, since: Moment) {
        if self.fs.pages.with(attr.inode, |file| file.is_overwritten(attr)) == Some(true) {
            self.fs.kernel_cache.drop_pages(attr.inode, 0).await;
        }
        self.grow(attr, since).await;
        self.fs.pages.with(attr.inode, |file| file.note_version(attr.version));
    }

    async fn grow(&self, attr: &Attr, since: Moment) {
        let (inode, size) = (attr.inode, attr.size);
        let Some(growing) = self.fs.pages.with(inode, |file| file.growing.clone()) else { return };
        let growing = growing.lock().await;
        if self.fs.pages.with(inode, |file| file.begin_growth(size, since)) == Some(true) {
            self.drop_padding(inode, 0).await;
            self.raise_size(inode, size, since).await;
            drop(growing);
            self.fs.pages.save(inode);
        }
    }

    /// Drops the pages from `offset` on. A `read` takes its pages first and the size second, so
    /// this also waits for threads that were preempted between the two.
    async fn drop_padding(&self, inode: InodeId, offset: u64) {
        let was_padded = self.fs.pages.with(inode, |file| std::mem::take(&mut file.is_padded));
        self.fs.kernel_cache.drop_pages(inode, offset).await;
        if was_padded == Some(true) {
            self.await_readers(inode).await;
        }
    }

    pub(super) async fn await_readers(&self, inode: InodeId) {
        let readers = self.fs.pages.with(inode, |file| file.readers.clone()).unwrap_or_default();
        let progressed = async {
            for reader in readers.into_iter().map(|(thread, _)| thread).filter(|reader| Some(*reader) != self.thread) {
                self.fs.threads.wait_for_progress(reader).await;
            }
        };
        let _ = tokio::time::timeout(THREADS_TIME_MAX, progressed).await;
    }

    /// Whether the reply to a write makes the kernel raise its size over a padded page.
    pub(super) fn write_exposes_padding(&self, args: WriteArgs, length: usize) -> bool {
        let end = args.offset + length as u64;
        !args.from_page
            && self
                .fs
                .pages
                .with(args.inode, |file| end > file.size && (file.is_padded || file.growing.try_lock().is_err()))
                == Some(true)
    }

    /// Must run after this mount has written up to `end`, and before the reply.
    pub(super) async fn prepare_extension(&self, inode: InodeId, end: u64) {
        let growing = self.fs.pages.with(inode, |file| (end > file.size).then(|| file.growing.clone()));
        let Some(growing) = growing.flatten() else { return };
        self.note_extended(inode, end);
        let growing = growing.lock().await;
        if let Some(offset) = self.fs.pages.with(inode, CachedFile::take_padding).flatten() {
            self.drop_padding(inode, offset).await;
            drop(growing);
            self.fs.pages.save(inode);
        }
    }

    /// Updates the kernel's size after a file lock has come from another mount. `lseek` must then
    /// find the true end, but the kernel ignores any reply that races with a notification.
    pub(super) async fn refresh_size(&self, attr: &Attr, since: Moment) {
        // A needless drop would let another thread's `read` use its old pages.
        if self.fs.inodes.may_be_cached(attr.inode) {
            self.fs.kernel_cache.drop_attributes(attr.inode);
        }
        if self.fs.pages.with(attr.inode, |file| !file.cached_writers.is_empty()) == Some(true) {
            // A writer must not modify pages that were read before the lock.
            self.fs.kernel_cache.drop_pages(attr.inode, 0).await;
        }
        self.prepare_size(attr, since).await;
        if self.fs.inodes.has_grown(attr) {
            self.raise_size(attr.inode, attr.size, since).await;
        }
    }

    /// A take-over or a notification can make the kernel ignore the reply before an `lseek` or a
    /// cached `read`. A file that may have pages gets a larger size from [`Self::prepare_size`].
    pub(super) async fn prepare_seek(&self, attr: &Attr, handle: u64, since: Moment) {
        if let Some(shrink) = self.fs.inodes.unconfirmed_shrink(attr.inode) {
            Box::pin(self.lower_size(attr.inode, shrink.size)).await;
            self.fs.inodes.confirm_shrink(attr.inode, shrink);
        }
        let is_inherited = handle < self.client.mount_state().first_number();
        let may_be_ignored = is_inherited || self.client.is_written_elsewhere(attr.inode, since);
        let has_pages = || self.fs.pages.with(attr.inode, |file| file.has_pages) == Some(true);
        // `prepare_size` counts on an own write, whose reply may not have reached the kernel yet.
        if may_be_ignored && !has_pages() || self.client.writes_beside_others(attr.inode) {
            Box::pin(self.raise_size(attr.inode, attr.size, since)).await;
        }
    }

    async fn lower_size(&self, inode: InodeId, size: u64) {
        let alias = self.fs.aliases.add(inode);
        let fuse_generation = self.fs.fuse_generation(inode);
        let shrunk = ShrunkFile { inode, fuse_generation, size, caller: self.thread, alias: alias.name.clone() };
        self.fs.kernel_cache.lower_size(shrunk).await;
    }

    /// Makes the kernel's size at least `size`.
    async fn raise_size(&self, inode: InodeId, size: u64, since: Moment) {
        if size > 0 && self.fs.pages.with(inode, |file| file.is_truncated_since(since)) != Some(true) {
            self.fs.kernel_cache.raise_size(inode, size).await;
            self.note_extended(inode, size);
        }
    }

    /// Records that the kernel raises its size to `end` itself, as it does after a write.
    pub(super) fn note_extended(&self, inode: InodeId, end: u64) {
        self.fs.inodes.note_extended(inode, end);
        self.fs.pages.with(inode, |file| {
            if end > file.size {
                (file.size, file.resized) = (end, self.client.next_moment());
                file.growths += 1;
                if !file.is_padded && file.cached_writers.is_empty() {
                    file.padded_from = end;
                }
            }
        });
    }
}
