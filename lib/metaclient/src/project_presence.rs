//! Whether the cluster has projects. Without any, a client spends nothing on quotas and limits.
//!
//! Every answer to a poll for recalls tells it. Invariant: a late answer cannot hide a new project.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// An answer without projects counts only this long after one with projects: several polls.
const LATE_ANSWER_MAX: Duration = Duration::from_secs(5);

pub(crate) struct ProjectPresence {
    exist: AtomicBool,
    last_seen: Mutex<Option<Instant>>,
}

impl Default for ProjectPresence {
    /// Limits must also bind a client that has had no answer yet, or that only reads.
    fn default() -> ProjectPresence {
        ProjectPresence { exist: AtomicBool::new(true), last_seen: Mutex::default() }
    }
}

impl ProjectPresence {
    pub(crate) fn exist(&self) -> bool {
        self.exist.load(Ordering::Relaxed)
    }

    /// Records whether a server's answer has shown a project.
    pub(crate) fn observe(&self, is_seen: bool) {
        let mut last_seen = self.last_seen.lock();
        if is_seen {
            *last_seen = Some(Instant::now());
        }
        self.exist.store(last_seen.is_some_and(|seen| seen.elapsed() < LATE_ANSWER_MAX), Ordering::Relaxed);
    }
}
