//! The data directory that a restore fills.
//!
//! Invariant: it gets its file FORMAT last. Until then it has the file RESTORING, no server starts
//! on it, and the next restore empties it.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::geteuid;

use super::RestoreError;
use crate::server::data_dir::{DataDir, DataDirError, io_error};
use crate::server::format_file;
use crate::server::recovery::RecoveryError;

const MARKER: &str = "RESTORING";

/// Dropping it removes an unfinished restore.
pub(super) struct RestoreTarget {
    pub directory: DataDir,
    /// Locked while the restore runs.
    _marker: File,
}

impl RestoreTarget {
    pub fn create(data: &Path) -> Result<RestoreTarget, RestoreError> {
        if data.join(format_file::NAME).exists() {
            return Err(RestoreError::NotEmpty(data.into()));
        }
        if let Ok(found) = data.metadata()
            && geteuid().is_root()
            && found.uid() != 0
        {
            return Err(RecoveryError::OtherOwner { data: data.into(), owner: found.uid() }.into());
        }
        if let Ok(marker) = File::open(data.join(MARKER)) {
            marker.try_lock().map_err(|_| DataDirError::InUse { path: data.into() })?;
            remove_unfinished(data);
        }
        let directory = match DataDir::open(data, "", None) {
            Ok(directory) if directory.is_fresh() => directory,
            Ok(_) | Err(DataDirError::Foreign { .. }) => return Err(RestoreError::NotEmpty(data.into())),
            Err(error) => return Err(error.into()),
        };
        let marker = File::create(data.join(MARKER)).and_then(|marker| marker.lock().map(|()| marker));
        let target = RestoreTarget { directory, _marker: marker.map_err(|error| io_error("write to", data, error))? };
        target.directory.make_private()?;
        Ok(target)
    }
}

impl Drop for RestoreTarget {
    fn drop(&mut self) {
        if self.directory.is_fresh() {
            remove_unfinished(self.directory.path());
        } else {
            let _ = fs::remove_file(self.directory.path().join(MARKER));
        }
    }
}

/// Whether this user's directory has a restore whose process was killed.
pub fn is_abandoned(data: &Path) -> bool {
    data.symlink_metadata().is_ok_and(|found| found.is_dir() && found.uid() == geteuid().as_raw())
        // The marker is locked before this folder is made.
        && data.join("state").exists()
        && File::open(data.join(MARKER)).is_ok_and(|marker| marker.try_lock().is_ok())
}

/// What cannot be removed makes the next restore refuse the directory.
fn remove_unfinished(data: &Path) {
    for folder in ["state", "log"] {
        let _ = fs::remove_dir_all(data.join(folder));
    }
    for file in ["OWNER", MARKER] {
        let _ = fs::remove_file(data.join(file));
    }
}
