//! Tells the servers in which directories files are read, because a read changes no `atime`.
//!
//! Invariant: a directory is reported once an hour at most. A report that fails is dropped.

use std::sync::Arc;
use std::time::{Duration, Instant};

use pando_metaclient::clock;
use pando_types::note::Note;
use pando_types::{FeatureLevel, InodeId};
use parking_lot::Mutex;

use super::Namespace;
use crate::cache::recent::Recent;

const REPORT_INTERVAL: Duration = Duration::from_secs(3600);
/// Directories are collected for this long, so that they share a log entry.
const DELAY: Duration = Duration::from_secs(2);
/// The directories that wait for their report, and those whose last report is remembered.
const WAITING_MAX: usize = 4096;
const REPORTED_MAX: usize = 64 << 10;

pub(super) struct ReadNotes {
    reported: Recent<InodeId, Instant>,
    waiting: Mutex<Vec<InodeId>>,
}

impl ReadNotes {
    pub(super) fn new() -> ReadNotes {
        ReadNotes { reported: Recent::new(REPORTED_MAX), waiting: Mutex::default() }
    }
}

impl Namespace {
    /// Records that a file of this directory is read.
    pub(crate) fn note_read(&self, directory: InodeId) {
        let notes = &self.shared.read_notes;
        let is_reported = notes.reported.find(&directory).is_some_and(|at| at.elapsed() < REPORT_INTERVAL);
        if is_reported || self.meta.level() < FeatureLevel::NOTES {
            return;
        }
        let mut waiting = notes.waiting.lock();
        if waiting.len() >= WAITING_MAX {
            return;
        }
        notes.reported.insert(directory, Instant::now());
        waiting.push(directory);
        if waiting.len() == 1 {
            let shared = Arc::downgrade(&self.shared);
            tokio::spawn(async move {
                tokio::time::sleep(DELAY).await;
                if let Some(shared) = shared.upgrade() {
                    Namespace { meta: shared.delegations.meta().clone(), shared }.report_reads().await;
                }
            });
        }
    }

    /// Sends the waiting reports, unless that would open a session.
    async fn report_reads(&self) {
        let directories = std::mem::take(&mut *self.shared.read_notes.waiting.lock());
        let notes = directories.into_iter().map(|directory| (directory, Note::ReadAt(clock::now()))).collect();
        if self.meta.session().is_some()
            && let Err(error) = self.meta.annotate(notes).await
        {
            tracing::debug!(%error, "reads are not reported");
        }
    }
}
