//! Tells whether the store has the committed data of a file, or of the files in a directory, and
//! waits for the upload of a file that is about to replace another.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use pando_metaclient::Renamed;
use pando_types::command::{Rename, RenameMode};
use pando_types::limits::NAMES_PER_READ_MAX;
use pando_types::pando_attributes::UploadState;
use pando_types::request::{ReadDir, ReadNames};
use pando_types::{Errno, FileKind, FileName, FsError, InodeId, SegmentId};

use super::Client;
use crate::file::Metadata;
use crate::file::losses::lost_bytes;
use crate::file::unstored::{Unstored, UnstoredSessions};

/// A rename fails if the upload of its file from another machine stands still for this long.
const UPLOAD_STALL_MAX: Duration = Duration::from_secs(600);
/// The pause between two looks at an upload. It doubles up to the second value.
const LOOK_PAUSE_FIRST: Duration = Duration::from_millis(2);
const LOOK_PAUSE_MAX: Duration = Duration::from_millis(250);
/// The pauses after this many refusals add up to 75 s. A store on NFS can hide an upload from the
/// shard for a minute.
const REFUSALS_MAX: u32 = 300;
/// How often a waiting rename looks whether another client has changed one of its files.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

/// A file that is about to replace another, with its segments that may be staged.
struct Replacement {
    inode: InodeId,
    segments: BTreeSet<SegmentId>,
    sessions: UnstoredSessions,
    found: Instant,
}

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

    /// Renames. An old file is given up only when the store has the new one, because otherwise the
    /// loss of one machine would take both.
    pub(super) async fn rename_when_stored(&self, rename: &Rename) -> Result<Renamed, FsError> {
        let may_replace = rename.mode == RenameMode::Replace;
        // The shard checks only the data of other clients.
        if may_replace && self.staging_folder().is_some() {
            Box::pin(self.wait_until_stored(rename)).await?;
        }
        let mut refusals = 0;
        loop {
            match self.with_room(|| self.namespace.rename(rename.clone())).await {
                Err(error) if may_replace && error.errno == Errno::EBUSY => {
                    Box::pin(self.wait_after_refusal(rename, error, refusals)).await?;
                }
                renamed => return renamed,
            }
            refusals += 1;
        }
    }

    async fn wait_after_refusal(&self, rename: &Rename, refusal: FsError, earlier: u32) -> Result<(), FsError> {
        let source = self.namespace.lookup(rename.parent, &rename.name).await?;
        if source.kind != FileKind::File || earlier == REFUSALS_MAX || self.meta().is_given_up() {
            return Err(refusal);
        }
        if earlier > 0 {
            tokio::time::sleep(LOOK_PAUSE_MAX).await;
        }
        self.wait_until_stored(rename).await
    }

    /// `None` if the rename replaces no data, or its file has no uploads.
    async fn replacement(&self, rename: &Rename) -> Result<Option<Replacement>, FsError> {
        let old = match self.namespace.lookup(rename.new_parent, &rename.new_name).await {
            Err(error) if error.errno == Errno::ENOENT => return Ok(None),
            old => old?,
        };
        if old.kind != FileKind::File || old.size == 0 {
            return Ok(None);
        }
        let new = self.namespace.lookup(rename.parent, &rename.name).await?;
        if new.kind != FileKind::File || new.inode == old.inode {
            return Ok(None);
        }
        let page = self.namespace.content(new.inode, 0).await?;
        if page.extents.iter().all(|extent| extent.segment.is_logged()) && !page.more {
            return Ok(None);
        }
        let sessions = self.shared.files.unstored_sessions().await?;
        let segments = self.shared.files.segments_to_check(page, &sessions).await?;
        Ok(Some(Replacement { inode: new.inode, segments, sessions, found: Instant::now() }))
    }

    async fn wait_until_stored(&self, rename: &Rename) -> Result<(), FsError> {
        let mut pause = LOOK_PAUSE_FIRST;
        let mut last_state = None;
        let mut advanced = Instant::now();
        let mut replacement = self.replacement(rename).await?;
        while let Some(new) = &replacement {
            let state = self.shared.files.upload_state(new.segments.clone(), &new.sessions).await?;
            if last_state.replace(state) != Some(state) {
                advanced = Instant::now();
            }
            match state {
                UploadState::Stored => break,
                UploadState::Lost => return Err(lost_bytes()),
                UploadState::Awaited(_) if advanced.elapsed() > UPLOAD_STALL_MAX => {
                    let detail = "the machine that has staged this file does not upload it; the old file stays";
                    tracing::warn!(file = self.namespace.path(new.inode), "a rename fails because {detail}");
                    return Err(FsError::unavailable(detail));
                }
                _ if self.meta().is_given_up() => return Err(Errno::EINTR.into()),
                _ => tokio::time::sleep(pause).await,
            }
            pause = LOOK_PAUSE_MAX.min(2 * pause);
            if new.found.elapsed() > LOOKUP_INTERVAL {
                replacement = self.replacement(rename).await?;
            }
        }
        Ok(())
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
