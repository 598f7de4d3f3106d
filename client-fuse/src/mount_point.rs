//! The directory to mount on: checking it, freeing it after a crash, and unmounting.
//!
//! Not here: the FUSE session (`mount.rs`) and the list of mounts (`mount_table.rs`).
//! Invariant: without an explicit request, only dead Pando mounts are detached.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use nix::sys::statvfs::statvfs;

use crate::error::MountError;
use crate::mount_table::{self, Mount};

/// Several crashes can leave dead mounts on top of each other. At most this many are freed.
const DEAD_MOUNTS_MAX: usize = 16;
/// A mount is busy for a moment while a program such as a file indexer reads it.
const BUSY_TRIES: usize = 5;
const BUSY_PAUSE: Duration = Duration::from_millis(100);

/// The result of [`unmount`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unmounted {
    /// The mount point is free.
    Done,
    /// Processes use the mount, so nothing has changed.
    Busy,
}

/// The path of a mount point as the mount table shows it: absolute and without symbolic links.
/// The last component may be missing, or be a dead mount.
pub fn absolute(path: &Path) -> Result<PathBuf, MountError> {
    if let Ok(resolved) = path.canonicalize() {
        return Ok(resolved);
    }
    let path = std::path::absolute(path).map_err(|source| MountError::InvalidPath { path: path.into(), source })?;
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => Ok(parent.canonicalize().unwrap_or_else(|_| parent.to_owned()).join(name)),
        _ => Ok(path),
    }
}

/// Whether the process that served a FUSE mount has ended. Uses `statvfs`, because the kernel may
/// answer `stat` from its cache. A process that is just dying gives ECONNABORTED.
pub fn is_dead(path: &Path) -> bool {
    statvfs(path).is_err_and(|error| matches!(error, Errno::ENOTCONN | Errno::ECONNABORTED))
}

/// Detaches the dead Pando mounts at an [`absolute`] path. Returns how many there were.
pub fn free_dead(path: &Path) -> Result<usize, MountError> {
    let dead_mount = |reason| MountError::DeadMount { path: path.into(), reason };
    for freed in 0..DEAD_MOUNTS_MAX {
        if !is_dead(path) {
            return Ok(freed);
        }
        match mount_table::at(path)? {
            Some(mount) if mount.is_pando() => unmount(path, true)?,
            _ => return Err(dead_mount("is a dead mount of another file system")),
        };
    }
    Err(dead_mount("has too many dead mounts"))
}

/// Aborts the FUSE connection of a mount, so that all its calls fail. The mount stays.
pub fn abort(mount: &Mount) -> Result<(), MountError> {
    let minor = mount.device.rsplit(':').next().unwrap_or_default();
    let control = File::options().write(true).open(format!("/sys/fs/fuse/connections/{minor}/abort"));
    if control.and_then(|mut control| control.write_all(b"1")).is_ok() {
        return Ok(());
    }
    // Without that control file system only root can do it. The open root keeps the mount busy.
    let _root = File::options().read(true).custom_flags(libc::O_PATH).open(&mount.point);
    match umount2(&mount.point, MntFlags::UMOUNT_NOFOLLOW | MntFlags::MNT_FORCE) {
        Ok(()) | Err(Errno::EBUSY) => Ok(()),
        Err(_) => Err(MountError::Hanging { path: mount.point.clone() }),
    }
}

/// Frees an [`absolute`] path of dead mounts and checks that it is an empty directory.
pub(crate) fn prepare(path: &Path) -> Result<(), MountError> {
    if free_dead(path)? > 0 {
        tracing::warn!("freed {}, where a crash had left a dead mount", path.display());
    }
    let path_buf = || path.to_path_buf();
    let unreadable = |source| MountError::Unreadable { path: path_buf(), source };
    let meta = match std::fs::metadata(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Err(MountError::Missing { path: path_buf() }),
        meta => meta.map_err(unreadable)?,
    };
    if !meta.is_dir() {
        return Err(MountError::NotADirectory { path: path_buf() });
    }
    if mount_table::fuse_device(path).is_some() {
        return Err(MountError::InUse { path: path_buf() });
    }
    match std::fs::read_dir(path).map_err(unreadable)?.next() {
        None => Ok(()),
        Some(_) => Err(MountError::NotEmpty { path: path_buf() }),
    }
}

/// Unmounts. With `detach`, a busy mount also leaves the directory tree at once, and its users
/// keep their open files.
pub fn unmount(path: &Path, detach: bool) -> Result<Unmounted, MountError> {
    let flags = MntFlags::UMOUNT_NOFOLLOW | if detach { MntFlags::MNT_DETACH } else { MntFlags::empty() };
    match umount2(path, flags) {
        Ok(()) => Ok(Unmounted::Done),
        Err(Errno::EBUSY) => Ok(Unmounted::Busy),
        Err(Errno::EPERM) => unmount_as_user(path, detach),
        Err(error) => Err(MountError::Unmount { path: path.into(), reason: error.desc().into() }),
    }
}

fn unmount_as_user(path: &Path, detach: bool) -> Result<Unmounted, MountError> {
    let output = Command::new("fusermount3").args([if detach { "-uz" } else { "-u" }, "--"]).arg(path).output();
    let output = output.map_err(MountError::NoFusermount)?;
    let message = String::from_utf8_lossy(&output.stderr);
    match output.status.success() {
        true => Ok(Unmounted::Done),
        false if message.contains("busy") => Ok(Unmounted::Busy),
        false if message.contains("not found in") => Err(MountError::NotOwner { path: path.into() }),
        false => Err(MountError::Unmount { path: path.into(), reason: message.trim().into() }),
    }
}

/// Unmounts, and detaches a mount that stays busy. Succeeds if nothing is mounted at `path`.
pub(crate) fn unmount_or_detach(path: &Path) -> Result<(), MountError> {
    for _ in 0..BUSY_TRIES {
        match umount2(path, MntFlags::empty()) {
            Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => return Ok(()),
            Err(Errno::EBUSY) => std::thread::sleep(BUSY_PAUSE),
            Err(_) => break,
        }
    }
    match unmount(path, true) {
        // Another process has unmounted it in the meantime.
        Err(_) if matches!(mount_table::at(path), Ok(None)) => Ok(()),
        result => result.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_point_must_be_an_empty_directory() {
        let dir = tempfile::tempdir().unwrap();
        prepare(dir.path()).unwrap();
        assert!(matches!(prepare(&dir.path().join("absent")), Err(MountError::Missing { .. })));
        let file = dir.path().join("file");
        std::fs::write(&file, b"x").unwrap();
        assert!(matches!(prepare(&file), Err(MountError::NotADirectory { .. })));
        let error = prepare(dir.path()).unwrap_err();
        assert!(matches!(error, MountError::NotEmpty { .. }));
        assert!(!error.to_string().contains('\n'));
    }

    #[test]
    fn absolute_resolves_links_and_accepts_a_missing_last_component() {
        let dir = tempfile::tempdir().unwrap();
        let real = dir.path().canonicalize().unwrap().join("real");
        std::fs::create_dir(&real).unwrap();
        std::os::unix::fs::symlink(&real, dir.path().join("link")).unwrap();
        assert_eq!(absolute(&dir.path().join("link/absent")).unwrap(), real.join("absent"));
        assert_eq!(absolute(&dir.path().join("link")).unwrap(), real);
    }

    #[test]
    fn unmounting_a_plain_directory_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        if nix::unistd::geteuid().is_root() {
            unmount_or_detach(dir.path()).unwrap();
        }
        assert_eq!(mount_table::fuse_device(dir.path()), None);
    }
}
