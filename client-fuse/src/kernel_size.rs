//! Makes the kernel lower its size of a file, by calling `statx` on the file.
//!
//! No notification lowers a size, and the kernel ignores a reply if it was notified after the
//! request began. But it accepts the reply to a later request.
//!
//! Not here: when this is needed (`services/vfs/src/fs/pages.rs`).
//!
//! Invariants:
//! - A lookup is the last resort, and has a time limit: the holder of the directory's lock may be
//!   waiting for the caller.
//! - The thread that calls its own mount has none of the mount's descriptors, so it cannot keep the
//!   connection open after a crash.

use std::io;
use std::os::fd::{FromRawFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use nix::errno::Errno;
use pando_types::InodeId;
use pando_vfs::ShrunkFile;
use rustix::fs::{AtFlags, Mode, OFlags, Statx, StatxFlags, open, statx};

use crate::calling_process::{descriptors_for, is_status_of};
use crate::waiting_threads::start_without_descriptors;

/// The kernel can ignore the reply to a `statx` too, after another notification or a write.
const STATS_MAX: usize = 8;
/// Other holders of the root's lock wait at most 20 s, for a recall.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(30);
/// `FILEID_INO64_GEN` (linux/exportfs.h): the upper and lower half of a node id, and a generation.
const HANDLE_TYPE: u32 = 0x81;
const HANDLE_BYTES: u32 = 12;

/// Where the worker finds its own mount.
#[derive(Clone)]
pub(crate) struct OwnMount {
    pub(crate) point: PathBuf,
    /// As `major:minor`.
    pub(crate) device_number: String,
}

impl OwnMount {
    /// Blocks until the kernel has at most the file's size, or a newer size.
    pub(crate) fn lower_size(&self, shrunk: ShrunkFile) -> io::Result<()> {
        let (mount, file) = (self.clone(), shrunk.clone());
        let without_lookup = start_without_descriptors(move || {
            let opened = mount.open_through_caller(&file).or_else(|| mount.open_by_handle(&file).ok());
            opened.map(|opened| refresh_size(&opened, file.size)).transpose()
        })?;
        if without_lookup.recv().map_err(io::Error::other)??.is_some() {
            return Ok(());
        }
        let mount = self.clone();
        let with_lookup = start_without_descriptors(move || refresh_size(&mount.open_alias(&shrunk)?, shrunk.size))?;
        with_lookup.recv_timeout(LOOKUP_TIME_MAX).map_err(io::Error::other)?
    }

    fn open_through_caller(&self, shrunk: &ShrunkFile) -> Option<OwnedFd> {
        descriptors_for(shrunk.caller?, shrunk.inode)
            .filter_map(|path| open(path, OFlags::PATH, Mode::empty()).ok())
            .find(|file| self.is_inode(file, shrunk.inode))
    }

    /// For a caller that is not visible. It needs `CAP_DAC_READ_SEARCH`.
    fn open_by_handle(&self, shrunk: &ShrunkFile) -> io::Result<OwnedFd> {
        // SAFETY: takes no pointers. It gives this thread a working directory of its own.
        Errno::result(unsafe { libc::unshare(libc::CLONE_FS) })?;
        std::env::set_current_dir(&self.point)?;
        let number = shrunk.inode.0;
        let mut handle =
            [HANDLE_BYTES, HANDLE_TYPE, (number >> 32) as u32, number as u32, shrunk.fuse_generation as u32];
        // SAFETY: the array has the layout of a `file_handle` with `HANDLE_BYTES` bytes.
        let opened = unsafe { libc::open_by_handle_at(libc::AT_FDCWD, handle.as_mut_ptr().cast(), libc::O_PATH) };
        // SAFETY: the descriptor is new.
        let file = unsafe { OwnedFd::from_raw_fd(Errno::result(opened)?) };
        self.is_inode(&file, shrunk.inode).then_some(file).ok_or(io::ErrorKind::NotFound.into())
    }

    fn open_alias(&self, shrunk: &ShrunkFile) -> io::Result<OwnedFd> {
        let file = open(self.point.join(&shrunk.alias), OFlags::PATH, Mode::empty())?;
        self.is_inode(&file, shrunk.inode).then_some(file).ok_or(io::ErrorKind::NotFound.into())
    }

    fn is_inode(&self, file: &OwnedFd, inode: InodeId) -> bool {
        status(file, AtFlags::STATX_DONT_SYNC).is_ok_and(|found| is_status_of(&found, &self.device_number, inode))
    }
}

fn refresh_size(file: &OwnedFd, mut newest_size: u64) -> io::Result<()> {
    for _ in 0..STATS_MAX {
        if status(file, AtFlags::STATX_DONT_SYNC)?.stx_size <= newest_size {
            return Ok(());
        }
        newest_size = status(file, AtFlags::STATX_FORCE_SYNC)?.stx_size;
    }
    Err(io::Error::other("the kernel ignores the replies"))
}

fn status(file: &OwnedFd, sync: AtFlags) -> io::Result<Statx> {
    Ok(statx(file, "", AtFlags::EMPTY_PATH | sync, StatxFlags::INO | StatxFlags::SIZE)?)
}
