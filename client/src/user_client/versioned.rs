//! Reads one version of a file.
//!
//! Invariant: the last bytes of a range are returned only if the file still has the version that
//! was opened, so that no reader takes a mixture for a whole.

use std::ops::Range;

use bytes::Bytes;
use pando_types::{Errno, FsError, InodeId};

use super::UserClient;
use crate::file::handle::{HandleId, OpenMode, OpenView};

/// The bytes that are read at once.
const READ_BYTES: u64 = 1 << 20;

/// An open file, which keeps its bytes when it loses its name.
pub struct VersionedFile {
    reader: UserClient,
    inode: InodeId,
    handle: HandleId,
    version: u64,
}

impl UserClient {
    /// Opens a file that the user may read. Its reads count for `directory`. ENOENT, ESTALE.
    pub async fn open(&self, inode: InodeId, directory: Option<InodeId>) -> Result<VersionedFile, FsError> {
        let mode = OpenMode { read: true, ..OpenMode::default() };
        let opened = Box::pin(self.client().open_view(inode, mode, OpenView::Committed)).await?;
        self.client().allow_session_for_reports();
        self.client().note_open(&opened, mode, directory);
        self.client().hold(inode, true);
        Ok(VersionedFile { reader: self.clone(), inode, handle: opened.handle, version: opened.attr.version })
    }
}

impl VersionedFile {
    pub fn version(&self) -> u64 {
        self.version
    }

    pub fn reader(&self) -> &UserClient {
        &self.reader
    }

    /// The first bytes of a range that is not empty. EAGAIN if the file has changed.
    pub async fn read(&self, range: Range<u64>) -> Result<Bytes, FsError> {
        let length = (range.end - range.start).min(READ_BYTES);
        let bytes = Box::pin(self.reader.client().read(self.handle, range.start, length as usize)).await?;
        if (bytes.len() as u64) < length {
            return Err(Errno::EAGAIN.into());
        }
        if range.start + length == range.end {
            self.check_unchanged().await?;
        }
        Ok(bytes)
    }

    /// EAGAIN if the file has changed since it was opened.
    pub async fn check_unchanged(&self) -> Result<(), FsError> {
        let version = self.reader.getattr(self.inode).await?.version;
        if version == self.version { Ok(()) } else { Err(Errno::EAGAIN.into()) }
    }
}

impl Drop for VersionedFile {
    fn drop(&mut self) {
        let reader = self.reader.clone();
        let VersionedFile { inode, handle, .. } = *self;
        self.reader.spawn(async move {
            reader.client().release(handle).await;
            reader.client().hold(inode, false);
        });
    }
}
