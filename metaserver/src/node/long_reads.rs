//! Lets polls, Raft and short requests overtake the reads of many records.
//!
//! The runtime runs its tasks in order. Behind thousands of listings a poll would be late, its
//! client would lose its leases, and would then list everything again.
//!
//! Invariant: at most [`READY_MAX`] long reads are in the runtime's queue.

use std::time::Duration;

use pando_types::FsError;
use pando_types::request::Query;
use tokio::sync::Semaphore;

/// Enough to keep the cores of a node busy. They delay a poll by a few milliseconds.
const READY_MAX: usize = 16;
/// A read is held back before its client gives the attempt up, so that no work is done twice.
const WAIT_MAX: Duration = Duration::from_secs(1);
const RETRY_AFTER_MS: u64 = 500;
/// A lookup of so many names is short.
const SHORT_NAMES_MAX: usize = 8;

/// The queue of one node.
pub(crate) struct LongReads(Semaphore);

impl Default for LongReads {
    fn default() -> LongReads {
        LongReads(Semaphore::new(READY_MAX))
    }
}

impl LongReads {
    /// Returns when the query may run. The caller runs it without a further wait.
    pub async fn wait(&self, query: &Query) -> Result<(), FsError> {
        match query {
            Query::ReadDir(_) | Query::ReadCopies(_) | Query::ReadUses(_) | Query::ReadSharedBytes(_) => {
                Box::pin(self.wait_in_queue()).await
            }
            Query::ReadNames(read) if read.names.len() > SHORT_NAMES_MAX => Box::pin(self.wait_in_queue()).await,
            _ => Ok(()),
        }
    }

    async fn wait_in_queue(&self) -> Result<(), FsError> {
        let Ok(_place) = tokio::time::timeout(WAIT_MAX, self.0.acquire()).await else {
            return Err(FsError::held_back(RETRY_AFTER_MS, "the metadata server has more listings than it can answer"));
        };
        tokio::task::yield_now().await;
        Ok(())
    }
}
