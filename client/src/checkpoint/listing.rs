//! Finds the checkpoints and the attempts in a directory, and deletes old ones.
//!
//! A directory is a checkpoint if it has the marker, or else PyTorch's index and data files.
//!
//! Invariants: only a directory with the marker is deleted as a whole. Of another one, only the
//! files of a save that this module has published are deleted.

use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::attempts::{self, Attempt, RANKS, hidden_sibling, split_hidden};
use super::clock::FileClock;
use super::coordinated::{INDEX_FILE, is_data, rank_of};
use super::files::{CheckpointFiles, if_present, if_visible};
use super::order::{self, ORIGINAL_ATTRIBUTE};
use super::{MARKER_FILE, Staged};

/// The suffix of a checkpoint that is being deleted.
const DELETED: &str = "deleted";

/// A complete checkpoint.
#[derive(Debug, Clone)]
pub struct ListedCheckpoint {
    pub path: PathBuf,
    /// The time of publication.
    pub(super) time: SystemTime,
    /// The number of ranks by the names of the data files, if the checkpoint has no marker.
    pub(super) unmarked_ranks: Option<u32>,
}

impl ListedCheckpoint {
    fn at(files: &dyn CheckpointFiles, path: PathBuf) -> io::Result<Option<ListedCheckpoint>> {
        if let Some(time) = time_of_file(files, &path.join(MARKER_FILE))? {
            return Ok(Some(ListedCheckpoint { path, time, unmarked_ranks: None }));
        }
        let Some(time) = time_of_file(files, &path.join(INDEX_FILE))? else { return Ok(None) };
        let names = if_visible(files.list(&path))?.unwrap_or_default();
        let last = names.iter().filter(|entry| is_data(&entry.name)).filter_map(|entry| rank_of(&entry.name)).max();
        Ok(last.map(|last| ListedCheckpoint { path, time, unmarked_ranks: Some(last.saturating_add(1)) }))
    }

    fn is_marked(&self) -> bool {
        self.unmarked_ranks.is_none()
    }

    /// Whether it was published where it is, and is neither a copy nor from another writer.
    fn is_original(&self, files: &dyn CheckpointFiles) -> bool {
        let name = if self.is_marked() { MARKER_FILE } else { INDEX_FILE };
        files.has_attribute(&self.path.join(name), ORIGINAL_ATTRIBUTE)
    }
}

fn time_of_file(files: &dyn CheckpointFiles, path: &Path) -> io::Result<Option<SystemTime>> {
    Ok(if_visible(files.status(path))?.filter(|status| !status.is_directory).map(|status| status.modified))
}

/// The checkpoints of a directory, latest first, and its unpublished attempts.
pub fn list(files: &dyn CheckpointFiles, directory: &Path) -> io::Result<(Vec<ListedCheckpoint>, Vec<Staged>)> {
    let mut published = Vec::new();
    let mut staged = Vec::new();
    for entry in files.list(directory)?.into_iter().filter(|entry| entry.is_directory || entry.is_symlink) {
        let path = directory.join(&entry.name);
        if let Some((name, suffix)) = split_hidden(&entry.name) {
            if suffix == DELETED {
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
    let marks = if_visible(files.list(&attempt.directory.join(RANKS)))?.unwrap_or_default();
    Ok(Staged { path, done: marks.len() as u32, attempt })
}

/// See [`super::discard`].
pub fn discard(files: &dyn CheckpointFiles, directory: &Path) -> io::Result<Vec<PathBuf>> {
    let (_, staged) = list(files, directory)?;
    staged.iter().try_for_each(|staged| attempts::remove(files, &staged.attempt.directory))?;
    Ok(staged.into_iter().map(|staged| staged.path).collect())
}

/// See [`super::prune`].
pub fn prune(files: &dyn CheckpointFiles, directory: &Path, keep: usize) -> io::Result<Vec<PathBuf>> {
    let (published, staged) = list(files, directory)?;
    let old = all_but_latest(files, directory, published, keep);
    let latest_old = old.iter().find(|checkpoint| checkpoint.is_original(files)).map(|checkpoint| checkpoint.time);
    for staged in &staged {
        // More checkpoints than are kept have been published since it began.
        let is_overtaken = latest_old.is_some_and(|time| staged.attempt.begun < time);
        if is_overtaken || has_lost_its_name(files, staged)? {
            attempts::remove(files, &staged.attempt.directory)?;
        }
    }
    let mut deleted = Vec::new();
    for checkpoint in old {
        let is_deleted = if checkpoint.is_marked() {
            if_present(files.rename(&checkpoint.path, &hidden_sibling(&checkpoint.path, DELETED)?))?.is_some()
        } else {
            if_present(remove_unmarked(files, &checkpoint))? == Some(true)
        };
        if is_deleted {
            deleted.push(checkpoint.path);
        }
    }
    for entry in files.list(directory)? {
        let path = directory.join(&entry.name);
        if entry.is_directory
            && split_hidden(&entry.name).is_some_and(|(_, suffix)| suffix == DELETED)
            && time_of_file(files, &path.join(MARKER_FILE))?.is_some()
        {
            if_present(remove_marked(files, &path))?;
        }
    }
    Ok(deleted)
}

/// Whether an attempt can no longer be published. A coordinated save can replace a checkpoint.
fn has_lost_its_name(files: &dyn CheckpointFiles, staged: &Staged) -> io::Result<bool> {
    let is_published = time_of_file(files, &staged.path.join(MARKER_FILE))?.is_some();
    Ok(is_published && staged.attempt.number.is_some() && staged.attempt.coordinated_files(files)?.is_none())
}

/// See [`super::prunable`].
pub(super) fn prunable(files: &dyn CheckpointFiles, directory: &Path, keep: usize) -> io::Result<Vec<PathBuf>> {
    let old = all_but_latest(files, directory, list(files, directory)?.0, keep);
    Ok(old.into_iter().map(|checkpoint| checkpoint.path).collect())
}

fn all_but_latest(
    files: &dyn CheckpointFiles,
    directory: &Path,
    mut published: Vec<ListedCheckpoint>,
    keep: usize,
) -> Vec<ListedCheckpoint> {
    // The age of a checkpoint dated in the future is unknown, and so is the state of one that
    // another writer has saved. They are neither counted nor deleted.
    let horizon = FileClock::read(files, directory).horizon();
    published.retain(|checkpoint| checkpoint.time < horizon);
    // A symbolic link is only another name, and must not take the place of its own target.
    published.retain(|checkpoint| files.link_status(&checkpoint.path).is_ok_and(|status| status.is_directory));
    published.retain(|checkpoint| checkpoint.is_marked() || checkpoint.is_original(files));
    let names: Vec<_> =
        published.iter().map(|each| each.path.file_name().unwrap_or_default().to_string_lossy()).collect();
    let run: Vec<_> = published.iter().zip(&names).map(|(checkpoint, name)| (checkpoint.time, name.as_ref())).collect();
    let keep = keep as u64;
    let counted = published.iter().zip(order::count_newer(&run));
    let old =
        counted.filter(|(each, newer)| newer.if_copied >= keep || newer.if_original >= keep && each.is_original(files));
    old.map(|(checkpoint, _)| checkpoint.clone()).collect()
}

/// Removes the marker last, because a later call only deletes directories that have it.
fn remove_marked(files: &dyn CheckpointFiles, path: &Path) -> io::Result<()> {
    for entry in files.list(path)?.iter().filter(|entry| entry.name != MARKER_FILE) {
        files.remove_listed(path, entry)?;
    }
    files.remove_file(&path.join(MARKER_FILE))?;
    files.remove_directory(path)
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
