//! Creates an inode with the protection of another one, by system calls that a signal can end.
//!
//! Invariant: each change goes through a descriptor, so it never follows a symbolic link that
//! another user has put in the place of the new name.

use std::fs::{self, DirBuilder, File, Permissions};
use std::future::ready;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use futures::FutureExt;
use pando_types::{Errno, FsError, XattrName};
use rustix::fs::{Mode, OFlags, XattrFlags, fremovexattr, fsetxattr, getxattr, listxattr};

use super::{FILE_MODE, FileProtection, NO_MODEL, PRIVATE_DIRECTORY_MODE, PRIVATE_FILE_MODE, ProtectionStep};
use crate::interruptible::repeat;

/// The limit of Linux, both for a value and for the list of names.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// See [`crate::path::PathClient::create_like`].
pub fn create_like(keep_waiting: &dyn Fn() -> bool, path: &Path, model: &Path) -> Result<File, FsError> {
    let protection = match protection_of_file(keep_waiting, model) {
        Err(error) if NO_MODEL.contains(&error.errno) => None,
        found => found?,
    };
    let mode = Mode::from_raw_mode(if protection.is_some() { PRIVATE_FILE_MODE } else { FILE_MODE });
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let file = call(keep_waiting, || rustix::fs::open(path, flags, mode))?.into();
    if let Some(protection) = protection
        && let Err(error) = apply(keep_waiting, &protection, &file)
    {
        call(keep_waiting, || fs::remove_file(path)).ok();
        return Err(error);
    }
    Ok(file)
}

/// See [`crate::path::PathClient::mkdir_like`].
pub fn mkdir_like(keep_waiting: &dyn Fn() -> bool, path: &Path, model: &Path) -> Result<(), FsError> {
    let status = call(keep_waiting, || fs::metadata(model))?;
    let protection = FileProtection::of_directory(status.uid(), status.gid(), status.mode());
    let protection = with_xattrs(keep_waiting, protection, model)?;
    call(keep_waiting, || DirBuilder::new().mode(PRIVATE_DIRECTORY_MODE).create(path))?;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = call(keep_waiting, || rustix::fs::open(path, flags, Mode::empty()))?;
    apply(keep_waiting, &protection, &directory.into())
}

fn protection_of_file(keep_waiting: &dyn Fn() -> bool, model: &Path) -> Result<Option<FileProtection>, FsError> {
    let status = call(keep_waiting, || fs::metadata(model))?;
    if !status.is_file() {
        return Ok(None);
    }
    with_xattrs(keep_waiting, FileProtection::of_file(status.uid(), status.gid(), status.mode()), model).map(Some)
}

fn with_xattrs(
    keep_waiting: &dyn Fn() -> bool,
    protection: FileProtection,
    model: &Path,
) -> Result<FileProtection, FsError> {
    let list = match filled(keep_waiting, |buffer| listxattr(model, buffer)) {
        Err(error) if error.errno == Errno::EOPNOTSUPP => Vec::new(),
        list => list?,
    };
    let names = list.split(|byte| *byte == 0).filter_map(|name| XattrName::new(name).ok()).collect();
    let value = |name: XattrName| ready(filled(keep_waiting, |buffer| getxattr(model, name.as_bytes(), buffer)));
    protection.with_xattrs(names, value).now_or_never().expect("system calls are ready at once")
}

fn filled(
    keep_waiting: &dyn Fn() -> bool,
    fill: impl Fn(&mut [u8]) -> rustix::io::Result<usize>,
) -> Result<Vec<u8>, FsError> {
    let mut buffer = vec![0; XATTR_BYTES_MAX];
    let length = call(keep_waiting, || fill(&mut buffer))?;
    Ok(buffer[..length].to_vec())
}

fn apply(keep_waiting: &dyn Fn() -> bool, protection: &FileProtection, file: &File) -> Result<(), FsError> {
    let applied = protection.apply(|step| ready(call(keep_waiting, || make_step(file, &step))));
    applied.now_or_never().expect("system calls are ready at once")
}

fn make_step(file: &File, step: &ProtectionStep) -> io::Result<()> {
    match step {
        ProtectionStep::Attributes(change) => match change.mode {
            Some(mode) => file.set_permissions(Permissions::from_mode(mode)),
            None => fchown(file, change.uid, change.gid),
        },
        ProtectionStep::SetXattr(name, value) => Ok(fsetxattr(file, name.as_bytes(), value, XattrFlags::empty())?),
        ProtectionStep::RemoveXattr(name) => Ok(fremovexattr(file, name.as_bytes())?),
    }
}

fn call<T, E: Into<io::Error>>(
    keep_waiting: &dyn Fn() -> bool,
    mut call: impl FnMut() -> Result<T, E>,
) -> Result<T, FsError> {
    let result = repeat(keep_waiting, || call().map_err(Into::into));
    // Only a path with a zero byte fails without an errno.
    result.map_err(|error| error.raw_os_error().map_or(Errno::EINVAL, Errno).into())
}
