//! Reads extents whose segments came through the log. The shard has their bytes until it has moved
//! them to the store.

use pando_types::request::LoggedBytes;
use pando_types::{Extent, FsError, InodeId};

use crate::file::Files;

impl Files {
    /// Asks the shard for the bytes of an extent, if it may have them.
    pub(super) async fn read_logged(&self, inode: InodeId, part: Extent) -> Result<LoggedBytes, FsError> {
        if !part.segment.is_logged() || self.segments.known_length(part.segment).is_some() {
            return Ok(LoggedBytes::Stored);
        }
        match self.metadata.logged_bytes(inode, part).await? {
            LoggedBytes::Found(bytes) if bytes.len() as u64 != part.length => {
                Err(FsError::bug("the metadata server answered with another range of the file"))
            }
            answer => Ok(answer),
        }
    }
}
