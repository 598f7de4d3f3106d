//! Checkpoints that many ranks write and that appear atomically, on any mounted file system.
//!
//! A checkpoint `DIR/NAME` is written into the hidden directory of an attempt (`attempts.rs`), and
//! is published by a rename. A restarted job begins a new attempt, so files of its earlier run do
//! not get into the checkpoint. Either each rank reports by itself that it is done (`ranks.rs`), or
//! one rank does so for all (`coordinated.rs`). The protocol needs only the calls of `files.rs`;
//! the functions of this file make them through the kernel.
//!
//! Not here: which rank writes which files.
//!
//! Invariants:
//! - `DIR/NAME` is either absent, or complete and from a single attempt.
//! - Only directories that this module created or marked are deleted.
//! - The last stored checkpoint is not deleted before a later one is stored (`state.rs`).
//! - Every call of this file can be repeated after a crash.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use pando_types::input;
use pando_types::limits::SETTINGS_FILE_BYTES_MAX;

use crate::unnoted;
use attempts::Attempt;
#[doc(hidden)]
pub use attempts::INNER_ATTEMPTS;
pub use manifest::ChangedFile;
use mounted::MountedFiles;
pub use resuming::ResumeOrder;

mod attempts;
mod clock;
#[doc(hidden)]
pub mod coordinated;
#[doc(hidden)]
pub mod files;
mod keeping;
#[doc(hidden)]
pub mod listing;
mod manifest;
#[doc(hidden)]
pub mod mounted;
#[doc(hidden)]
pub mod order;
mod published;
#[doc(hidden)]
pub mod ranks;
#[doc(hidden)]
pub mod resuming;
#[doc(hidden)]
pub mod state;
#[cfg(test)]
mod state_test;

/// The file that marks a checkpoint. It holds the number of ranks. Its mtime is the time of
/// publication, or the start of a save by the Python package's writer for PyTorch.
pub const MARKER_FILE: &str = ".pando-checkpoint";
/// The file that names the data files in PyTorch's distributed format.
const INDEX_FILE: &str = ".metadata";

/// The result of [`state()`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CheckpointState {
    /// It is whole, and survives the loss of any client machine.
    Stored,
    /// Some of its data is only on staging disks.
    Staged,
    /// One of its files is missing, is shorter than it was published, or has lost data.
    Damaged,
}

impl CheckpointState {
    /// The word in listings.
    pub fn name(self) -> &'static str {
        match self {
            CheckpointState::Stored => "stored",
            CheckpointState::Staged => "staged",
            CheckpointState::Damaged => "damaged",
        }
    }
}

/// A published checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// The directory of the checkpoint.
    pub path: PathBuf,
    /// The mtime of its [`MARKER_FILE`].
    pub time: SystemTime,
    /// How many ranks wrote it.
    pub ranks: u32,
}

/// The result of [`prune_with_report`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PruneReport {
    /// The checkpoints that were deleted, or would be.
    pub deleted: Vec<PathBuf>,
    /// Those that stay because newer ones are damaged, or not known to be in the store.
    pub kept_for_upload: Vec<PathBuf>,
}

/// A checkpoint that was begun but not published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Staged {
    /// The path that it gets when it is published.
    pub path: PathBuf,
    /// The number of ranks that are done.
    pub done: u32,
    attempt: Attempt,
}

/// The result of [`done`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// This many ranks are done, but not all.
    Waiting(u32),
    /// The checkpoint is visible at its path.
    Published,
}

/// Returns the directory to write the checkpoint `path` into. Every rank may call this.
///
/// `since` is the start time of this rank's program, if it is known. No rank begins a checkpoint
/// before all ranks have started, so an older attempt belongs to an earlier run and is ignored.
///
/// # Errors
/// `AlreadyExists` if `path` exists, unless it is a checkpoint that [`resume_order`] passes over.
pub fn begin(path: &Path, since: Option<SystemTime>) -> io::Result<PathBuf> {
    ranks::begin(&local_files(), path, since)
}

/// Reports that rank `rank` of `ranks` has closed all its files. The last report publishes the
/// checkpoint. For `since`, see [`begin`].
pub fn done(path: &Path, rank: u32, ranks: u32, since: Option<SystemTime>) -> io::Result<Progress> {
    ranks::done(&local_files(), path, rank, ranks, since)
}

/// Lists the published checkpoints of a directory, latest first, and the unpublished attempts.
pub fn list(directory: &Path) -> io::Result<(Vec<Checkpoint>, Vec<Staged>)> {
    let (published, staged) = listing::list(&local_files(), directory)?;
    let mut checkpoints = Vec::new();
    for listed in published {
        let ranks = listed.unmarked_ranks.or_else(|| marked_ranks(&listed.path)).unwrap_or(0);
        checkpoints.push(Checkpoint { path: listed.path, time: listed.time, ranks });
    }
    Ok((checkpoints, staged))
}

/// The state of a published checkpoint. It reads no file's data.
pub fn state(path: &Path) -> io::Result<CheckpointState> {
    state::of(&local_files(), path)
}

/// Finds the latest checkpoint of a directory that this machine can read. Waits for one that
/// another machine is uploading, until that upload stands still for ten seconds.
pub fn resume_order(directory: &Path) -> io::Result<ResumeOrder> {
    resuming::order(&local_files(), directory)
}

/// The files of a checkpoint that differ from its manifest. None if it has no manifest.
pub fn changed_files(path: &Path) -> io::Result<Vec<ChangedFile>> {
    let files = &local_files();
    manifest::read(files, path)?.map_or(Ok(Vec::new()), |manifest| manifest::changed_files(files, path, &manifest))
}

fn marked_ranks(path: &Path) -> Option<u32> {
    let marker = unnoted::open(&path.join(MARKER_FILE)).ok()?;
    input::read_text(marker, SETTINGS_FILE_BYTES_MAX).ok()?.trim().parse().ok()
}

/// Deletes all unpublished attempts in a directory, and returns their checkpoint paths. Ranks that
/// are still writing get errors.
pub fn discard(directory: &Path) -> io::Result<Vec<PathBuf>> {
    listing::discard(&local_files(), directory)
}

/// Deletes all but the latest `keep` checkpoints of a directory. Each disappears atomically. Also
/// deletes the remains of an interrupted call, unused attempts at published checkpoints, and the
/// attempts that began before a checkpoint that it deletes. A checkpoint stays if this user may
/// not change its directory, if it has a snapshot of its own, or if a save is replacing it.
///
/// Many ranks may call this concurrently. Each call returns the checkpoints that it deleted.
pub fn prune(directory: &Path, keep: usize) -> io::Result<Vec<PathBuf>> {
    listing::prune(&local_files(), directory, keep)
}

/// The checkpoints that [`prune`] would delete.
pub fn prunable(directory: &Path, keep: usize) -> io::Result<Vec<PathBuf>> {
    prune_with_report(directory, keep, true).map(|report| report.deleted)
}

/// [`prune`], or [`prunable`] for a dry run, with the checkpoints that stay beyond `keep`.
pub fn prune_with_report(directory: &Path, keep: usize, is_dry_run: bool) -> io::Result<PruneReport> {
    let prune = if is_dry_run { listing::prunable } else { listing::prune_with_report };
    prune(&local_files(), directory, keep)
}

fn local_files() -> MountedFiles<'static> {
    MountedFiles { prefix: Path::new(""), keep_waiting: &|| true }
}

fn refused(kind: ErrorKind, reason: &str) -> io::Error {
    io::Error::new(kind, reason)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::attempts::{BEGUN, FILES};
    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = entries.collect();
        names.sort();
        names
    }

    #[test]
    fn checkpoint_appears_when_the_last_rank_is_done() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("step-1");
        assert_eq!(done(&path, 0, 4, None).unwrap_err().kind(), ErrorKind::NotFound);
        assert_eq!(done(&path, 4, 4, None).unwrap_err().kind(), ErrorKind::InvalidInput);
        let progress = std::thread::scope(|scope| {
            let ranks = (0..4).map(|rank| {
                let path = &path;
                scope.spawn(move || {
                    fs::write(begin(path, None).unwrap().join(format!("{rank}.pt")), vec![rank as u8; 100]).unwrap();
                    assert!(!path.exists());
                    rank
                })
            });
            let written: Vec<u32> = ranks.collect::<Vec<_>>().into_iter().map(|rank| rank.join().unwrap()).collect();
            let ranks = written.into_iter().map(|rank| {
                let path = &path;
                scope.spawn(move || done(path, rank, 4, None).unwrap())
            });
            ranks.collect::<Vec<_>>().into_iter().map(|rank| rank.join().unwrap()).collect::<Vec<_>>()
        });
        assert!(progress.contains(&Progress::Published));
        assert_eq!(names(directory.path()), ["step-1"]);
        assert_eq!(names(&path), [MARKER_FILE, "0.pt", "1.pt", "2.pt", "3.pt"]);
        assert_eq!(done(&path, 2, 4, None).unwrap(), Progress::Published, "a repeated report");
        assert_eq!(begin(&path, None).unwrap_err().kind(), ErrorKind::AlreadyExists);
    }

    #[test]
    fn many_ranks_may_prune_at_the_same_time() {
        for _ in 0..20 {
            let directory = tempfile::tempdir().unwrap();
            let directory = directory.path();
            for step in 1..=5 {
                let path = directory.join(format!("step-{step}"));
                fs::create_dir(begin(&path, None).unwrap().join("sub")).unwrap();
                done(&path, 0, 1, None).unwrap();
            }
            let removed: usize = std::thread::scope(|scope| {
                let ranks: Vec<_> = (0..8).map(|_| scope.spawn(|| prune(directory, 1).unwrap().len())).collect();
                ranks.into_iter().map(|rank| rank.join().unwrap()).sum()
            });
            assert_eq!((removed, list(directory).unwrap().0.len()), (4, 1));
        }
    }

    #[test]
    fn prune_keeps_latest_checkpoints_and_unrelated_files() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        fs::create_dir(directory.join("data")).unwrap();
        for step in 1..=5 {
            let path = directory.join(format!("step-{step}"));
            fs::create_dir(begin(&path, None).unwrap().join("sub")).unwrap();
            assert_eq!(done(&path, 0, 1, None).unwrap(), Progress::Published);
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        begin(&directory.join("step-6"), None).unwrap();
        assert_eq!(done(&directory.join("step-6"), 1, 2, None).unwrap(), Progress::Waiting(1));
        // An unused attempt at a published checkpoint.
        let left = directory.join(".step-5.1");
        fs::create_dir_all(left.join(FILES)).unwrap();
        fs::write(left.join(BEGUN), "").unwrap();
        fs::create_dir(directory.join(".mine.7")).unwrap();
        fs::write(directory.join(".mine.7/file"), "").unwrap();
        let (published, staged) = list(directory).unwrap();
        assert_eq!((published.len(), published[0].ranks, staged.len(), staged[1].done), (5, 1, 2, 1));
        // An interrupted deletion.
        fs::rename(directory.join("step-1"), directory.join(".step-1.deleted")).unwrap();
        assert_eq!(prune(directory, 2).unwrap(), [directory.join("step-3"), directory.join("step-2")]);
        assert_eq!(names(directory), [".mine.7", ".step-6.1", "data", "step-4", "step-5"]);
        assert_eq!(discard(directory).unwrap(), [directory.join("step-6")]);
        assert_eq!(names(directory), [".mine.7", "data", "step-4", "step-5"]);
    }

    /// A start time for a rank. It pauses because file times lag by some milliseconds.
    fn start() -> Option<SystemTime> {
        std::thread::sleep(std::time::Duration::from_millis(20));
        let now = SystemTime::now();
        std::thread::sleep(std::time::Duration::from_millis(20));
        Some(now)
    }

    #[test]
    fn files_of_an_earlier_attempt_are_not_published() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("step.1");
        let first = start();
        fs::write(begin(&path, first).unwrap().join("0.pt"), "old").unwrap();
        assert_eq!(done(&path, 0, 2, first).unwrap(), Progress::Waiting(1));
        // The job restarts with three ranks, and rank 1 comes first.
        let second = start();
        assert_eq!(done(&path, 1, 3, second).unwrap_err().kind(), ErrorKind::NotFound);
        for rank in [1, 0, 2] {
            assert!(!path.exists());
            fs::write(begin(&path, second).unwrap().join(format!("{rank}.pt")), "new").unwrap();
            done(&path, rank, 3, second).unwrap();
            assert_eq!(done(&path, 0, 4, second).is_err(), rank != 2, "a wrong total fails until publication");
        }
        assert_eq!(names(&path), [MARKER_FILE, "0.pt", "1.pt", "2.pt"]);
        assert_eq!(fs::read_to_string(path.join("0.pt")).unwrap(), "new");
        assert_eq!(done(&path, 0, 3, start()).unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert_eq!(prune(directory.path(), 1).unwrap().len(), 0);
        assert_eq!(names(directory.path()), ["step.1"]);
    }

    #[test]
    fn a_rank_that_is_started_late_does_not_publish_without_the_others() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("step");
        let early = start();
        let files = begin(&path, early).unwrap();
        let late = start();
        assert_ne!(begin(&path, late).unwrap(), files);
        assert_eq!(done(&path, 0, 2, early).unwrap(), Progress::Waiting(1));
        assert_eq!(done(&path, 1, 2, late).unwrap(), Progress::Waiting(1));
        assert!(!path.exists());
    }

    #[test]
    fn rank_is_refused_if_another_attempt_was_published() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("step");
        let early = start();
        fs::write(begin(&path, early).unwrap().join("0.pt"), "early").unwrap();
        let late = start();
        fs::write(begin(&path, late).unwrap().join("0.pt"), "late").unwrap();
        assert_eq!(done(&path, 0, 1, late).unwrap(), Progress::Published);
        assert_eq!(done(&path, 0, 1, early).unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert_eq!(fs::read_to_string(path.join("0.pt")).unwrap(), "late");
    }

    #[test]
    fn prune_leaves_the_attempts_of_a_rank_that_is_ahead() {
        let directory = tempfile::tempdir().unwrap();
        let since = start();
        for rank in [1, 0] {
            for name in ["step-1", "step-2", "step-3"] {
                let path = directory.path().join(name);
                begin(&path, since).unwrap();
                done(&path, rank, 2, since).unwrap();
                prune(directory.path(), 1).unwrap();
                start();
            }
        }
        assert_eq!(names(directory.path()), ["step-3"]);
    }

    #[test]
    fn link_to_a_checkpoint_does_not_make_prune_delete_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("step");
        fs::write(begin(&path, None).unwrap().join("0.pt"), "weights").unwrap();
        done(&path, 0, 1, None).unwrap();
        std::os::unix::fs::symlink("step", directory.path().join("latest")).unwrap();
        prune(directory.path(), 1).unwrap();
        assert_eq!(names(&path), [MARKER_FILE, "0.pt"]);
    }
}
