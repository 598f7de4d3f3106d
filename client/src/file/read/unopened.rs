//! Reads a file without a handle, from the content map that came with its lookup.
//!
//! Invariant: the table of open files and the record of the kernel's cached versions stay as they
//! are. An open would make a mount believe that its kernel has seen the current content.

use std::sync::Arc;

use bytes::Bytes;
use pando_types::request::Content;
use pando_types::{Attr, FsError};

use super::READ_BYTES_MAX;
use crate::file::Files;
use crate::file::handle::ReadCaches;
use crate::segments::traffic::count;

impl Files {
    /// Returns `None` if this client has changes of the file that only a handle can see.
    pub(crate) async fn read_unopened(
        self: &Arc<Self>,
        attr: &Attr,
        page: Option<&Content>,
        offset: u64,
        length: usize,
    ) -> Result<Option<Bytes>, FsError> {
        if self.is_ahead(attr.inode) {
            return Ok(None);
        }
        let mut file = self.new_file(attr.clone(), false);
        if let Some(page) = page.filter(|page| page.attr.version == attr.version) {
            file.with(|state| state.insert_page(0, page));
        }
        let length = length.min(READ_BYTES_MAX);
        let is_whole = offset == 0 && length as u64 >= attr.size;
        let has_local_copy = self.cache_key(&file).is_some() || self.is_cached_by_segment(attr.size);
        // No page cache gets these bytes, and the next epoch will want them again.
        file.keeps_blocks = is_whole && !has_local_copy;
        let bytes = self.read_file(&Arc::new(file), ReadCaches::All, offset, length).await?;
        count(&self.segments.traffic.read, bytes.len());
        Ok(Some(bytes))
    }
}
