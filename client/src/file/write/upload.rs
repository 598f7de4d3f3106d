//! Uploads sealed blocks in the background while the writer continues. If memory is short, a
//! waiting block is spilled to the staging disk.
//!
//! Not here: small files, which share segments (`commit/packer.rs`).
//!
//! Invariant: a block has at most one upload at a time.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use pando_segments::{SegmentError, Writer};
use pando_types::FsError;

use super::MEMORY_WAIT_MAX;
use crate::file::Files;
use crate::file::losses::lost_bytes;
use crate::file::open_file::OpenFile;
use crate::file::state::sealed::{BlockStatus, SealedBlock, SegmentLocation};
use crate::memory::budget::Purpose;
use crate::segments::transfers::TransferPermit;

/// How often a block that waits for its upload checks whether memory is short.
const SPILL_INTERVAL: Duration = Duration::from_millis(50);

/// What follows the failed upload of a block. The next commit tries again in both cases.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UploadFailure {
    /// The handles report the block's first failure.
    Reported,
    /// No program has asked for this upload.
    Unreported,
}

impl Files {
    /// Uploads each block as a segment of its own, in the background.
    pub(crate) fn store_blocks(self: &Arc<Self>, file: &Arc<OpenFile>, blocks: Vec<Arc<SealedBlock>>) {
        blocks.into_iter().for_each(|block| self.start_upload(file, block, UploadFailure::Reported));
    }

    pub(crate) fn start_upload(
        self: &Arc<Self>,
        file: &Arc<OpenFile>,
        block: Arc<SealedBlock>,
        failure: UploadFailure,
    ) {
        let is_reported = failure == UploadFailure::Reported && block.status() != BlockStatus::Failed;
        if !block.advance(&[BlockStatus::Idle, BlockStatus::Failed], BlockStatus::Storing) {
            return;
        }
        let files = self.clone();
        let file = file.clone();
        self.workers.supervisor().spawn("upload", async move {
            if let Err(error) = files.store_block(&file, &block).await {
                if is_reported {
                    files.failed(&file, &error);
                }
                block.advance(&[BlockStatus::Storing], BlockStatus::Failed);
            }
            file.with(|state| state.note_moved(&block));
        });
    }

    async fn store_block(&self, file: &OpenFile, block: &Arc<SealedBlock>) -> Result<(), FsError> {
        if let Some(used) = block.used_segment() {
            return Box::pin(self.copy_block(file, block, used)).await;
        }
        let Some(runs) = block.runs() else {
            // The block was spilled, and its last upload from the disk failed.
            return self.finish_spilled(block).await;
        };
        let is_staged = file.query(|state| state.may_stage);
        let mut permit = self.upload_permit(block.length, !is_staged).await;
        let id = self.metadata.segment_id(file.inode).await?;
        let mut claim = self.segments.claims.claim(id);
        let mut writer = Writer::new();
        for run in runs {
            writer.push_held(file.inode, run.offset, run.data);
        }
        let (object, length) = writer.finish();
        let location = SegmentLocation { segment: id, base: 0, length };
        if permit.is_none() {
            if self.segments.spill(id, &object).await {
                drop(object);
                block.swap_claim(Some(claim));
                block.spilled(location);
                file.with(|state| state.note_moved(block));
                return self.finish_spilled(block).await;
            }
            permit = self.upload_permit(length, false).await;
        }
        if is_staged {
            self.segments.stage(&mut claim, object, vec![file.inode]).await?;
        } else {
            self.segments.put(&claim, object).await?;
            permit.take().into_iter().for_each(TransferPermit::finish);
        }
        drop(permit);
        block.swap_claim(Some(claim));
        block.stored(location);
        Ok(())
    }

    /// Stores a block once more, because the session of its segment has ended.
    async fn copy_block(&self, file: &OpenFile, block: &SealedBlock, used: SegmentLocation) -> Result<(), FsError> {
        let _turn = self.copies.acquire().await;
        let id = self.metadata.segment_id(file.inode).await?;
        let mut claim = self.segments.claims.claim(id);
        let bytes = used.length.min(self.budget.limit_for(Purpose::Buffer));
        let memory = self.take_memory(Purpose::Buffer, bytes, MEMORY_WAIT_MAX).await;
        let _memory = memory.map_err(|timeout| FsError::unavailable(timeout.to_string()))?;
        let object = match self.segments.read_object(used.segment).await {
            Err(SegmentError::Missing { .. }) => {
                file.with(|state| state.mark_lost());
                self.failed(file, &lost_bytes());
                return Err(lost_bytes());
            }
            object => object?,
        };
        if file.query(|state| state.may_stage) {
            self.segments.stage(&mut claim, object, vec![file.inode]).await?;
        } else {
            self.segments.put(&claim, object).await?;
        }
        block.swap_claim(Some(claim));
        block.stored(SegmentLocation { segment: id, ..used });
        Ok(())
    }

    /// Waits for a permit to upload. Returns `None` if the block should be spilled instead, because
    /// memory is short.
    async fn upload_permit(&self, bytes: u64, may_spill: bool) -> Option<TransferPermit> {
        let mut acquire = pin!(self.uploads.acquire(bytes));
        loop {
            match tokio::time::timeout(SPILL_INTERVAL, acquire.as_mut()).await {
                Ok(permit) => return Some(permit),
                Err(_) if may_spill && self.budget.is_short() && self.segments.can_spill() => return None,
                Err(_) => {}
            }
        }
    }

    async fn finish_spilled(&self, block: &Arc<SealedBlock>) -> Result<(), FsError> {
        if let Some(location) = block.location() {
            self.segments.put_spilled(location.segment).await?;
            block.stored(location);
        }
        Ok(())
    }
}
