//! Keeps the last checkpoint that is wholly in the store, while newer ones are only staged.
//!
//! The search asks the store about each staged segment, so one rank makes it at a time. Invariant:
//! a rank that does not know the answer deletes nothing.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::clock::FileClock;
use super::files::{CheckpointFiles, if_present, if_visible};
use super::listing::ListedCheckpoint;

const CLAIM_FILE: &str = ".pando-pruning";
/// An older claim is that of a rank that has died.
const CLAIM_AGE_MAX: Duration = Duration::from_secs(600);

/// Removes the file when it is dropped.
pub(super) struct SearchClaim<'a> {
    files: &'a dyn CheckpointFiles,
    path: PathBuf,
}

impl<'a> SearchClaim<'a> {
    /// `None` if another rank has it. Another failure, such as a full quota, is ignored.
    pub fn take(files: &'a dyn CheckpointFiles, directory: &Path) -> io::Result<Option<SearchClaim<'a>>> {
        let path = directory.join(CLAIM_FILE);
        if files.create_new(&path).is_err_and(|error| error.kind() == ErrorKind::AlreadyExists) {
            let now = FileClock::read(files, directory).horizon();
            let status = if_present(files.link_status(&path))?;
            if status.is_none_or(|status| now.duration_since(status.modified).is_ok_and(|age| age < CLAIM_AGE_MAX)) {
                return Ok(None);
            }
        }
        Ok(Some(SearchClaim { files, path }))
    }
}

impl Drop for SearchClaim<'_> {
    fn drop(&mut self) {
        let _ = self.files.remove_file(&self.path);
    }
}

/// Takes the latest uploaded checkpoint out of `old`, and all newer ones: one of those is the next.
/// Returns those. All lists have the latest first.
pub(super) fn spare_last_uploaded(
    files: &dyn CheckpointFiles,
    run: &[PathBuf],
    old: &mut Vec<ListedCheckpoint>,
) -> io::Result<Vec<PathBuf>> {
    let mut spared = Vec::new();
    for path in run {
        spared.extend(old.extract_if(.., |checkpoint| checkpoint.path == *path).map(|checkpoint| checkpoint.path));
        if old.is_empty() || if_visible(is_uploaded(files, path))? == Some(true) {
            return Ok(spared);
        }
    }
    spared.extend(old.drain(..).map(|checkpoint| checkpoint.path));
    Ok(spared)
}

fn is_uploaded(files: &dyn CheckpointFiles, checkpoint: &Path) -> io::Result<bool> {
    let mut directories = vec![checkpoint.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in files.list(&directory)?.into_iter().filter(|entry| !entry.is_symlink) {
            let path = directory.join(&entry.name);
            if entry.is_directory {
                directories.push(path);
            } else if files.awaits_upload(&path)? {
                return Ok(false);
            }
        }
    }
    Ok(true)
}
