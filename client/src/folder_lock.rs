//! The lock that gives a staging or cache folder to one mount.
//!
//! Invariant: only its owner can open the lock file, since anybody who can open it can hold it.

use std::fs::{File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

const MODE: u32 = 0o600;
/// A worker holds its locks for a moment after its keeper has been killed.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(1);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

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
    let began = Instant::now();
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if began.elapsed() < RELEASE_TIME_MAX => {
                std::thread::sleep(RELEASE_POLL_INTERVAL)
            }
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::other("another mount uses it; give each mount a folder of its own"));
            }
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
}
