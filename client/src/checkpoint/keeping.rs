//! Finds the old checkpoints that must stay, because newer ones are damaged or only staged.
//!
//! The search looks at each file and each staged segment, so one rank makes it at a time.
//! Invariant: a rank that does not know the answer deletes nothing.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use super::clock::FileClock;
use super::files::{CheckpointFiles, if_present, if_visible};
use super::published::ListedCheckpoint;
use super::{CheckpointState, state};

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

#[derive(Default)]
pub(super) struct SparedCheckpoints {
    pub paths: Vec<PathBuf>,
    /// The time of the latest checkpoint that is whole and stored.
    pub stored_time: Option<SystemTime>,
}

/// Takes out of `old` the latest stored checkpoint with all newer ones, and a whole one for each
/// damaged one that is kept. Both lists have the latest first.
pub(super) fn spare_needed(
    files: &dyn CheckpointFiles,
    run: &[ListedCheckpoint],
    old: &mut Vec<ListedCheckpoint>,
) -> io::Result<SparedCheckpoints> {
    let mut spared = SparedCheckpoints::default();
    let mut lacking: usize = 0;
    for checkpoint in run {
        let old_at = old.iter().position(|other| other.path == checkpoint.path);
        let has_stored = spared.stored_time.is_some();
        if has_stored && (old.is_empty() || (old_at.is_some() && lacking == 0)) {
            break;
        }
        let state = if_visible(state::of(files, &checkpoint.path))?;
        let is_damaged = state == Some(CheckpointState::Damaged);
        match old_at {
            None => lacking += usize::from(is_damaged),
            Some(_) if is_damaged && has_stored => {}
            Some(at) => {
                spared.paths.push(old.remove(at).path);
                lacking = lacking.saturating_sub(usize::from(!is_damaged));
            }
        }
        if state == Some(CheckpointState::Stored) {
            spared.stored_time.get_or_insert(checkpoint.time);
        }
    }
    let has_no_successor = |checkpoint: &mut ListedCheckpoint| spared.stored_time < Some(checkpoint.time);
    spared.paths.extend(old.extract_if(.., has_no_successor).map(|checkpoint| checkpoint.path));
    Ok(spared)
}
