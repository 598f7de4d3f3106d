//! Copies the bytes of an imported file into the cluster's store, on request or before a write.
//!
//! Invariants:
//! - The copy changes neither the content nor its version. Each of its commits names the version
//!   that was read, so it never hides a write of another client.
//! - It goes from the end to the start, so after an interruption the first page of the content map
//!   still shows that the file is imported.

use std::sync::atomic::Ordering;

use futures::stream::{self, StreamExt, TryStreamExt};
use pando_segments::{SegmentError, Writer};
use pando_types::command::{AttrChange, Commit, CommitContent, FileCommit, NewSegment};
use pando_types::{Errno, Extent, FsError, InodeId};

use super::MEMORY_WAIT_MAX;
use crate::file::Files;
use crate::file::metadata::OutgoingCommit;
use crate::file::open_file::OpenFile;
use crate::memory::budget::Purpose;
use crate::segments::claims::SegmentClaim;

/// The size of the new segments.
const PIECE_BYTES: u64 = 8 << 20;
/// Pieces in transfer at the same time. Together they take half of the smallest memory budget.
const PIECES_PARALLEL_MAX: usize = 4;
/// The limit of attempts while other clients change the file.
const ATTEMPTS_MAX: u32 = 16;

impl Files {
    /// Returns when the file does not depend on an original any more.
    pub(super) async fn copy_imported(&self, file: &OpenFile) -> Result<(), FsError> {
        if !file.is_imported.load(Ordering::Acquire) {
            return Ok(());
        }
        let _commit_lock = file.committing.lock().await;
        if !file.is_imported.load(Ordering::Acquire) {
            return Ok(());
        }
        let kept = file.query(|state| state.pending_cut()).unwrap_or(u64::MAX);
        if kept > 0 {
            let copied = Box::pin(self.copy_in(file.inode, kept)).await;
            file.with(|state| state.forget_content());
            if let Err(error) = copied {
                let file = self.metadata.path(file.inode);
                tracing::error!(file, %error, "an imported file cannot be copied, which a write needs");
                return Err(error);
            }
        }
        file.is_imported.store(false, Ordering::Release);
        Ok(())
    }

    /// Copies the foreign bytes below `end`. The file need not be open.
    pub(crate) async fn copy_in(&self, inode: InodeId, end: u64) -> Result<(), FsError> {
        for _ in 0..ATTEMPTS_MAX {
            match self.copy_version(inode, end).await {
                Err(error) if error.errno == Errno::EAGAIN => {}
                copied => return copied,
            }
        }
        Err(FsError::unavailable("other clients kept changing an imported file during its copy"))
    }

    /// Copies the foreign bytes of the current version. EAGAIN if the file changes meanwhile.
    async fn copy_version(&self, inode: InodeId, end: u64) -> Result<(), FsError> {
        let (version, extents) = self.foreign_extents(inode, end).await?;
        let pieces = stream::iter(extents.into_iter().rev().flat_map(pieces_from_the_end));
        let stored = pieces.map(|piece| self.store_piece(inode, piece)).buffered(PIECES_PARALLEL_MAX).boxed();
        stored.try_for_each(|extent| self.commit_piece(inode, version, extent)).await
    }

    /// The content version, and its foreign extents below `end`.
    async fn foreign_extents(&self, inode: InodeId, end: u64) -> Result<(u64, Vec<Extent>), FsError> {
        let (mut version, mut foreign, mut at) = (None, Vec::new(), 0);
        loop {
            let page = self.metadata.content(inode, at).await?;
            if *version.get_or_insert(page.attr.version) != page.attr.version {
                return Err(FsError::user(Errno::EAGAIN));
            }
            let extents = page.extents.iter().filter(|extent| extent.segment.is_foreign());
            foreign.extend(extents.filter_map(|extent| extent.clip(at, end)));
            match page.extents.last().filter(|last| page.more && last.end() < end) {
                Some(last) => at = last.end(),
                None => return Ok((page.attr.version, foreign)),
            }
        }
    }

    /// Stores the bytes of a foreign extent as a segment, and returns the extent that replaces it.
    async fn store_piece(&self, inode: InodeId, piece: Extent) -> Result<(Extent, SegmentClaim), FsError> {
        self.pay_read(inode, piece.segment, piece.length).await;
        if let Some(account) = self.account(inode).await {
            account.writes.pay(&*self.metadata, piece.length).await;
        }
        let memory = self.take_memory(Purpose::Buffer, piece.length, MEMORY_WAIT_MAX).await;
        let _memory = memory.map_err(|error| FsError::unavailable(error.to_string()))?;
        let range = piece.segment_offset..piece.segment_offset + piece.length;
        let bytes = match self.segments.read(piece.segment, range).await {
            // Another client has copied or overwritten the file.
            Err(SegmentError::Missing { .. }) => return Err(FsError::user(Errno::EAGAIN)),
            read => read?,
        };
        let mut writer = Writer::new();
        writer.push(inode, piece.offset, bytes);
        let segment = self.metadata.segment_id(inode).await?;
        let claim = self.segments.claims.claim(segment);
        self.segments.put(&claim, writer.finish().0).await?;
        Ok((Extent { segment, segment_offset: 0, ..piece }, claim))
    }

    /// The collector deletes the segment of a refused commit.
    async fn commit_piece(
        &self,
        inode: InodeId,
        version: u64,
        (extent, claim): (Extent, SegmentClaim),
    ) -> Result<(), FsError> {
        let file = FileCommit {
            inode,
            cut: None,
            punch: Vec::new(),
            content: CommitContent::Extents(vec![extent]),
            size: 0,
            change: AttrChange::default(),
            changed: None,
            base: Some(version),
            moved: true,
        };
        let segments = vec![NewSegment { id: extent.segment, length: extent.length }];
        let commit = Commit { files: vec![file], segments };
        let answer = self
            .metadata
            .commit(OutgoingCommit { commit, object: None, guards: Vec::new(), senders: Default::default() })
            .await?
            .pop();
        claim.confirm();
        answer.ok_or_else(|| FsError::bug("a commit has no answer"))?.map(drop).map_err(FsError::user)
    }
}

fn pieces_from_the_end(extent: Extent) -> impl Iterator<Item = Extent> {
    let start = move |piece| extent.offset + piece * PIECE_BYTES;
    (0..extent.length.div_ceil(PIECE_BYTES)).rev().filter_map(move |piece| extent.clip(start(piece), start(piece + 1)))
}
