//! Ends a file's commit that got no answer, by asking its shard.
//!
//! Invariants: the file commits nothing else until then. An outcome that the shard no longer knows
//! is reported as a loss.

use std::sync::Arc;
use std::time::Duration;

use pando_types::{ErrorKind, FsError, InodeId};

use crate::file::Files;
use crate::file::losses::lost_bytes;
use crate::file::open_file::OpenFile;
use crate::file::receipt::{CommitReceipt, FileFate};
use crate::file::state::FileState;

/// The pause before each question in the background.
const QUESTION_PAUSE: Duration = Duration::from_secs(1);
const UNKNOWN: &str = "the servers no longer know whether the last writes arrived; write the file again";

impl Files {
    /// Ends the file's unanswered commit, if it has one. The caller holds the commit lock.
    pub(crate) async fn settle_commit(&self, file: &OpenFile) -> Result<(), FsError> {
        if let Some(receipt) = file.query(|state| state.unanswered().cloned()) {
            Box::pin(self.ask_and_apply(file, receipt)).await.inspect_err(|error| self.server_failed(file, error))?;
        }
        if file.query(FileState::is_abandoned) {
            file.with(FileState::drop_abandoned);
        }
        Ok(())
    }

    async fn ask_and_apply(&self, file: &OpenFile, receipt: CommitReceipt) -> Result<(), FsError> {
        let fate = self.metadata.commit_fate(file.inode, receipt).await?;
        let error = if fate == FileFate::Unknown { FsError::unavailable(UNKNOWN) } else { lost_bytes() };
        // The attributes in a stored reply are as old as the outage.
        let page = match self.metadata.content(file.inode, 0).await {
            Err(error) if error.kind == ErrorKind::User => None,
            page => Some(page?),
        };
        let is_lost = file.with(|state| {
            state.end_commit(fate, self.metadata.session());
            page.iter().for_each(|page| state.insert_page(0, page));
            state.is_lost()
        });
        if is_lost {
            self.failed(file, &error);
        }
        Ok(())
    }

    /// Goes on with an unanswered commit after its caller has stopped waiting.
    pub(super) fn settle_in_background(self: &Arc<Self>, inode: InodeId, receipt: CommitReceipt) {
        let files = Arc::downgrade(self);
        let metadata = self.metadata.clone();
        self.workers.spawn("unanswered-commit", async move {
            // Without the commit lock, which would double the wait of the program's next call.
            loop {
                tokio::time::sleep(QUESTION_PAUSE).await;
                if metadata.commit_fate(inode, receipt.clone()).await.is_ok() {
                    break;
                }
            }
            drop(receipt);
            if let Some(files) = files.upgrade() {
                // A failure is logged, and the handles report it.
                files.resume_commit(inode).await.ok();
            }
        });
    }

    async fn resume_commit(self: &Arc<Self>, inode: InodeId) -> Result<(), FsError> {
        let Some(file) = self.table.find(inode) else { return Ok(()) };
        let commit_lock = file.committing.lock().await;
        // Others must not see a replacement that has begun since.
        let is_due = file.query(|state| state.unanswered().is_some() && state.pending_cut() != Some(0));
        self.settle_commit(&file).await?;
        drop(commit_lock);
        if is_due && self.table.is_open(inode) { self.commit(&file).await } else { Ok(()) }
    }
}
