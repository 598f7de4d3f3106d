//! What a front end needs for files that other clients have open too.
//!
//! Not here: write leases (`file/sharing.rs`), merging mapped pages (`file/mapped.rs`).

use std::sync::atomic::Ordering;

use bytes::Bytes;
use pando_metaclient::Moment;
use pando_types::{Attr, FileRange, FsError, InodeId};

use crate::client::Client;
use crate::file::handle::HandleId;
use crate::file::{Metadata, UnwantedPages};

#[doc(hidden)]
impl Client {
    /// Whether the cluster's feature level has write leases.
    pub fn has_write_leases(&self) -> bool {
        self.namespace.has_write_leases()
    }

    /// From here on a write to a shared or mapped file waits for its lease through any outage.
    pub fn wait_for_write_leases(&self) {
        self.shared.files.waits_for_leases.store(true, Ordering::Relaxed);
    }

    /// Whether an answer about a file may lack another client's changes, whatever leases there are.
    pub fn is_written_elsewhere(&self, inode: InodeId, since: Moment) -> bool {
        self.namespace.is_written_elsewhere(inode, since)
    }

    /// Has other clients commit what would change the size in an answer.
    pub(super) async fn exact(&self, attr: Attr, since: Moment) -> Result<Attr, FsError> {
        if !self.is_written_elsewhere(attr.inode, since) {
            return Ok(attr);
        }
        Box::pin(self.shared.files.exact_attr(&self.namespace, attr, since)).await
    }

    /// When the file was last brought up to date. A lease from before proves that it still is.
    pub fn refreshed(&self, handle: HandleId) -> Result<Moment, FsError> {
        Ok(self.shared.files.handle(handle)?.file.refreshed())
    }

    /// Records that a request after `since` has brought the file's attributes.
    pub fn note_refreshed(&self, handle: HandleId, since: Moment) -> Result<(), FsError> {
        self.shared.files.handle(handle).map(|handle| handle.file.note_refreshed(since))
    }

    /// Whether a lease on the file proves that a read of this range misses no write of another
    /// client. A lease on the file's directory proves that too.
    pub fn is_current(&self, handle: HandleId, range: FileRange) -> Result<bool, FsError> {
        let handle = self.shared.files.handle(handle)?;
        let file = &handle.file;
        let is_leased = || {
            let since = file.refreshed();
            self.meta().covers(file.inode, since) && !self.is_written_elsewhere(file.inode, since)
        };
        // The likely reason comes first.
        if handle.mode.write {
            return Ok(self.shared.files.has_alone(file, range) || is_leased());
        }
        Ok(is_leased() || self.shared.files.has_alone(file, range))
    }

    /// Makes the earlier writes of all other clients to a range visible to the handle's reads.
    pub async fn refresh_range(&self, handle: HandleId, range: FileRange) -> Result<(), FsError> {
        self.shared.files.refresh_range(handle, range).await
    }

    /// Like [`Client::handle_attr`], but waits for an own commit that hides a newer version.
    pub async fn newest_attr(&self, handle: HandleId) -> Result<Attr, FsError> {
        self.shared.files.newest_attr(handle).await
    }

    /// Like [`Client::read`], with all writes that other clients have made since the open.
    pub async fn read_fresh(&self, handle: HandleId, offset: u64, length: usize) -> Result<Bytes, FsError> {
        let range = FileRange::between(offset, offset.saturating_add(length as u64));
        if self.has_write_leases() && !self.is_current(handle, range)? {
            Box::pin(self.refresh_range(handle, range)).await?;
        }
        self.read(handle, offset, length).await
    }

    /// For a take-over: all pages in the kernel that a program can change.
    pub fn mapped_pages(&self) -> Vec<UnwantedPages> {
        self.shared.files.mapped_pages()
    }

    /// Whether this client has the file open for writing, and has met other writers.
    pub fn writes_beside_others(&self, inode: InodeId) -> bool {
        self.shared.files.writes_beside_others(inode)
    }

    pub fn can_write(&self, handle: HandleId) -> bool {
        self.shared.files.handle(handle).is_ok_and(|handle| handle.mode.write)
    }

    /// The part of [`Client::write`] that accepts the bytes. [`Client::order_append`] must follow.
    pub async fn write_unordered(
        &self,
        handle: HandleId,
        offset: u64,
        data: &[u8],
        kill_privileges: bool,
    ) -> Result<usize, FsError> {
        self.shared.files.write(handle, offset, data, kill_privileges, self.precondition()).await
    }

    /// Commits an append if other clients append too, so that their later ones come after it.
    pub async fn order_append(&self, handle: HandleId) {
        self.shared.files.order_append(handle).await;
    }

    /// Like [`Client::read`], for the kernel's page cache.
    pub async fn read_pages(&self, handle: HandleId, offset: u64, length: usize) -> Result<Bytes, FsError> {
        self.shared.files.read_pages(handle, offset, length).await
    }

    /// Records that the writes of a handle leave the pages from [`Client::read_pages`] as they are.
    pub fn note_direct_writer(&self, handle: HandleId) {
        self.shared.files.note_direct_writer(handle);
    }

    /// Writes the bytes that programs have changed in pages from [`Client::read_pages`].
    pub async fn write_pages(
        &self,
        handle: HandleId,
        offset: u64,
        pages: &[u8],
    ) -> Result<Option<UnwantedPages>, FsError> {
        self.shared.files.write_pages(handle, offset, pages, self.precondition()).await
    }

    /// The pages whose bases take too much memory. Ask after each read of pages and each write.
    pub fn evict_pages(&self) -> Vec<UnwantedPages> {
        self.shared.files.evict_pages()
    }

    /// The pages of a file that others change, if it has too many bases. Ask after reading pages.
    pub fn scattered_pages(&self, inode: InodeId) -> Option<UnwantedPages> {
        self.shared.files.scattered_pages(inode)
    }

    /// Whether the kernel may have pages of the file that a program can change.
    pub fn has_mapped_pages(&self, handle: HandleId) -> bool {
        self.shared.files.has_mapped_pages(handle)
    }

    /// Call it when `fsync` has left no page that lacks a change of another client.
    pub fn note_pages_synced(&self, handle: HandleId) {
        self.shared.files.note_pages_synced(handle);
    }

    /// Whether mapped pages lack a change of another client. The caller then drops them.
    pub fn take_unshown_change(&self, handle: HandleId) -> bool {
        self.shared.files.take_unshown_change(handle)
    }

    /// The last known path of an inode, which may lack its beginning. It is slow.
    pub fn last_known_path(&self, inode: InodeId) -> String {
        self.namespace.path(inode)
    }
}
