//! Opens a file for Pando's own bookkeeping, which `pando report cold` must not take for a use.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

/// Opens a file for reading with `O_NOATIME`. Linux permits that only to the owner and to root, so
/// for other users this is an ordinary open.
pub fn open(path: &Path) -> io::Result<File> {
    match rustix::fs::open(path, OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOATIME, Mode::empty()) {
        Err(Errno::PERM) => File::open(path),
        opened => Ok(File::from(opened?)),
    }
}
