//! Finds the checkpoints and the attempts in a directory, and deletes old ones.
//!
//! Invariants: only a directory with the marker is deleted as a whole. Of another one, only the
//! files of a save that this module has published are deleted.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use pando_types::damage::{DELETED_SUFFIX, REPLACED_SUFFIX};

use super::attempts::{self, Attempt, RANKS, hidden_sibling, split_hidden};
use super::clock::FileClock;
use super::coordinated::is_data;
use super::files::{CheckpointFiles, if_present, if_visible, parent_of};
use super::keeping::{SearchClaim, SparedCheckpoints, spare_needed};
pub use super::published::ListedCheckpoint;
use super::published::time_of_file;
use super::{CheckpointState, INDEX_FILE, MARKER_FILE, PruneReport, Staged, order, state};

/// The checkpoints of a directory, latest first, and its unpublished attempts.
pub fn list(files: &dyn CheckpointFiles, directory: &Path) -> io::Result<(Vec<ListedCheckpoint>, Vec<Staged>)> {
    let mut published = Vec::new();
    let mut staged = Vec::new();
    for entry in files.list(directory)?.into_iter().filter(|entry| entry.is_directory || entry.is_symlink) {
        let path = directory.join(&entry.name);
        if let Some((name, suffix)) = split_hidden(&entry.name) {
            if suffix == DELETED_SUFFIX || suffix == REPLACED_SUFFIX {
                continue;
            }
            if let Some(attempt) = Attempt::at(files, path.clone(), suffix)? {
                staged.push(staged_of(files, directory.join(name), attempt)?);
                continue;
            }
        }
        if entry.is_directory {
            for attempt in attempts::inside(files, &path)? {
                staged.push(staged_of(files, path.clone(), attempt)?);
            }
        }
        published.extend(ListedCheckpoint::at(files, path)?);
    }
    published.sort_by(|a, b| (b.time, &b.path).cmp(&(a.time, &a.path)));
    staged.sort_by(|a, b| a.attempt.directory.cmp(&b.attempt.directory));
    Ok((published, staged))
}

fn staged_of(files: &dyn CheckpointFiles, path: PathBuf, attempt: Attempt) -> io::Result<Staged> {
    let done = if_visible(files.count_names(&attempt.directory.join(RANKS)))?.unwrap_or_default();
    Ok(Staged { path, done: done as u32, attempt })
}

/// See [`super::discard`].
pub fn discard(files: &dyn CheckpointFiles, directory: &Path) -> io::Result<Vec<PathBuf>> {
    let (_, staged) = list(files, directory)?;
    let mut result = Ok(());
    for staged in &staged {
        result = result.and(attempts::remove(files, &staged.attempt.directory));
    }
    result?;
    Ok(staged.into_iter().map(|staged| staged.path).collect())
}

/// See [`super::prune`].
pub fn prune(files: &dyn CheckpointFiles, directory: &Path, keep: usize) -> io::Result<Vec<PathBuf>> {
    prune_with_report(files, directory, keep).map(|report| report.deleted)
}

/// What cannot be deleted does not keep the rest from being deleted.
pub(super) fn prune_with_report(files: &dyn CheckpointFiles, directory: &Path, keep: usize) -> io::Result<PruneReport> {
    let (published, staged) = list(files, directory)?;
    let (run, mut old) = all_but_latest(files, directory, published, keep)?;
    let replaced = deletable_replaced(files, directory)?;
    let mut spared = SparedCheckpoints::default();
    let mut claim = None;
    if keep > 0 && !(old.is_empty() && replaced.is_empty()) {
        let is_staging = files.awaits_upload(directory)?;
        let needs_claim = is_staging || run.first().is_some_and(|latest| files.is_large(&latest.path));
        claim = if needs_claim { SearchClaim::take(files, directory)? } else { None };
        if needs_claim && claim.is_none() {
            spared.paths = old.drain(..).filter(|_| is_staging).map(|checkpoint| checkpoint.path).collect();
        } else {
            spared = spare_needed(files, &run, &mut old)?;
        }
    }
    let latest_old_start = old.iter().find_map(|checkpoint| checkpoint.start(files));
    let mut result = Ok(());
    for staged in &staged {
        if is_overtaken(staged, latest_old_start) || has_lost_its_name(files, staged)? {
            result = result.and(is_removed(attempts::remove(files, &staged.attempt.directory)).map(drop));
        }
    }
    let mut deleted = Vec::new();
    for checkpoint in without_new_saves(old, &staged, latest_old_start) {
        match if_present(withdraw(files, &checkpoint)) {
            Ok(Some(true)) => deleted.push(checkpoint.path),
            other => result = result.and(other.map(drop)),
        }
    }
    drop(claim);
    let unneeded = withdrawn(files, directory, DELETED_SUFFIX)?;
    let useless = useless_among(files, replaced, keep, &spared);
    deleted.extend(useless.iter().cloned());
    for path in unneeded.into_iter().map(|(path, _)| path).chain(useless) {
        // The check of a user's permissions visits each directory, so one rank is enough.
        let is_own = deleted.iter().any(|own| hidden_sibling(own, DELETED_SUFFIX).is_ok_and(|own| own == path));
        if !is_own && files.has_many_directories(&path) && files.wait_until_gone(&path)? {
            continue;
        }
        result = result.and(if_present(remove_marked(files, &path)).map(drop));
    }
    result.map(|()| PruneReport { deleted, kept_for_upload: spared.paths })
}

/// The replaced checkpoints from which no job will resume.
fn useless_among(
    files: &dyn CheckpointFiles,
    mut replaced: Vec<(PathBuf, SystemTime)>,
    keep: usize,
    spared: &SparedCheckpoints,
) -> Vec<PathBuf> {
    replaced.retain(|(path, time)| {
        keep == 0 || spared.stored_time.is_some_and(|stored| *time < stored || is_damaged(files, path))
    });
    replaced.into_iter().map(|(path, _)| path).collect()
}

fn is_damaged(files: &dyn CheckpointFiles, path: &Path) -> bool {
    state::of(files, path).is_ok_and(|state| state == CheckpointState::Damaged)
}

/// After a step was saved again: the lost data of hidden steps would fail a flush of the run.
pub(super) fn remove_damaged_predecessors(files: &dyn CheckpointFiles, path: &Path) -> io::Result<()> {
    let directory = parent_of(path);
    if !files.has_lost_files(directory)? {
        return Ok(());
    }
    for (hidden, _) in deletable_replaced(files, directory)? {
        if files.has_lost_files(&hidden)? && is_damaged(files, &hidden) {
            remove_marked(files, &hidden)?;
        }
    }
    Ok(())
}

/// The inode keeps the hidden versions of one step apart.
pub(super) fn replaced_path(path: &Path, inode: u64) -> io::Result<PathBuf> {
    hidden_sibling(path, &format!("{inode}.{REPLACED_SUFFIX}"))
}

/// A hidden checkpoint keeps its protection.
fn deletable_replaced(files: &dyn CheckpointFiles, directory: &Path) -> io::Result<Vec<(PathBuf, SystemTime)>> {
    let mut deletable = Vec::new();
    for (path, time) in withdrawn(files, directory, REPLACED_SUFFIX)? {
        if let Some(checkpoint) = ListedCheckpoint::at(files, path.clone())?
            && !checkpoint.is_protected(files)?
        {
            deletable.push((path, time));
        }
    }
    Ok(deletable)
}

/// The hidden checkpoints with this suffix, each with the time of its publication.
fn withdrawn(files: &dyn CheckpointFiles, directory: &Path, suffix: &str) -> io::Result<Vec<(PathBuf, SystemTime)>> {
    let mut found = Vec::new();
    for entry in files.list(directory)? {
        let path = directory.join(&entry.name);
        if entry.is_directory
            && split_hidden(&entry.name).is_some_and(|(_, own)| own == suffix)
            && let Some(time) = time_of_file(files, &path.join(MARKER_FILE))?
        {
            found.push((path, time));
        }
    }
    Ok(found)
}

/// Whether more checkpoints than are kept have been begun after an attempt, and published.
fn is_overtaken(staged: &Staged, latest_old_start: Option<SystemTime>) -> bool {
    latest_old_start.is_some_and(|start| staged.attempt.begun < start)
}

/// Leaves out the checkpoints in whose directories a save may be running.
fn without_new_saves(
    mut old: Vec<ListedCheckpoint>,
    staged: &[Staged],
    latest_old_start: Option<SystemTime>,
) -> Vec<ListedCheckpoint> {
    for staged in staged.iter().filter(|staged| !is_overtaken(staged, latest_old_start)) {
        old.retain(|checkpoint| !staged.attempt.directory.starts_with(&checkpoint.path));
    }
    old
}

/// Takes a checkpoint out of the list in one step. Returns false if it has to stay.
fn withdraw(files: &dyn CheckpointFiles, checkpoint: &ListedCheckpoint) -> io::Result<bool> {
    if !checkpoint.is_marked() {
        return remove_unmarked(files, checkpoint);
    }
    files.rename(&checkpoint.path, &hidden_sibling(&checkpoint.path, DELETED_SUFFIX)?)?;
    Ok(true)
}

/// Whether an attempt can no longer be published. A coordinated save can replace a checkpoint.
fn has_lost_its_name(files: &dyn CheckpointFiles, staged: &Staged) -> io::Result<bool> {
    let is_published = time_of_file(files, &staged.path.join(MARKER_FILE))?.is_some();
    Ok(is_published && staged.attempt.number.is_some() && staged.attempt.coordinated_files(files)?.is_none())
}

/// See [`super::prunable`].
pub(super) fn prunable(files: &dyn CheckpointFiles, directory: &Path, keep: usize) -> io::Result<PruneReport> {
    let (published, staged) = list(files, directory)?;
    let (run, mut old) = all_but_latest(files, directory, published, keep)?;
    let replaced = deletable_replaced(files, directory)?;
    let mut spared = SparedCheckpoints::default();
    if keep > 0 && !(old.is_empty() && replaced.is_empty()) {
        spared = spare_needed(files, &run, &mut old)?;
    }
    let useless = useless_among(files, replaced, keep, &spared);
    let latest_old_start = old.iter().find_map(|checkpoint| checkpoint.start(files));
    let deleted = without_new_saves(old, &staged, latest_old_start).into_iter().map(|checkpoint| checkpoint.path);
    Ok(PruneReport { deleted: deleted.chain(useless).collect(), kept_for_upload: spared.paths })
}

/// Returns all checkpoints that count, and the old ones. Lists have the latest first.
fn all_but_latest(
    files: &dyn CheckpointFiles,
    directory: &Path,
    mut published: Vec<ListedCheckpoint>,
    keep: usize,
) -> io::Result<(Vec<ListedCheckpoint>, Vec<ListedCheckpoint>)> {
    // The age of a checkpoint dated in the future is unknown, and so is the state of one that
    // another writer has saved. They are neither counted nor deleted.
    let horizon = FileClock::read(files, directory).horizon();
    published.retain(|checkpoint| checkpoint.time < horizon);
    // A symbolic link is only another name, and must not take the place of its own target.
    published.retain(|checkpoint| files.link_status(&checkpoint.path).is_ok_and(|status| status.is_directory));
    let mut run = Vec::new();
    for checkpoint in published {
        let is_original = checkpoint.start(files).is_some();
        if is_original || checkpoint.is_marked() {
            run.push((checkpoint, is_original));
        }
    }
    let names: Vec<_> =
        run.iter().map(|(checkpoint, _)| checkpoint.path.file_name().unwrap_or_default().to_string_lossy()).collect();
    let dated: Vec<_> =
        run.iter().zip(&names).map(|((checkpoint, _), name)| (checkpoint.time, name.as_ref())).collect();
    let mut old = Vec::new();
    let mut newer_originals = 0;
    for ((checkpoint, is_original), newer) in run.iter().zip(order::count_newer(&dated)) {
        // A copy may be unfinished, so it does not take the place of an original.
        let newer = if *is_original { newer_originals } else { newer.if_copied };
        newer_originals += u64::from(*is_original);
        if newer >= keep as u64 && !checkpoint.is_protected(files)? {
            old.push(checkpoint.clone());
        }
    }
    // An unfinished copy must not pass for the last whole checkpoint.
    run.retain(|(_, is_original)| *is_original || newer_originals == 0);
    Ok((run.into_iter().map(|(checkpoint, _)| checkpoint).collect(), old))
}

/// Removes the marker last, because a later call only deletes directories that have it. It stays
/// while a subdirectory has a snapshot.
fn remove_marked(files: &dyn CheckpointFiles, path: &Path) -> io::Result<()> {
    if files.detach_if_large(path) {
        return Ok(());
    }
    let mut is_empty = true;
    for entry in files.list(path)?.iter().filter(|entry| entry.name != MARKER_FILE) {
        is_empty &= is_removed(files.remove_listed(path, entry))?;
    }
    if !is_empty {
        return Ok(());
    }
    files.remove_file(&path.join(MARKER_FILE))?;
    files.remove_directory(path)
}

/// Turns the error of a directory that has a snapshot into `Ok(false)`. That must not end a job.
fn is_removed(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(false),
        result => result.map(|()| true),
    }
}

/// Removes the index first, so that a checkpoint is never listed without its data. Returns false if
/// a new save to the path has begun.
fn remove_unmarked(files: &dyn CheckpointFiles, checkpoint: &ListedCheckpoint) -> io::Result<bool> {
    let path = &checkpoint.path;
    let index = path.join(INDEX_FILE);
    // If this listing has files of a new save, one of the checks after it finds that save.
    let names = files.list(path)?;
    if !attempts::all(files, path)?.is_empty() || files.status(&index)?.modified != checkpoint.time {
        return Ok(false);
    }
    files.remove_file(&index)?;
    for entry in names.iter().filter(|entry| is_data(&entry.name)) {
        if_present(files.remove_file(&path.join(&entry.name)))?;
    }
    Ok(true)
}
