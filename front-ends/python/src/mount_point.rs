//! Makes sure that a call reaches Pando, and not the local directory below its mount point.
//!
//! A call opens the mount's root, checks it, and names its paths through that descriptor. No
//! descriptor outlives its call, so an idle connection does not keep the mount busy, and it follows
//! a mount that is started again.
//!
//! Invariant: the check sends no request to the mount, so it never waits for a server.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use pando_client::{Errno, FsError};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags};

use crate::convert::from_io;

const MOUNT_TABLE: &str = "/proc/self/mountinfo";
/// The types of a mount, and of a virtual machine's mount. `_mounts.py` has the same.
const MOUNT_TYPES: [&[u8]; 2] = [b"fuse.pando", b"virtiofs"];
/// From Linux 6.8 on, this asks for an id that no later mount gets. Older kernels ignore it.
const UNIQUE_MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(nix::libc::STATX_MNT_ID_UNIQUE);

#[derive(Clone, Copy, PartialEq, Eq)]
struct MountIdentity {
    major: u32,
    minor: u32,
    mount_id: u64,
}

pub(crate) struct MountPoint {
    path: PathBuf,
    /// The mount that the table has last shown to be Pando.
    checked: Mutex<Option<MountIdentity>>,
}

/// The root of a mount. While this lives, its paths lead to that mount, even after a lazy unmount.
pub(crate) struct HeldMount {
    pub(crate) root: OwnedFd,
    pub(crate) prefix: PathBuf,
}

impl HeldMount {
    /// `path` begins with `/`.
    pub(crate) fn local(&self, path: &Path) -> PathBuf {
        let mut local = self.prefix.clone().into_os_string();
        local.push(path);
        local.into()
    }
}

impl MountPoint {
    pub(crate) fn new(path: PathBuf) -> MountPoint {
        MountPoint { path, checked: Mutex::default() }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Fails with ENOTCONN if the mount has gone, as the kernel does if its process has died.
    pub(crate) fn hold(&self) -> Result<HeldMount, FsError> {
        let root = match rustix::fs::open(&self.path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
        {
            Ok(root) => root,
            Err(rustix::io::Errno::NOENT | rustix::io::Errno::NOTDIR) => return Err(self.gone()),
            Err(errno) => return Err(from_io(errno.into())),
        };
        self.check(identity(&root, Path::new(""))?)?;
        let prefix = format!("/proc/self/fd/{}", root.as_raw_fd()).into();
        Ok(HeldMount { root, prefix })
    }

    pub(crate) fn is_mounted(&self) -> bool {
        identity(CWD, &self.path).and_then(|found| self.check(found)).is_ok()
    }

    fn check(&self, found: MountIdentity) -> Result<(), FsError> {
        let checked = || self.checked.lock().unwrap_or_else(PoisonError::into_inner);
        if *checked() == Some(found) {
            return Ok(());
        }
        let table = std::fs::read(MOUNT_TABLE).map_err(from_io)?;
        let device = format!("{}:{}", found.major, found.minor);
        let point = escaped(&self.path);
        if !table.split(|byte| *byte == b'\n').any(|line| is_pando_at(line, device.as_bytes(), &point)) {
            return Err(self.gone());
        }
        *checked() = Some(found);
        Ok(())
    }

    fn gone(&self) -> FsError {
        let detail = format!("Pando is no longer mounted at {}; mount it again", self.path.display());
        FsError { detail, ..Errno(nix::libc::ENOTCONN).into() }
    }
}

fn identity(directory: impl AsFd, path: &Path) -> Result<MountIdentity, FsError> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let found = rustix::fs::statx(directory, path, flags, UNIQUE_MOUNT_ID).map_err(|errno| from_io(errno.into()))?;
    Ok(MountIdentity { major: found.stx_dev_major, minor: found.stx_dev_minor, mount_id: found.stx_mnt_id })
}

/// A path as the mount table writes it.
fn escaped(path: &Path) -> Vec<u8> {
    let mut text = Vec::new();
    for byte in path.as_os_str().as_bytes() {
        if b" \t\n\\".contains(byte) {
            text.extend(format!("\\{byte:03o}").bytes());
        } else {
            text.push(*byte);
        }
    }
    text
}

fn is_pando_at(line: &[u8], device: &[u8], point: &[u8]) -> bool {
    let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let kind = fields.iter().skip_while(|field| **field != b"-").nth(1);
    fields.get(2) == Some(&device)
        && fields.get(4) == Some(&point)
        && kind.is_some_and(|kind| MOUNT_TYPES.contains(kind))
}
