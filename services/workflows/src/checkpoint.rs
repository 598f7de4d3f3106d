//! Publishes, lists, verifies and deletes checkpoints that many ranks write.
//!
//! Not here: the protocol between the ranks (`pando_client::checkpoint`). This file adds the check
//! for a mount, sizes, verification and dry runs.
//! Invariant: counts and sizes cover the files of the job, without the checkpoint's marker file.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::SystemTime;

use pando_client::checkpoint::{
    self, ChangedFile, Checkpoint, INNER_ATTEMPTS, MARKER_FILE, Progress, PruneReport, ResumeOrder, Staged,
};

use crate::attributes;
use crate::error::{PathContext, Result};
use crate::file_walk::{FileCounts, FileWalk, OnWalkEvent, VisitPath, WalkEvent, WalkWorker, measure, search_tree};
use crate::limits::WALK_THREADS;
use crate::mount_path::must_be_mounted;

/// Returns the directory to write the checkpoint `path` into. Attempts that began before
/// `rank_started` belong to an earlier run of the job, and are not continued.
pub fn begin(path: &Path, rank_started: Option<SystemTime>) -> Result<PathBuf> {
    must_be_mounted(path)?;
    checkpoint::begin(path, rank_started).context("begin", path)
}

/// Marks rank `rank` of `ranks` as finished. The last rank publishes the checkpoint.
pub fn done(path: &Path, rank: u32, ranks: u32, rank_started: Option<SystemTime>) -> Result<Progress> {
    must_be_mounted(path)?;
    checkpoint::done(path, rank, ranks, rank_started).context("finish", path)
}

/// The published checkpoints of a directory, newest first, and the unfinished ones.
pub fn list(directory: &Path) -> Result<(Vec<Checkpoint>, Vec<Staged>)> {
    refuse_empty_mount_point(directory)?;
    checkpoint::list(directory).context("list", directory)
}

/// See [`checkpoint::resume_order`].
pub fn resume_order(directory: &Path) -> Result<ResumeOrder> {
    refuse_empty_mount_point(directory)?;
    checkpoint::resume_order(directory).context("list", directory)
}

/// The size of a checkpoint in bytes, or `None` if a part of it is not accessible.
pub fn size(path: &Path) -> Option<u64> {
    let total = measure(|visit| search_job_files(path, visit), &AtomicBool::new(false)).ok()?;
    (total.failed == 0).then_some(total.bytes)
}

/// Compares a checkpoint with its manifest, and reads it without caches, which makes the mount
/// verify all its checksums.
pub fn verify(path: &Path, on_event: OnWalkEvent) -> Result<FileCounts> {
    refuse_empty_mount_point(path)?;
    let changed = checkpoint::changed_files(path).context("read", path)?;
    let changed: BTreeMap<&Path, &ChangedFile> = changed.iter().map(|file| (file.path.as_path(), file)).collect();
    let has_damage = attributes::damaged_count(path).context("read", path)? > 0;
    // An unfinished save to the same path is no part of the checkpoint.
    let attempts = path.join(INNER_ATTEMPTS);
    let is_skipped = |file: &Path| changed.contains_key(file) || file.starts_with(&attempts);
    let search = |visit: VisitPath| search_job_files(path, &mut |file| is_skipped(&file) || visit(file));
    let check = |worker: &mut WalkWorker, file: &Path| {
        if has_damage {
            attributes::refuse_damaged(file)?;
        }
        worker.read_direct(file)
    };
    let mut counts = FileWalk { threads: WALK_THREADS, skip_missing: false, is_repeatable: true, on_event }
        .run(search, check)
        .context("read", path)?;
    for ChangedFile { path, published_bytes, bytes } in changed.values() {
        let reason = match bytes {
            Some(bytes) => format!("it has {bytes} bytes, and was published with {published_bytes}"),
            None => "it was published with the checkpoint, and is missing".into(),
        };
        counts.failed += 1;
        on_event(WalkEvent::Failed { path, error: io::Error::other(reason) });
    }
    // An unreadable marker is a failure, because it holds the number of ranks.
    let marker = path.join(MARKER_FILE);
    if marker.is_file()
        && let Err(error) = WalkWorker::new(&AtomicU64::new(0)).read_direct(&marker)
    {
        counts.failed += 1;
        on_event(WalkEvent::Failed { path: &marker, error });
    }
    Ok(counts)
}

/// Deletes the unfinished checkpoints of a directory, and returns their paths.
pub fn discard(directory: &Path, dry_run: bool) -> Result<Vec<PathBuf>> {
    if dry_run {
        return Ok(list(directory)?.1.into_iter().map(|unfinished| unfinished.path).collect());
    }
    refuse_empty_mount_point(directory)?;
    checkpoint::discard(directory).context("discard the checkpoints of", directory)
}

/// Deletes all but the newest `keep` checkpoints of a directory.
pub fn prune(directory: &Path, keep: usize, dry_run: bool) -> Result<PruneReport> {
    refuse_empty_mount_point(directory)?;
    checkpoint::prune_with_report(directory, keep, dry_run).context("prune", directory)
}

/// A copy of a run may be on any file system. But an empty directory outside a mount may be the
/// point of a mount that has gone, where "no checkpoints" would make a job start anew.
fn refuse_empty_mount_point(directory: &Path) -> Result<()> {
    let is_empty = std::fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_none());
    if is_empty { must_be_mounted(directory) } else { Ok(()) }
}

fn search_job_files(checkpoint: &Path, visit: VisitPath) -> io::Result<()> {
    let marker = checkpoint.join(MARKER_FILE);
    search_tree(checkpoint, &mut |path| path == marker || visit(path))
}
