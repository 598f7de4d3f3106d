//! Binds a directory of a mount to the path of a pod's volume, and removes that again.
//!
//! Invariants: no symbolic link is followed inside a mount. A target is only looked at without a
//! request to its mount, which may be dead. Nothing but an empty directory is ever deleted.

use std::ffi::CString;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, StatxAttributes, StatxFlags, open, openat2, statx};

use crate::limits::STACKED_MOUNTS_MAX;

const DIRECTORY_HANDLE: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// What the kernel knows of a directory without asking its file system.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DirectoryIdentity {
    /// As `major:minor`.
    pub device: String,
    pub inode: u64,
    pub is_mount_root: bool,
}

pub(crate) fn open_directory(path: &Path) -> io::Result<OwnedFd> {
    Ok(open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?)
}

pub(crate) fn identify(directory: impl AsFd) -> io::Result<DirectoryIdentity> {
    let found = statx(directory, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO)?;
    Ok(DirectoryIdentity {
        device: format!("{}:{}", found.stx_dev_major, found.stx_dev_minor),
        inode: found.stx_ino,
        is_mount_root: found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT),
    })
}

/// `path` is relative. A pod that can write above a volume must not redirect it by a link.
pub(crate) fn open_below(root: impl AsFd, path: &Path) -> io::Result<OwnedFd> {
    let confined = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    Ok(openat2(root, Path::new(".").join(path), DIRECTORY_HANDLE, Mode::empty(), confined)?)
}

/// Creates the directory `target`, and mounts `source` there.
pub(crate) fn bind(source: impl AsFd, target: &Path, is_read_only: bool) -> io::Result<()> {
    match DirBuilder::new().mode(0o750).create(target) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    let tree = copy_tree(source)?;
    // A later remount would not reach the kubelet's mount namespace.
    let needs_remount = match is_read_only.then(|| make_read_only(&tree)) {
        // Before Linux 5.12. The runtime also makes the container's own copy read-only.
        Some(Err(Errno::ENOSYS)) => true,
        Some(Err(error)) => return Err(error.into()),
        Some(Ok(())) | None => false,
    };
    attach(&tree, target)?;
    if needs_remount {
        let flags =
            MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(None::<&str>, target, None::<&str>, flags, None::<&str>)?;
    }
    Ok(())
}

/// Succeeds if there is no such path.
pub(crate) fn unbind(target: &Path) -> io::Result<()> {
    for _ in 0..STACKED_MOUNTS_MAX {
        match umount2(target, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            Ok(()) => {}
            Err(Errno::EINVAL | Errno::ENOENT) => break,
            Err(error) => return Err(error.into()),
        }
    }
    match fs::remove_dir(target) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn copy_tree(source: impl AsFd) -> Result<OwnedFd, Errno> {
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | libc::AT_EMPTY_PATH.cast_unsigned();
    // SAFETY: the descriptor is open, and the path is a constant with its NUL.
    let tree = unsafe { libc::syscall(libc::SYS_open_tree, source.as_fd().as_raw_fd(), c"".as_ptr(), flags) };
    let tree = Errno::result(tree)?;
    // SAFETY: the kernel has just made this descriptor, and nothing owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(tree as i32) })
}

fn make_read_only(tree: &OwnedFd) -> Result<(), Errno> {
    let attributes = libc::mount_attr { attr_set: libc::MOUNT_ATTR_RDONLY, attr_clr: 0, propagation: 0, userns_fd: 0 };
    let size = size_of_val(&attributes);
    // SAFETY: the kernel only reads the path and `size` bytes of `attributes`, which outlive the
    // call.
    let result = unsafe {
        libc::syscall(libc::SYS_mount_setattr, tree.as_raw_fd(), c"".as_ptr(), libc::AT_EMPTY_PATH, &attributes, size)
    };
    Errno::result(result).map(drop)
}

fn attach(tree: &OwnedFd, target: &Path) -> io::Result<()> {
    let target = CString::new(target.as_os_str().as_bytes())?;
    let flags = libc::MOVE_MOUNT_F_EMPTY_PATH;
    // SAFETY: the kernel only reads the two paths, which have their NUL and outlive the call.
    let result = unsafe {
        libc::syscall(libc::SYS_move_mount, tree.as_raw_fd(), c"".as_ptr(), libc::AT_FDCWD, target.as_ptr(), flags)
    };
    Ok(Errno::result(result).map(drop)?)
}
