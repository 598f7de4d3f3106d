//! Reads the `pando.*` extended attributes from a mount.
//!
//! Not here: their names and formats (`lib/types/src/pando_attributes.rs`).

use std::fs::File;
use std::io;
use std::path::Path;

use pando_types::pando_attributes::{
    FileOrigin, GroupWarmResult, GroupWarmStep, PandoAttribute, RootUid, SnapshotCreated, StagedBytes, VALUE_BYTES_MAX,
};
use rustix::fs::{fgetxattr, getxattr};
use rustix::io::Errno;

/// Enough for the attributes that hold only numbers. They are read for many files.
const NUMBERS_BYTES_MAX: usize = 64;

/// The value of the attribute `name`.
pub fn read(path: &Path, name: &str) -> io::Result<Vec<u8>> {
    let mut value = vec![0; VALUE_BYTES_MAX];
    let length = getxattr(path, name, &mut value)?;
    value.truncate(length);
    Ok(value)
}

/// Whether a read failed because the file has no such attribute, as outside a Pando mount.
pub fn is_absent(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::OPNOTSUPP | Errno::NODATA))
}

pub(crate) fn origin(file: &File) -> io::Result<FileOrigin> {
    let mut value = vec![0; VALUE_BYTES_MAX];
    let length = fgetxattr(file, PandoAttribute::Origin.name(), &mut value)?;
    FileOrigin::parse(&value[..length]).map_err(io::Error::other)
}

pub(crate) fn staged(file: &File) -> io::Result<StagedBytes> {
    let mut value = [0; NUMBERS_BYTES_MAX];
    let length = fgetxattr(file, PandoAttribute::Staged.name(), &mut value)?;
    StagedBytes::parse(&value[..length]).map_err(io::Error::other)
}

/// The number of damaged files at or below a path. 0 outside a mount.
pub(crate) fn damaged_count(path: &Path) -> io::Result<u64> {
    let mut value = [0; NUMBERS_BYTES_MAX];
    match getxattr(path, PandoAttribute::Lost.name(), &mut value).map_err(io::Error::from) {
        Ok(length) => String::from_utf8_lossy(&value[..length]).parse().map_err(io::Error::other),
        Err(error) if is_absent(&error) => Ok(0),
        Err(error) => Err(error),
    }
}

pub(crate) fn refuse_damaged(file: &Path) -> io::Result<()> {
    if damaged_count(file)? > 0 {
        return Err(io::Error::other("it has lost bytes; write it again or remove it"));
    }
    Ok(())
}

pub(crate) fn warm_in_group(file: &File, step: GroupWarmStep) -> io::Result<GroupWarmResult> {
    let mut value = [0; NUMBERS_BYTES_MAX];
    let length = fgetxattr(file, step.name(), &mut value)?;
    GroupWarmResult::parse(&value[..length]).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

pub(crate) fn created(snapshot: &Path) -> io::Result<SnapshotCreated> {
    let mut value = [0; NUMBERS_BYTES_MAX];
    let length = getxattr(snapshot, PandoAttribute::Created.name(), &mut value)?;
    SnapshotCreated::parse(&value[..length]).map_err(io::Error::other)
}

pub(crate) fn root_uid(mount: &Path) -> io::Result<RootUid> {
    RootUid::parse(&read(mount, PandoAttribute::RootUid.name())?).map_err(io::Error::other)
}
