//! Runs work that may block, from inside a task.

use tokio::runtime::{Handle, RuntimeFlavor};

use crate::run_queue;

/// Runs blocking work without stalling other tasks. A single-threaded runtime runs it directly.
pub fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    run_queue::close();
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
