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
use crate::file::metrics::count;
use crate::file::open_file::OpenFile;
use crate::file::state::ByteSource;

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
        let file = Arc::new(self.new_file(attr.clone(), false));
        if let Some(page) = page.filter(|page| page.attr.version == attr.version) {
            file.with(|state| state.insert_page(0, page));
        }
        let bytes = self.read_file(&file, None, offset, length.min(READ_BYTES_MAX)).await?;
        count(&self.segments.traffic.read, bytes.len());
        let has_local_copy = self.cache_key(&file).is_some() || self.is_cached_by_segment(attr.size);
        if offset == 0 && bytes.len() as u64 == attr.size && !has_local_copy {
            self.keep_whole_file(&file, &bytes);
        }
        Ok(Some(bytes))
    }

    /// Keeps a file in spare memory for the next epoch, because no page cache gets its bytes. No
    /// other task has `file`, so its content map is the one that `bytes` were read with.
    fn keep_whole_file(&self, file: &OpenFile, bytes: &[u8]) {
        let size = bytes.len() as u64;
        let mut at = 0;
        while at < size {
            let Ok((source, end)) = file.with(|state| state.source(at, size)) else { return };
            if let ByteSource::Stored(extent) = source {
                self.chunks.keep_spare(extent.segment, extent.segment_offset, &bytes[at as usize..end as usize]);
            }
            at = end;
        }
    }
}
