//! One published checkpoint: its time, its ranks, and whether somebody keeps it.
//!
//! A directory is a checkpoint if it has the marker, or else PyTorch's index and data files.

use std::collections::HashSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::coordinated::{is_data, rank_of};
use super::files::{CheckpointFiles, SNAPSHOTS, if_visible};
use super::{INDEX_FILE, MARKER_FILE, attempts};

/// A published checkpoint.
#[derive(Debug, Clone)]
pub struct ListedCheckpoint {
    pub path: PathBuf,
    /// The mtime of its marker, or else of its index.
    pub(super) time: SystemTime,
    /// The number of ranks by the names of the data files, if the checkpoint has no marker.
    pub(super) unmarked_ranks: Option<u32>,
}

impl ListedCheckpoint {
    pub(super) fn at(files: &dyn CheckpointFiles, path: PathBuf) -> io::Result<Option<ListedCheckpoint>> {
        if let Some(time) = time_of_file(files, &path.join(MARKER_FILE))? {
            return Ok(Some(ListedCheckpoint { path, time, unmarked_ranks: None }));
        }
        let Some(time) = time_of_file(files, &path.join(INDEX_FILE))? else { return Ok(None) };
        let names = if_visible(files.list(&path))?.unwrap_or_default();
        let last = names.iter().filter(|entry| is_data(&entry.name)).filter_map(|entry| rank_of(&entry.name)).max();
        Ok(last.map(|last| ListedCheckpoint { path, time, unmarked_ranks: Some(last.saturating_add(1)) }))
    }

    pub(super) fn is_marked(&self) -> bool {
        self.unmarked_ranks.is_none()
    }

    /// The start of its attempt. `None` for a copy, and for a checkpoint of another writer.
    pub(super) fn start(&self, files: &dyn CheckpointFiles) -> Option<SystemTime> {
        let name = if self.is_marked() { MARKER_FILE } else { INDEX_FILE };
        attempts::recorded_start(files, &self.path.join(name))
    }

    /// Whether somebody keeps it, by its permissions or by a snapshot of its own.
    pub(super) fn is_protected(&self, files: &dyn CheckpointFiles) -> io::Result<bool> {
        if files.check_changeable(&self.path).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) {
            return Ok(true);
        }
        let snapshots = if_visible(files.list(&self.path.join(SNAPSHOTS)))?.unwrap_or_default();
        if snapshots.is_empty() || !self.is_marked() {
            return Ok(false);
        }
        let inherited = if_visible(files.list(&self.path.with_file_name(SNAPSHOTS)))?.unwrap_or_default();
        let inherited: HashSet<_> = inherited.into_iter().map(|snapshot| snapshot.name).collect();
        Ok(snapshots.iter().any(|snapshot| !inherited.contains(&snapshot.name)))
    }
}

pub(super) fn time_of_file(files: &dyn CheckpointFiles, path: &Path) -> io::Result<Option<SystemTime>> {
    Ok(if_visible(files.status(path))?.filter(|status| !status.is_directory).map(|status| status.modified))
}
