//! Makes every read see the earlier writes of all other mounts.
//!
//! The kernel asks for attributes before a cached read, but sends a direct read and the page faults
//! of a writable file at once. Not here: write leases (the client).
//! Invariant: a read asks no server while a lease proves that nobody else has changed its bytes.

use std::time::Duration;

use pando_client::HandleId;
use pando_types::{Attr, FileRange, FsError, InodeId};

use super::KernelRequest;

impl KernelRequest {
    fn is_fresh(&self, inode: InodeId, handle: u64, range: FileRange) -> Result<bool, FsError> {
        let handle = HandleId(handle);
        Ok(self.client.is_current(handle, range)? || self.attr_lease(inode, self.client.refreshed(handle)?).is_some())
    }

    /// Has other mounts commit their writes to a range, unless a lease proves that there are none.
    pub(super) async fn refresh(&self, inode: InodeId, handle: u64, range: FileRange) -> Result<(), FsError> {
        if self.client.has_write_leases() && !self.is_fresh(inode, handle, range)? {
            Box::pin(self.client.refresh_range(HandleId(handle), range)).await?;
        }
        Ok(())
    }

    /// The attributes before a cached read, or before an `lseek` to the end.
    pub(super) async fn attr_before_read(&self, inode: InodeId, handle: u64) -> Result<(Attr, Duration), FsError> {
        let since = self.client.moment();
        if !self.client.has_write_leases() || self.client.is_frozen(inode) {
            return self.fetch_attr(inode).await;
        }
        let has_pages = self.fs.pages.with(inode, |file| file.cached_writers.contains(&handle));
        let needs_size_only = has_pages.is_none_or(|has_pages| !has_pages && self.client.can_write(HandleId(handle)));
        // The kernel may keep an answer under the directory's lease, but not one under the file's.
        if self.attr_lease(inode, since).is_some()
            || needs_size_only && !self.is_fresh(inode, handle, FileRange::ALL)?
        {
            let answer = self.fetch_attr(inode).await?;
            if needs_size_only || !self.client.is_written_elsewhere(inode, since) {
                self.client.note_refreshed(HandleId(handle), since)?;
                return Ok(answer);
            }
        }
        let ttl = self.fs.fixed_ttl.get().map_or(Duration::ZERO, |_| self.attr_ttl(inode, since));
        self.refresh(inode, handle, FileRange::ALL).await?;
        let attr = self.client.newest_attr(HandleId(handle)).await?;
        self.prepare_size(&attr, since).await;
        self.fs.inodes.note_attr(&attr);
        Ok((attr, ttl))
    }

    /// After `fsync` or `msync`, the mappings of a file show what other mounts have committed.
    pub(super) async fn refresh_mappings(&self, handle: u64) -> Result<(), FsError> {
        if self.client.has_mapped_pages(HandleId(handle)) {
            let inode = self.client.handle_attr(HandleId(handle))?.inode;
            if self.client.has_write_leases() && !self.is_fresh(inode, handle, FileRange::ALL)? {
                self.client.refresh_range(HandleId(handle), FileRange::EMPTY).await?;
            }
            self.client.newest_attr(HandleId(handle)).await?;
            if self.client.take_unshown_change(HandleId(handle)) {
                self.fs.kernel_cache.drop_pages(inode, 0).await;
            }
            self.client.note_pages_synced(HandleId(handle));
        }
        Ok(())
    }
}
