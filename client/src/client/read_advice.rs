//! What a front end with a kernel tells the client about its reads, and asks about them.

use super::Client;
use crate::file::handle::HandleId;

impl Client {
    /// Lets a handle with [`crate::OpenMode::direct`] read from the local cache and the cache
    /// group. Otherwise it reads the store.
    pub fn allow_cached_reads(&self, handle: HandleId) {
        self.shared.files.allow_cached_reads(handle);
    }
}
