//! What a front end with a kernel tells the client about its reads, and asks about them.

use super::Client;
use crate::file::handle::HandleId;

impl Client {
    /// The size of the buffers while the host is not short of memory.
    pub fn buffer_bytes_max(&self) -> u64 {
        self.shared.files.buffer_bytes_max
    }

    /// Lets a handle with [`crate::OpenMode::direct`] read from the local cache and the cache
    /// group. Otherwise it reads the store.
    pub fn allow_cached_reads(&self, handle: HandleId) {
        self.shared.files.allow_cached_reads(handle);
    }

    /// Whether a read-ahead of the kernel would mostly be waste, because programs take small
    /// samples from a file that no cache can hold. The kernel should then read single pages.
    pub fn refuses_read_around(&self, handle: HandleId, offset: u64, length: usize) -> bool {
        self.shared.files.refuses_read_around(handle, offset..offset.saturating_add(length as u64))
    }
}
