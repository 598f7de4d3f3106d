//! Finds write limits that clients ignore, by comparing committed bytes with the limit.
//!
//! A client that keeps to a limit may commit the bytes of several minutes at once, so one large
//! commit proves nothing. Pure.

use std::collections::HashMap;
use std::time::Duration;

use pando_types::command::Commit;
use pando_types::{Command, InodeId};
use tokio::time::Instant;

/// Commits are added up over this time: twice as long as a client leaves written bytes uncommitted.
pub(super) const WINDOW: Duration = Duration::from_secs(60);
/// A window is above the limit if it has this many times the bytes that the limit allows.
const EXCESS_FACTOR: f64 = 1.6;
/// The limit counts as ignored after this many such windows in a row.
const WINDOWS_MIN: u32 = 2;
/// The most files whose commits wait for a report. Commits of further files are not counted.
const FILES_MAX: usize = 16 << 10;

/// The commits below one write limit.
pub(super) struct CommitWatch {
    /// The limit in bytes per second.
    pub rate: u64,
    window_begun: Instant,
    window_bytes: u64,
    windows_above: u32,
}

impl CommitWatch {
    pub fn new(rate: u64, now: Instant) -> CommitWatch {
        CommitWatch { rate, window_begun: now, window_bytes: 0, windows_above: 0 }
    }

    pub fn add(&mut self, bytes: u64) {
        self.window_bytes = self.window_bytes.saturating_add(bytes);
    }

    /// Ends the window if it is over. Returns whether the last windows were far above the limit.
    pub fn is_ignored(&mut self, now: Instant) -> bool {
        let length = now.saturating_duration_since(self.window_begun);
        if length >= WINDOW {
            let is_above = self.window_bytes as f64 > EXCESS_FACTOR * self.rate as f64 * length.as_secs_f64();
            let windows_above = if is_above { self.windows_above.saturating_add(1) } else { 0 };
            *self = CommitWatch { windows_above, ..CommitWatch::new(self.rate, now) };
        }
        self.windows_above >= WINDOWS_MIN
    }
}

/// The bytes that this node's shards were asked to commit, by file or by delegated directory.
#[derive(Default)]
pub(crate) struct UnreportedCommits(pub HashMap<InodeId, u64>);

impl UnreportedCommits {
    pub fn add(&mut self, command: &Command) {
        match command {
            Command::Commit(commit) | Command::CommitLogged(commit, _) | Command::CommitGuarded(commit, ..) => {
                self.add_commit(commit, None)
            }
            Command::Deliver(delivery) => {
                for delivered in &delivery.changes {
                    if let Some(commit) = delivered.change.commit() {
                        self.add_commit(commit, Some(delivery.directory));
                    }
                }
            }
            _ => {}
        }
    }

    fn add_commit(&mut self, commit: &Commit, directory: Option<InodeId>) {
        // Inline content repeats the old bytes of a small file, so only extents count.
        for file in commit.files.iter().filter(|file| !file.moved && !file.content.extents().is_empty()) {
            let inode = directory.unwrap_or(file.inode);
            if self.0.len() < FILES_MAX || self.0.contains_key(&inode) {
                let sum = self.0.entry(inode).or_default();
                *sum = file.content.extents().iter().fold(*sum, |sum, extent| sum.saturating_add(extent.length));
            }
        }
    }
}
