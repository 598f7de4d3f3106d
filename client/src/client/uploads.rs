//! Tells whether the store has the committed data of a file, or of the files in a directory.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use pando_types::limits::NAMES_PER_READ_MAX;
use pando_types::pando_attributes::UploadState;
use pando_types::request::{ReadDir, ReadNames};
use pando_types::{FileKind, FileName, FsError, InodeId};

use super::Client;
use crate::file::Metadata;
use crate::file::unstored::{Unstored, UnstoredSessions};

impl Client {
    /// Counts a file's committed bytes that are not in the store. Queries the store once per
    /// segment.
    pub async fn unstored(&self, inode: InodeId) -> Result<Unstored, FsError> {
        self.check_no_panic()?;
        self.shared.files.unstored(inode).await
    }

    /// Whether a file has bytes that a staging folder has yet to upload, or has lost. For a
    /// directory: whether any file may have. Asks the store only about segments of such folders.
    #[doc(hidden)]
    pub fn awaits_upload(&self, inode: InodeId) -> BoxFuture<'_, Result<bool, FsError>> {
        Box::pin(async move { self.shared.files.awaits_upload(&self.getattr(inode).await?).await })
    }

    /// The worst state of the files directly in a directory. It costs one request while nothing is
    /// staged anywhere.
    #[doc(hidden)]
    pub fn upload_state(&self, directory: InodeId) -> BoxFuture<'_, Result<UploadState, FsError>> {
        Box::pin(async move {
            self.check_no_panic()?;
            let sessions = self.shared.files.unstored_sessions().await?;
            let mut worst = UploadState::Stored;
            let mut after = None;
            while !sessions.is_empty() && worst <= UploadState::Reachable {
                let request = ReadDir { after, plus: false, limit: NAMES_PER_READ_MAX as u32 };
                let page = self.namespace.list(directory, request).await?;
                after = page.entries.last().map(|entry| entry.name.clone());
                let files = page.entries.into_iter().filter(|entry| entry.kind == FileKind::File);
                let names = files.map(|entry| entry.name).collect();
                worst = worst.max(self.upload_state_of_names(directory, names, &sessions).await?);
                if page.end || after.is_none() {
                    break;
                }
            }
            Ok(worst)
        })
    }

    async fn upload_state_of_names(
        &self,
        directory: InodeId,
        names: Vec<FileName>,
        sessions: &UnstoredSessions,
    ) -> Result<UploadState, FsError> {
        let mut segments = BTreeSet::new();
        let found = self.namespace.read_names(directory, ReadNames { names, content: true, xattr: None }).await?;
        for file in found.into_iter().flatten().filter(|found| found.attr.kind == FileKind::File) {
            let page = match file.content {
                Some(page) => page,
                None => self.namespace.content(file.attr.inode, 0).await?,
            };
            segments.extend(self.shared.files.segments_to_check(page, sessions).await?);
        }
        self.shared.files.upload_state(segments, sessions).await
    }
}
