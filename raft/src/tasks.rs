//! Support for the tasks of a group: waiting for their end, and blocking work.

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::mpsc;

/// A token that every task of a group holds. The group's shutdown waits until all are dropped.
#[derive(Clone)]
pub(crate) struct Alive(#[allow(dead_code)] mpsc::Sender<()>);

impl Alive {
    pub fn new() -> (Alive, mpsc::Receiver<()>) {
        let (tx, rx) = mpsc::channel(1);
        (Alive(tx), rx)
    }
}

/// Runs work that may block for a while without holding up the runtime's other tasks.
pub(crate) fn off_workers<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
