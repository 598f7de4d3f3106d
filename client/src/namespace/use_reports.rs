//! Tells the servers in which directories files are read, because a read changes no `atime`.
//!
//! Invariants: a directory is reported once an hour at most. It waits until the servers have
//! taken or refused its report, or until the client is closed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pando_metaclient::clock;
use pando_types::note::Note;
use pando_types::{ErrorKind, FeatureLevel, FsError, InodeId};
use parking_lot::Mutex;

use super::Namespace;
use crate::cache::recent::Recent;

const REPORT_INTERVAL: Duration = Duration::from_secs(3600);
/// Directories are collected for this long, so that they share a log entry.
const DELAY: Duration = Duration::from_secs(2);
/// A report that has failed is sent again after this time.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// An unmount waits this long for the last report, because the servers may be gone.
const LAST_REPORT_TIME_MAX: Duration = Duration::from_secs(2);
/// The directories that wait for their report, and those whose last report is remembered.
const WAITING_MAX: usize = 64 << 10;
const REPORTED_MAX: usize = 64 << 10;

pub(super) struct ReadNotes {
    reported: Recent<InodeId, Instant>,
    /// Oldest first. One task runs for as long as this is not empty, and only it removes any.
    waiting: Mutex<Vec<InodeId>>,
    /// A file was read without an open, so the client may never get a session otherwise.
    needs_session: AtomicBool,
}

impl ReadNotes {
    pub(super) fn new() -> ReadNotes {
        ReadNotes {
            reported: Recent::new(REPORTED_MAX),
            waiting: Mutex::default(),
            needs_session: AtomicBool::new(false),
        }
    }

    /// Returns true if the directory is the first that waits, so that a task must be started.
    fn add(&self, directory: InodeId) -> bool {
        if self.reported.find(&directory).is_some_and(|at| at.elapsed() < REPORT_INTERVAL) {
            return false;
        }
        let mut waiting = self.waiting.lock();
        if waiting.len() >= WAITING_MAX {
            return false;
        }
        self.reported.insert(directory, Instant::now());
        waiting.push(directory);
        waiting.len() == 1
    }

    /// Ends a round in which the oldest `sent` directories were reported. Returns the time until
    /// the next round, or `None` if nothing waits.
    fn finish_round(&self, sent: usize) -> Option<Duration> {
        let mut waiting = self.waiting.lock();
        waiting.drain(..sent);
        if waiting.is_empty() {
            return None;
        }
        Some(if sent == 0 { RETRY_DELAY } else { DELAY })
    }
}

impl Namespace {
    /// Records that a file of this directory is read. A read in a snapshot counts for the live one.
    pub(crate) fn note_read(&self, directory: InodeId) {
        if self.meta.level() < FeatureLevel::NOTES || !self.shared.read_notes.add(self.meta.live_inode(directory)) {
            return;
        }
        let shared = Arc::downgrade(&self.shared);
        tokio::spawn(async move {
            let mut next = Some(DELAY);
            while let Some(delay) = next {
                tokio::time::sleep(delay).await;
                let Some(shared) = shared.upgrade() else { return };
                let namespace = Namespace { meta: shared.delegations.meta().clone(), shared };
                let sent = namespace.report_reads().await;
                next = namespace.shared.read_notes.finish_round(sent);
            }
        });
    }

    /// Like [`Self::note_read`], and opens a session for the report if there is none.
    pub(crate) fn note_unopened_read(&self, directory: InodeId) {
        self.shared.read_notes.needs_session.store(true, Ordering::Relaxed);
        self.note_read(directory);
    }

    /// Sends the waiting reports before the session ends.
    pub(crate) async fn report_last_reads(&self) {
        if tokio::time::timeout(LAST_REPORT_TIME_MAX, self.report_reads()).await.is_err() {
            tracing::warn!("the last reads are not reported, so `pando report cold` may list their directories");
        }
        self.shared.read_notes.needs_session.store(false, Ordering::Relaxed);
    }

    /// Sends the waiting reports, if the client has or needs a session. Returns how many are done.
    async fn report_reads(&self) -> usize {
        let directories = self.shared.read_notes.waiting.lock().clone();
        let may_send = self.meta.session().is_some() || self.shared.read_notes.needs_session.load(Ordering::Relaxed);
        if directories.is_empty() || !may_send {
            return 0;
        }
        match self.send_read_notes(&directories).await {
            Ok(()) => directories.len(),
            Err(error) => {
                tracing::debug!(%error, "reads are not reported yet");
                0
            }
        }
    }

    /// A refusal is no failure, since it would be repeated.
    async fn send_read_notes(&self, directories: &[InodeId]) -> Result<(), FsError> {
        let mut batches = vec![directories];
        while let Some(batch) = batches.pop() {
            let notes = batch.iter().map(|directory| (*directory, Note::ReadAt(clock::now()))).collect();
            match self.meta.annotate(notes).await {
                Ok(()) => {}
                Err(error) if error.kind != ErrorKind::User => return Err(error),
                // One directory that is refused, such as a removed one, must not hide the others.
                Err(_) if batch.len() > 1 => batches.extend(batch.chunks(batch.len().div_ceil(2))),
                Err(error) => tracing::debug!(%error, "the report of a read is refused"),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_waits_after_a_failed_report_until_one_succeeds() {
        let notes = ReadNotes::new();
        let [first, second] = [10, 11].map(InodeId);
        assert!(notes.add(first));
        assert_eq!(notes.finish_round(0), Some(RETRY_DELAY));
        assert!(!notes.add(first) && !notes.add(second), "the task is still running");
        assert_eq!(*notes.waiting.lock(), [first, second]);
        assert_eq!(notes.finish_round(1), Some(DELAY));
        assert_eq!(notes.finish_round(1), None);
        assert!(!notes.add(first), "it was reported within the hour");
        assert!(notes.add(InodeId(12)));
    }
}
