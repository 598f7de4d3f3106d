//! Finds out whether a checkpoint is stored, staged or damaged, and waits for its upload.
//!
//! The state is never recorded: it follows from the manifest, the shards and the store.
//! Invariant: a wait that ends without a result only makes a job choose an older checkpoint. It
//! never lets anything be deleted.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pando_types::manifest::CheckpointManifest;
use pando_types::pando_attributes::UploadState;

use super::attempts::INNER_ATTEMPTS;
use super::files::{CheckpointFiles, if_visible};
use super::manifest::{self, ChangedFile};
use super::{CheckpointState, MARKER_FILE};

/// A job passes over a checkpoint whose upload from another machine stands still for this long.
const RESUME_PATIENCE: Duration = Duration::from_secs(10);
/// A save that replaces a checkpoint fails if another rank's upload stands still for this long.
const SAVE_PATIENCE: Duration = Duration::from_secs(600);
const PAUSE_FIRST: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How often a look starts again because a save has replaced the checkpoint meanwhile.
const LOOKS_MAX: usize = 8;

/// See [`super::state`].
pub fn of(files: &dyn CheckpointFiles, checkpoint: &Path) -> io::Result<CheckpointState> {
    Ok(match look(files, checkpoint)? {
        UploadState::Stored => CheckpointState::Stored,
        UploadState::Reachable | UploadState::Awaited(_) => CheckpointState::Staged,
        UploadState::Lost => CheckpointState::Damaged,
    })
}

/// The state that keeps this machine from reading a checkpoint. Waits while its upload advances.
pub(super) fn obstacle(files: &dyn CheckpointFiles, checkpoint: &Path) -> io::Result<Option<CheckpointState>> {
    Ok(match wait(files, checkpoint, UploadState::Reachable, RESUME_PATIENCE)? {
        UploadState::Stored | UploadState::Reachable => None,
        UploadState::Awaited(_) => Some(CheckpointState::Staged),
        UploadState::Lost => Some(CheckpointState::Damaged),
    })
}

/// Waits until the store has all files of an attempt.
pub(super) fn wait_until_stored(files: &dyn CheckpointFiles, directory: &Path) -> io::Result<()> {
    if !files.awaits_upload(directory)?
        || wait(files, directory, UploadState::Stored, SAVE_PATIENCE)? == UploadState::Stored
    {
        return Ok(());
    }
    Err(io::Error::other("the store does not get the staged files of this save; the old checkpoint stays"))
}

fn wait(
    files: &dyn CheckpointFiles,
    checkpoint: &Path,
    goal: UploadState,
    patience: Duration,
) -> io::Result<UploadState> {
    let mut state = look(files, checkpoint)?;
    let mut pause = PAUSE_FIRST;
    let mut stalled = Duration::ZERO;
    while state > goal && state != UploadState::Lost && stalled < patience {
        files.pause(pause);
        let before = std::mem::replace(&mut state, look(files, checkpoint)?);
        stalled = if state == before && state != UploadState::Reachable { stalled + pause } else { Duration::ZERO };
        pause = PAUSE_MAX.min(2 * pause);
    }
    Ok(state)
}

/// Any kind of damage gives [`UploadState::Lost`]. `NotFound` if the checkpoint has gone.
fn look(files: &dyn CheckpointFiles, checkpoint: &Path) -> io::Result<UploadState> {
    let mut manifest = manifest::read(files, checkpoint)?;
    for _ in 0..LOOKS_MAX {
        let is_damaged = is_damaged(files, checkpoint, manifest.as_ref())?;
        let state = if is_damaged { UploadState::Lost } else { upload_state(files, checkpoint, manifest.as_ref())? };
        let before = std::mem::replace(&mut manifest, manifest::read(files, checkpoint)?);
        if manifest == before {
            return files.status(checkpoint).map(|_| state);
        }
    }
    Err(io::Error::other("the checkpoint is replaced faster than it can be checked"))
}

/// Files that were added after the publication, such as logs, do not count.
fn is_damaged(
    files: &dyn CheckpointFiles,
    checkpoint: &Path,
    manifest: Option<&CheckpointManifest>,
) -> io::Result<bool> {
    let has_lost_files = if_visible(files.has_lost_files(checkpoint))? == Some(true);
    let Some(manifest) = manifest else { return Ok(has_lost_files) };
    Ok(manifest::changed_files(files, checkpoint, manifest)?.iter().any(ChangedFile::lacks_data)
        || (has_lost_files && has_damaged_file(files, checkpoint, manifest)?))
}

fn has_damaged_file(files: &dyn CheckpointFiles, checkpoint: &Path, manifest: &CheckpointManifest) -> io::Result<bool> {
    for file in &manifest.files {
        if if_visible(files.has_lost_files(&checkpoint.join(file.path())))? != Some(false) {
            return Ok(true);
        }
    }
    Ok(!manifest.is_complete)
}

fn upload_state(
    files: &dyn CheckpointFiles,
    checkpoint: &Path,
    manifest: Option<&CheckpointManifest>,
) -> io::Result<UploadState> {
    if !files.awaits_upload(checkpoint)? {
        return Ok(UploadState::Stored);
    }
    let own = manifest.iter().flat_map(|manifest| &manifest.files).map(|file| file.path());
    let own: HashSet<_> = own.chain([Path::new(MARKER_FILE)]).map(|path| checkpoint.join(path)).collect();
    let mut worst = UploadState::Stored;
    let mut directories = vec![checkpoint.to_owned()];
    while let Some(directory) = directories.pop().filter(|_| worst <= UploadState::Reachable) {
        let mut paths = Vec::new();
        for entry in files.list(&directory)?.into_iter().filter(|entry| !entry.is_symlink) {
            let path = directory.join(entry.name);
            if !entry.is_directory {
                paths.push(path);
            } else if !path.ends_with(INNER_ATTEMPTS) {
                directories.push(path);
            }
        }
        let all = paths.len();
        paths.retain(|path| own.contains(path) || manifest.is_none_or(|manifest| !manifest.is_complete));
        let state = files.upload_state(&directory)?;
        let is_exact = state == Some(UploadState::Stored) || (state.is_some() && paths.len() == all);
        if is_exact || any_awaits_upload(files, &paths)? {
            // A mount of release 0.3.0 does not tell more.
            worst = worst.max(state.unwrap_or(UploadState::Awaited(0)));
        }
    }
    Ok(worst)
}

fn any_awaits_upload(files: &dyn CheckpointFiles, paths: &[PathBuf]) -> io::Result<bool> {
    for path in paths {
        if files.awaits_upload(path)? {
            return Ok(true);
        }
    }
    Ok(false)
}
