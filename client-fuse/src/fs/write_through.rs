//! Keeps writes and cached pages consistent on kernels without `FUSE_DIRECT_IO_ALLOW_MMAP`.
//!
//! There, files opened `O_RDWR` are written through the page cache so that they can be mapped, and
//! a direct write leaves cached pages as they are. See docs/internals/page-cache.md.
//! Invariant: a write through the cache never waits for a page, since it may hold that page's lock.

use super::{Fs, WriteTo};
use crate::volume::Volume;

impl<V: Volume> Fs<V> {
    pub(super) fn writes_through_pages(&self, to: WriteTo) -> bool {
        self.pages.with(to.inode, |file| file.cached_writers.contains(&to.handle)) == Some(true)
    }

    /// Linux 5.10 marks only direct writes as those of a caller without privileges.
    pub(super) fn may_clear_setgid(&self, to: WriteTo) -> bool {
        to.kills_privileges() || !self.features().direct_io_mmap && !to.from_page && self.writes_through_pages(to)
    }

    /// Whether a direct write changes bytes that the kernel may have cached and will not drop.
    pub(super) fn write_bypasses_pages(&self, to: WriteTo) -> bool {
        !self.features().direct_io_mmap
            && !to.from_page
            && self.pages.with(to.inode, |file| file.has_pages && to.offset < file.size) == Some(true)
            && !self.writes_through_pages(to)
    }

    /// Needed before a write, so that no dirty page overwrites it later, and after it for readers.
    pub(super) async fn drop_bypassed_pages(&self, to: WriteTo, length: usize) {
        if self.write_bypasses_pages(to) {
            self.kept.drop_range(to.inode, to.offset, length as u64).await;
        }
    }

    /// To be awaited between a write through the cache that ends at `end` and its reply. The page
    /// that the kernel wrote into may have been dropped and read again, with padding, meanwhile.
    pub(super) async fn prepare_cached_extension(&self, to: WriteTo, end: u64) {
        let old_size = self.pages.with(to.inode, |file| file.size).filter(|size| *size < end);
        let Some(old_size) = old_size else { return };
        self.extended(to.inode, end);
        let is_padded =
            self.pages.with(to.inode, |file| std::mem::take(&mut file.is_padded) || file.growing.try_lock().is_err());
        if is_padded == Some(true) {
            self.kept.drop_unlocked_pages(to.inode, old_size).await;
            self.await_readers(to.inode).await;
        }
    }
}
