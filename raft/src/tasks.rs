//! Waits for the end of the tasks of a group.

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
