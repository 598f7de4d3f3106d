//! Background tasks: their lifetime, their pace, and blocking work.

use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// The longest pause between two batches of background work.
const BATCH_PAUSE_MAX: Duration = Duration::from_millis(200);

/// Background tasks that are cancelled when this value is dropped.
#[derive(Default)]
pub(crate) struct Tasks(Vec<AbortHandle>);

impl Tasks {
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.push(tokio::spawn(task).abort_handle());
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        self.0.iter().for_each(AbortHandle::abort);
    }
}

/// Runs blocking work without stalling other tasks. A single-threaded runtime runs it directly.
pub(crate) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// The speed of long work: with pauses in the background, without pauses on request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    Background,
    Now,
}

impl Pace {
    /// In the background, pauses for as long as the batch that started at `begun` took.
    pub async fn pause(self, begun: Instant) {
        if self == Pace::Background {
            tokio::time::sleep(begun.elapsed().min(BATCH_PAUSE_MAX)).await;
        }
    }
}
