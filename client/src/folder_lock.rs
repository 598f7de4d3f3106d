//! The lock that gives a staging or cache folder to one mount.
//!
//! Invariant: only its owner can open the lock file, since anybody who can open it can hold it.

use std::fs::{File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

const MODE: u32 = 0o600;

/// Locks an existing folder until the returned file is closed.
pub(crate) fn acquire(folder: &Path) -> io::Result<File> {
    let path = folder.join("lock");
    let file = File::options().create(true).truncate(false).write(true).mode(MODE).open(&path)?;
    // An existing file may have a wider mode. The target of a link is not ours to change.
    if !path.is_symlink()
        && let Err(error) = file.set_permissions(Permissions::from_mode(MODE))
    {
        tracing::warn!(file = %path.display(), %error, "other users may be able to hold this lock");
    }
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(io::Error::other("another mount uses it; give each mount a folder of its own"))
        }
        Err(TryLockError::Error(error)) => Err(error),
    }
}
