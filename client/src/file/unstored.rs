//! Finds out whether the committed data of files is stored, staged or lost.
//!
//! Invariant: a segment of a session with a staging record counts as stored only if the store
//! shows it.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::Path;

use futures::stream::{self, StreamExt, TryStreamExt};
use pando_types::pando_attributes::UploadState;
use pando_types::request::Content;
use pando_types::{Attr, FileKind, FsError, InodeId, SegmentId, SessionId};

use crate::file::Files;

/// The limit of concurrent checks whether the segments of a file are stored.
const CHECKS_PARALLEL_MAX: usize = 32;

/// Committed bytes that are not in the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Unstored {
    /// Bytes on the staging disk of the machine that wrote them.
    pub staged: u64,
    /// Bytes that are not on any known staging disk either.
    pub lost: u64,
}

enum StoredAt {
    Store,
    StagingDisk,
    Nowhere,
}

/// The sessions of which the store may lack segments. Without shard 0, that is any session.
pub(crate) struct UnstoredSessions(Option<HashSet<SessionId>>);

impl UnstoredSessions {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.as_ref().is_some_and(HashSet::is_empty)
    }
}

impl Files {
    /// See [`crate::Client::staging_folder`].
    pub(crate) fn staging_folder(&self) -> Option<&Path> {
        self.segments.staging.as_ref().map(|staging| staging.folder())
    }

    /// See [`crate::Client::unstored`].
    pub(crate) async fn unstored(&self, inode: InodeId) -> Result<Unstored, FsError> {
        let mut sum = Unstored::default();
        let mut at = 0;
        loop {
            let page = self.metadata.content(inode, at).await?;
            let mut segments = HashMap::<SegmentId, u64>::new();
            page.extents.iter().for_each(|extent| *segments.entry(extent.segment).or_default() += extent.length);
            let found = stream::iter(segments)
                .map(|(id, bytes)| async move { self.stored_at(id).await.map(|stored_at| (stored_at, bytes)) });
            let found: Vec<_> = found.buffer_unordered(CHECKS_PARALLEL_MAX).try_collect().await?;
            for (stored_at, bytes) in found {
                match stored_at {
                    StoredAt::Store => {}
                    StoredAt::StagingDisk => sum.staged += bytes,
                    StoredAt::Nowhere => sum.lost += bytes,
                }
            }
            match page.extents.last().filter(|_| page.more) {
                Some(last) => at = last.end(),
                None => return Ok(sum),
            }
        }
    }

    pub(crate) async fn unstored_sessions(&self) -> Result<UnstoredSessions, FsError> {
        tokio::select! {
            biased;
            unstored = self.metadata.unstored_sessions() => Ok(UnstoredSessions(Some(HashSet::from_iter(unstored?)))),
            () = self.metadata.staging_outage() => Ok(UnstoredSessions(None)),
        }
    }

    /// See [`crate::Client::awaits_upload`].
    pub(crate) async fn awaits_upload(&self, attr: &Attr) -> Result<bool, FsError> {
        let sessions = self.unstored_sessions().await?;
        if attr.kind != FileKind::File {
            return Ok(attr.kind == FileKind::Directory && !sessions.is_empty());
        }
        let segments = self.segments_to_check(self.metadata.content(attr.inode, 0).await?, &sessions).await?;
        let checks = stream::iter(segments).map(|id| self.segments.is_stored(id));
        Ok(!checks.buffer_unordered(CHECKS_PARALLEL_MAX).try_all(std::future::ready).await?)
    }

    /// The segments of these sessions in the file that has this first page.
    pub(crate) async fn segments_to_check(
        &self,
        mut page: Content,
        sessions: &UnstoredSessions,
    ) -> Result<BTreeSet<SegmentId>, FsError> {
        let mut segments = BTreeSet::new();
        loop {
            let all = page.extents.iter().map(|extent| extent.segment);
            segments.extend(all.filter(|id| sessions.0.as_ref().is_none_or(|listed| listed.contains(&id.session))));
            match page.extents.last() {
                Some(last) if page.more => page = self.metadata.content(page.attr.inode, last.end()).await?,
                _ => return Ok(segments),
            }
        }
    }

    /// Stops at the first segment that cannot be read now.
    pub(crate) async fn upload_state(
        &self,
        segments: BTreeSet<SegmentId>,
        sessions: &UnstoredSessions,
    ) -> Result<UploadState, FsError> {
        let checks =
            stream::iter(segments).map(|id| async move { Ok::<_, FsError>((id, self.readable_state(id).await?)) });
        let mut checks = checks.buffered(CHECKS_PARALLEL_MAX);
        let mut worst = UploadState::Stored;
        while let Some((id, state)) = checks.try_next().await? {
            let awaited = UploadState::Awaited(id.sequence ^ id.session.0.rotate_left(32));
            match state {
                Some(state) => worst = worst.max(state),
                None if sessions.0.is_none() => return Ok(awaited),
                None => match self.stored_at(id).await? {
                    StoredAt::Store => {}
                    StoredAt::StagingDisk => return Ok(awaited),
                    StoredAt::Nowhere => return Ok(UploadState::Lost),
                },
            }
        }
        Ok(worst)
    }

    async fn readable_state(&self, id: SegmentId) -> Result<Option<UploadState>, FsError> {
        if let Some(disk) = self.segments.disk(id)
            && disk.missing_directory().is_none()
            && disk.stored_length(id).await.is_ok()
        {
            return Ok(Some(UploadState::Reachable));
        }
        if self.segments.is_stored(id).await? {
            return Ok(Some(UploadState::Stored));
        }
        let Some(group) = self.segments.group() else { return Ok(None) };
        Ok(group.is_staged_elsewhere(id).await.then_some(UploadState::Reachable))
    }

    /// Where a committed segment is.
    async fn stored_at(&self, id: SegmentId) -> Result<StoredAt, FsError> {
        if self.segments.disk(id).is_some() {
            return Ok(StoredAt::StagingDisk);
        }
        if self.segments.is_stored(id).await? {
            return Ok(StoredAt::Store);
        }
        if self.metadata.staged().await?.iter().any(|(session, _)| *session == id.session) {
            return Ok(StoredAt::StagingDisk);
        }
        // The upload either finished between the two checks, or will never happen.
        let is_stored = self.segments.is_stored(id).await? || self.segments.appears(id).await?;
        Ok(if is_stored { StoredAt::Store } else { StoredAt::Nowhere })
    }
}
