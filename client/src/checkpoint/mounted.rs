//! The calls of the checkpoint protocol as system calls, on any mounted file system.

use std::ffi::{CStr, CString, OsStr};
use std::fs::{self, Metadata};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use pando_types::FsError;
use pando_types::pando_attributes::{
    PandoAttribute, REMOVE_TREE, SYNCED, TIME, UPLOAD_STATE, UPLOADING, UploadState, VALUE_BYTES_MAX,
};
use rustix::fs::{
    Access, AtFlags, CWD, Dir, FileType, Mode, OFlags, StatxFlags, XattrFlags, accessat, getxattr, lsetxattr, openat,
    statx, unlinkat,
};
use rustix::io::Errno;

use super::files::{CheckpointFiles, ListedName, NameCounts, PathStatus, if_present};
use crate::interruptible::{self, repeat};
use crate::protection::mounted::{create_like, mkdir_like};

/// The files that this process reaches through the kernel.
pub struct MountedFiles<'a> {
    /// The text that is put before each path.
    pub prefix: &'a Path,
    /// Asked before each system call. If it says no, the call fails with EINTR.
    pub keep_waiting: &'a dyn Fn() -> bool,
}

impl MountedFiles<'_> {
    fn local(&self, path: &Path) -> PathBuf {
        let mut local = self.prefix.as_os_str().to_owned();
        local.push(path);
        local.into()
    }

    fn call<T, E: Into<io::Error>>(&self, path: &Path, mut call: impl FnMut(&Path) -> Result<T, E>) -> io::Result<T> {
        let local = self.local(path);
        repeat(self.keep_waiting, || call(&local).map_err(Into::into))
    }

    /// False on other file systems and on older mounts, which do not have the attribute.
    fn is_nonzero(&self, path: &Path, name: &str) -> io::Result<bool> {
        Ok(self.attribute(path, name)?.is_some_and(|count| count != b"0"))
    }

    /// Works on descriptors, so that a directory that becomes a symbolic link leads nowhere else.
    fn remove_below(&self, parent: BorrowedFd<'_>, name: &CStr, kind: FileType) -> io::Result<()> {
        let unlink = |flags| repeat(self.keep_waiting, || Ok(unlinkat(parent, name, flags)?));
        if !matches!(kind, FileType::Directory | FileType::Unknown) {
            return unlink(AtFlags::empty());
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let directory = match repeat(self.keep_waiting, || Ok(openat(parent, name, flags, Mode::empty())?)) {
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOTDIR | Errno::LOOP)) => {
                return unlink(AtFlags::empty());
            }
            opened => opened?,
        };
        for entry in Dir::new(directory.try_clone()?)? {
            let entry = entry?;
            if entry.file_name() != c"." && entry.file_name() != c".." {
                if_present(self.remove_below(directory.as_fd(), entry.file_name(), entry.file_type()))?;
            }
        }
        unlink(AtFlags::REMOVEDIR)
    }
}

impl CheckpointFiles for MountedFiles<'_> {
    fn status(&self, path: &Path) -> io::Result<PathStatus> {
        self.call(path, |path| status_of(&fs::metadata(path)?))
    }

    fn link_status(&self, path: &Path) -> io::Result<PathStatus> {
        self.call(path, |path| status_of(&fs::symlink_metadata(path)?))
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<ListedName>> {
        self.call(directory, list)
    }

    fn counts(&self, directory: &Path) -> io::Result<Option<NameCounts>> {
        if self.attribute(directory, TIME)?.is_none() {
            return Ok(None);
        }
        // The kernel may keep the attributes of a fragmented directory for a second.
        let wanted = StatxFlags::SIZE | StatxFlags::NLINK;
        let status = self.call(directory, |path| statx(CWD, path, AtFlags::STATX_FORCE_SYNC, wanted))?;
        Ok(Some(NameCounts::of_pando(status.stx_size, status.stx_nlink.into())))
    }

    fn time_of_new_file(&self, directory: &Path) -> Option<SystemTime> {
        if let Ok(Some(nanos)) = self.attribute(directory, TIME) {
            return Some(SystemTime::UNIX_EPOCH + Duration::from_nanos(str::from_utf8(&nanos).ok()?.parse().ok()?));
        }
        let file = interruptible::open(self.keep_waiting, &self.local(directory), OFlags::WRONLY | OFlags::TMPFILE);
        file.ok()?.metadata().ok()?.modified().ok()
    }

    fn make_directory(&self, path: &Path) -> io::Result<()> {
        self.call(path, |path| fs::create_dir(path))
    }

    fn make_directory_like(&self, path: &Path, model: &Path) -> io::Result<()> {
        mkdir_like(self.keep_waiting, &self.local(path), &self.local(model)).map_err(os_error)
    }

    fn write_like(&self, path: &Path, model: &Path, bytes: &[u8]) -> io::Result<()> {
        let file = create_like(self.keep_waiting, &self.local(path), &self.local(model)).map_err(os_error)?;
        interruptible::write_and_close(self.keep_waiting, file, bytes)
    }

    fn create_new(&self, path: &Path) -> io::Result<()> {
        // An interrupted call may still take effect, and a second one would then get EEXIST.
        let is_first = std::cell::Cell::new(true);
        let once = || is_first.replace(false) && (self.keep_waiting)();
        interruptible::open(&once, &self.local(path), OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL).map(drop)
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        interruptible::write_file(self.keep_waiting, &self.local(path), bytes)
    }

    fn rename(&self, path: &Path, new_path: &Path) -> io::Result<()> {
        self.call(path, |path| fs::rename(path, self.local(new_path)))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.call(path, |path| fs::remove_file(path))
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.call(path, |path| fs::remove_dir(path))
    }

    fn remove_tree(&self, path: &Path) -> io::Result<()> {
        let local = CString::new(OsStr::as_bytes(self.local(path).as_os_str()))?;
        self.remove_below(CWD, &local, FileType::Unknown)
    }

    fn detach_tree(&self, path: &Path) -> io::Result<()> {
        self.set_attribute(path, REMOVE_TREE, b"")
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        let directory = interruptible::open(self.keep_waiting, &self.local(path), OFlags::RDONLY)?;
        repeat(self.keep_waiting, || Ok(rustix::fs::fsync(&directory)?))
    }

    fn sync_own_changes(&self, directory: &Path) -> bool {
        matches!(self.attribute(directory, SYNCED), Ok(Some(_)))
    }

    fn has_lost_files(&self, path: &Path) -> io::Result<bool> {
        self.is_nonzero(path, PandoAttribute::Lost.name())
    }

    fn upload_state(&self, directory: &Path) -> io::Result<Option<UploadState>> {
        Ok(self
            .attribute(directory, UPLOAD_STATE)
            .map_err(explain_upload)?
            .and_then(|value| UploadState::parse(&value)))
    }

    fn awaits_upload(&self, path: &Path) -> io::Result<bool> {
        self.is_nonzero(path, UPLOADING).map_err(explain_upload)
    }

    fn set_attribute(&self, path: &Path, name: &str, value: &[u8]) -> io::Result<()> {
        self.call(path, |path| lsetxattr(path, name, value, XattrFlags::empty()))
    }

    fn attribute(&self, path: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
        let mut value = vec![0; VALUE_BYTES_MAX];
        match self.call(path, |path| getxattr(path, name, &mut value[..])) {
            Ok(length) => Ok(Some(value[..length].to_vec())),
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::OPNOTSUPP | Errno::NODATA)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn set_modified(&self, path: &Path, time: SystemTime) -> io::Result<()> {
        let file = interruptible::open(self.keep_waiting, &self.local(path), OFlags::RDONLY)?;
        repeat(self.keep_waiting, || file.set_modified(time))
    }

    fn check_changeable(&self, directory: &Path) -> io::Result<()> {
        self.call(directory, |path| accessat(CWD, path, Access::WRITE_OK | Access::EXEC_OK, AtFlags::EACCESS))
    }
}

fn explain_upload(error: io::Error) -> io::Error {
    if Errno::from_io_error(&error) != Some(Errno::IO) {
        return error;
    }
    io::Error::other("the mount cannot ask the object store or the servers which files are uploaded; see its log")
}

fn os_error(error: FsError) -> io::Error {
    io::Error::from_raw_os_error(error.errno.0)
}

fn status_of(metadata: &Metadata) -> io::Result<PathStatus> {
    Ok(PathStatus {
        is_directory: metadata.is_dir(),
        inode: metadata.ino(),
        size_bytes: metadata.len(),
        modified: metadata.modified()?,
    })
}

fn list(directory: &Path) -> io::Result<Vec<ListedName>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if let Some(kind) = if_present(entry.file_type())? {
            names.push(ListedName {
                name: entry.file_name(),
                is_directory: kind.is_dir(),
                is_symlink: kind.is_symlink(),
            });
        }
    }
    Ok(names)
}
