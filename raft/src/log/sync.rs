//! The thread that syncs the log. One fsync covers all writes made during the previous fsync.
//!
//! Invariant: after a failed write or fsync nothing is reported as durable, because the kernel may
//! have dropped the pages. Recovery writes the records that it reads to new, synced files.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use rocksdb::DB;

use super::disk::Synced;
use super::synced_mark::SyncedMark;
use crate::limits::SYNC_QUEUE_MAX;
use crate::options::SyncFault;

/// Remembers the first failure of the log.
pub(crate) struct LogFailure {
    dir: PathBuf,
    first: OnceLock<String>,
}

impl LogFailure {
    pub fn new(dir: &Path) -> LogFailure {
        LogFailure { dir: dir.to_owned(), first: OnceLock::new() }
    }

    /// The first failure as a sentence for the operator.
    pub fn message(&self) -> Option<&str> {
        self.first.get().map(String::as_str)
    }

    pub fn check(&self) -> io::Result<()> {
        match self.message() {
            None => Ok(()),
            Some(message) => Err(io::Error::other(message)),
        }
    }

    /// Records a failure. All later calls of the log fail with the first recorded cause.
    pub fn record(&self, cause: &dyn Display) -> io::Error {
        let message = self.first.get_or_init(|| {
            let message = format!(
                "the raft log in {} failed ({cause}) and accepts nothing until it is opened anew; check that disk",
                self.dir.display()
            );
            tracing::error!("{message}");
            message
        });
        io::Error::other(message.clone())
    }

    /// The error for a record that cannot be decoded. It stops only the record's group.
    pub fn corrupt(&self, what: &dyn Display) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, format!("the raft log in {} is damaged: {what}", self.dir.display()))
    }

    pub fn stopped(&self) -> io::Error {
        self.check().err().unwrap_or_else(|| io::Error::other("the raft log is closed"))
    }
}

/// The thread that syncs.
pub(super) struct Syncer {
    queue: Option<SyncSender<Synced>>,
    thread: Option<JoinHandle<()>>,
}

impl Syncer {
    pub fn start(db: Arc<DB>, mark: SyncedMark, fault: Option<SyncFault>) -> io::Result<Syncer> {
        let (queue, waiters) = sync_channel(SYNC_QUEUE_MAX);
        let thread = std::thread::Builder::new()
            .name("pando-raft-log".to_owned())
            .spawn(move || run(&waiters, &db, mark, fault.as_ref()))?;
        Ok(Syncer { queue: Some(queue), thread: Some(thread) })
    }

    /// Queues a waiter for the next fsync that begins.
    pub fn submit(&self, waiter: Synced) {
        let queue = self.queue.as_ref().expect("the queue is taken only by drop");
        // If the thread has ended, its queue is closed, and the waiter gets an error here.
        if let Err(refused) = queue.send(waiter) {
            (refused.0)(Err(io::Error::other("the raft log's sync thread has ended")));
        }
    }
}

impl Drop for Syncer {
    fn drop(&mut self) {
        self.queue = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn run(waiters: &Receiver<Synced>, db: &DB, mut mark: SyncedMark, fault: Option<&SyncFault>) {
    let mut batch = Vec::new();
    let mut result = Ok(());
    loop {
        if mark.sync_due_in().is_zero() {
            result = result.and(mark.sync().map_err(|e| e.to_string()));
        }
        match waiters.recv_timeout(mark.sync_due_in()) {
            Ok(first) => batch.push(first),
            Err(RecvTimeoutError::Timeout) => continue,
            Err(RecvTimeoutError::Disconnected) => return,
        }
        batch.extend(waiters.try_iter().take(SYNC_QUEUE_MAX));
        // No fsync runs after the first failure.
        result = result.and_then(|()| sync(db, &mut mark, fault).map_err(|e: io::Error| e.to_string()));
        for waiter in batch.drain(..) {
            waiter(result.clone().map_err(io::Error::other));
        }
    }
}

fn sync(db: &DB, mark: &mut SyncedMark, fault: Option<&SyncFault>) -> io::Result<()> {
    fault.map_or(Ok(()), |fault| fault())?;
    let sequence = db.latest_sequence_number();
    db.flush_wal(true).map_err(io::Error::other)?;
    mark.set(sequence)
}
