//! Background tasks: their lifetime, their pace, and blocking work.

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::AbortHandle;

/// Background tasks; they end when this is dropped.
pub(crate) struct Tasks(pub Vec<AbortHandle>);

impl Drop for Tasks {
    fn drop(&mut self) {
        self.0.iter().for_each(AbortHandle::abort);
    }
}

/// Runs blocking work without stalling other tasks. A single-threaded runtime runs it directly.
pub(crate) fn off_workers<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
