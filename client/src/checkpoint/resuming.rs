//! Chooses the checkpoint from which a job resumes, and lets it save again the steps after that.

use std::io;
use std::path::{Path, PathBuf};

use super::files::{CheckpointFiles, if_present, if_visible, parent_of};
use super::listing::{self, ListedCheckpoint};
use super::{CheckpointState, state};

/// The checkpoints of a directory. Both lists have the latest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResumeOrder {
    /// The latest one that this machine can read, and then all older ones, which are not checked.
    pub candidates: Vec<PathBuf>,
    /// The newer ones.
    pub unreadable: Vec<(PathBuf, CheckpointState)>,
}

impl ResumeOrder {
    /// The candidates, and then the staged checkpoints, whose machine may return. A job that has
    /// only those should fail, and not start from the beginning.
    pub fn into_paths(self) -> Vec<PathBuf> {
        let staged = self.unreadable.into_iter().filter(|(_, state)| *state == CheckpointState::Staged);
        self.candidates.into_iter().chain(staged.map(|(path, _)| path)).collect()
    }

    /// A sentence for each checkpoint that is passed over.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.unreadable.iter().map(|(path, state)| {
            let reason = match state {
                CheckpointState::Damaged => "it is damaged; `pando checkpoint verify` names the files",
                _ => "it is staged on a machine that does not upload it; `pando status` names that machine",
            };
            format!("the checkpoint {:?} is passed over, because {reason}", path.file_name().unwrap_or_default())
        })
    }
}

/// See [`super::resume_order`].
pub fn order(files: &dyn CheckpointFiles, directory: &Path) -> io::Result<ResumeOrder> {
    let mut order = ResumeOrder::default();
    for ListedCheckpoint { path, .. } in listing::list(files, directory)?.0 {
        if order.candidates.is_empty() {
            match if_visible(state::obstacle(files, &path))? {
                Some(Some(state)) => order.unreadable.push((path, state)),
                None if !files.exists(&path)? => {}
                Some(None) | None => order.candidates.push(path),
            }
        } else {
            order.candidates.push(path);
        }
    }
    Ok(order)
}

/// Hides a checkpoint that a job has had to pass over, and the newer ones: if their uploads ended
/// later, they would block the job's next steps. Returns whether the name is free; other ranks do
/// the same at the same time.
pub(super) fn set_aside_if_unreadable(files: &dyn CheckpointFiles, path: &Path) -> io::Result<bool> {
    if hidden_name(files, path)?.is_some() {
        let unreadable = order(files, parent_of(path))?.unreadable;
        let own = unreadable.iter().position(|(other, _)| other.file_name() == path.file_name());
        for (checkpoint, _) in &unreadable[..own.map_or(0, |at| at + 1)] {
            if let Some(hidden) = hidden_name(files, checkpoint)? {
                if_present(files.rename(checkpoint, &hidden))?;
            }
        }
    }
    Ok(!files.exists(path)?)
}

/// `None` unless the path is a checkpoint that may be hidden.
fn hidden_name(files: &dyn CheckpointFiles, path: &Path) -> io::Result<Option<PathBuf>> {
    if let Some(status) = if_present(files.link_status(path))?.filter(|status| status.is_directory)
        && let Some(checkpoint) = ListedCheckpoint::at(files, path.to_owned())?
        && checkpoint.is_marked()
    {
        return listing::replaced_path(path, status.inode).map(Some);
    }
    Ok(None)
}
