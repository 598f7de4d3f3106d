//! The temporary directory in which a clone is built before it is renamed to its target.
//!
//! The next clone into the same parent removes the leftovers of a killed process.
//! Invariants: only root can enter a temporary directory. Files are removed only from a directory
//! that has the marker attribute, which only root can set, and whose lock file is not locked.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use pando_types::InodeId;
use pando_types::pando_attributes::VALUE_BYTES_MAX;
use rustix::fs::{
    AtFlags, CWD, Mode, OFlags, RenameFlags, XattrFlags, fgetxattr, fsetxattr, openat, renameat_with, unlinkat,
};

use crate::error::{PathContext, Result, WorkflowError};
use crate::mount_path::MountPath;
use crate::{attributes, snapshot};

/// The action in errors.
const CREATE: &str = "make a temporary directory, which needs a few spare inodes, in";
const LOCK_FILE: &str = "lock";
/// The marker attribute. Its value lists the paths of the temporary snapshots, one per line.
const MARKER: &str = "trusted.pando.clone";
/// The prefix of the names of temporary directories and snapshots.
const PREFIX: &str = ".clone-";

/// A temporary directory. Dropping this removes the directory and its temporary snapshots.
pub struct CloneDirectory {
    path: PathBuf,
    directory: File,
    _lock: File,
    /// Includes the snapshots of killed processes, whose creation may still be in progress.
    snapshots: Vec<PathBuf>,
}

impl CloneDirectory {
    /// Creates a temporary directory in `parent`, after removing abandoned ones.
    pub fn create_in(parent: &Path) -> Result<CloneDirectory> {
        let snapshots = remove_abandoned(parent);
        loop {
            let path = parent.join(random_name());
            DirBuilder::new().mode(0o700).create(&path).context(CREATE, parent)?;
            match CloneDirectory::lock(path.clone(), snapshots.clone()) {
                // Another process removed the directory as abandoned before it was locked.
                Err(WorkflowError::Io { source, .. } | WorkflowError::CannotMark(source))
                    if source.kind() == ErrorKind::NotFound && parent.is_dir() => {}
                Err(error) => {
                    // For example, the quota has no room for the lock file.
                    let _ = fs::remove_file(path.join(LOCK_FILE));
                    let _ = fs::remove_dir(&path);
                    return Err(error);
                }
                locked => return locked,
            }
        }
    }

    fn lock(path: PathBuf, snapshots: Vec<PathBuf>) -> Result<CloneDirectory> {
        let directory = open_directory(&path).context("open", &path)?;
        let parent = path.parent().unwrap_or(&path);
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::RDWR | OFlags::CLOEXEC;
        let lock = File::from(openat(&directory, LOCK_FILE, flags, Mode::RUSR).context(CREATE, parent)?);
        lock.try_lock().map_err(io::Error::from).context("lock", &path)?;
        let locked = CloneDirectory { path, directory, _lock: lock, snapshots };
        locked.write_marker()?;
        Ok(locked)
    }

    fn write_marker(&self) -> Result<()> {
        let paths: Vec<&[u8]> = self.snapshots.iter().map(|path| path.as_os_str().as_bytes()).collect();
        fsetxattr(&self.directory, MARKER, &paths.join(&b'\n'), XattrFlags::empty())
            .map_err(|error| WorkflowError::CannotMark(error.into()))
    }

    /// Creates a temporary snapshot that contains `source`. Returns the path of `source` in it.
    pub fn snapshot(&mut self, source: &Path) -> Result<PathBuf> {
        let (directory, file_name) = match fs::symlink_metadata(source).context("find", source)?.is_dir() {
            true => (source, None),
            false => (source.parent().unwrap_or(source), source.file_name()),
        };
        let name = random_name();
        // Record the snapshot first, so that it is found if this process is killed.
        self.snapshots.push(snapshot::path_of(directory, name.as_ref())?);
        self.write_marker()?;
        let mut path = snapshot::create(directory, name.as_ref())?;
        path.extend(file_name);
        Ok(path)
    }

    /// The directory's inode. Resolving it by path makes the mount return a delegation for it.
    pub async fn inode(&self, connection: &MountPath) -> Result<InodeId> {
        let inode = connection.inode_at(&self.path).await?;
        if inode != attributes::origin(&self.directory).context("identify", &self.path)?.inode {
            return Err(WorkflowError::CloneDirectoryMoved(self.path.clone()));
        }
        Ok(inode)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// A path that leads to the directory even if a user renames it or its ancestors.
    pub fn fixed_path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.directory.as_raw_fd()).into()
    }

    /// Renames the entry `name` to `target`. Fails if `target` exists.
    pub fn publish(&self, name: &str, target: &Path) -> Result<()> {
        renameat_with(&self.directory, name, CWD, target, RenameFlags::NOREPLACE).context("create", target)
    }
}

impl Drop for CloneDirectory {
    fn drop(&mut self) {
        remove(&self.path, &self.snapshots);
    }
}

fn remove(path: &Path, snapshots: &[PathBuf]) {
    snapshots.iter().for_each(|snapshot| snapshot::delete_temporary(snapshot));
    if let Err(error) = fs::remove_dir_all(path) {
        tracing::warn!(path = %path.display(), %error, "cannot remove a temporary directory; the next clone retries");
    }
}

/// A name that other users cannot predict.
fn random_name() -> String {
    format!("{PREFIX}{:016x}", RandomState::new().hash_one(0))
}

fn open_directory(path: &Path) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(File::from(openat(CWD, path, flags, Mode::empty())?))
}

/// Removes the temporary directories of dead processes. Returns the snapshots that they recorded.
fn remove_abandoned(parent: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    let candidates = entries.filter(|entry| entry.file_name().as_bytes().starts_with(PREFIX.as_bytes()));
    candidates.filter_map(|entry| remove_if_abandoned(&entry.path())).flatten().collect()
}

fn remove_if_abandoned(path: &Path) -> Option<Vec<PathBuf>> {
    fs::symlink_metadata(path).ok().filter(|metadata| metadata.is_dir() && metadata.uid() == 0)?;
    let directory = open_directory(path).ok()?;
    let lock = openat(&directory, LOCK_FILE, OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
    if let Ok(lock) = lock
        && matches!(File::from(lock).try_lock(), Err(TryLockError::WouldBlock))
    {
        return None;
    }
    let mut marker = vec![0; VALUE_BYTES_MAX];
    let Ok(length) = fgetxattr(&directory, MARKER, &mut marker) else {
        // A process that was killed before it set the marker leaves at most an empty lock file.
        // A directory with any other content stays.
        let is_lock =
            |entry: fs::DirEntry| entry.file_name() == LOCK_FILE && entry.metadata().is_ok_and(|lock| lock.len() == 0);
        if fs::read_dir(path).ok()?.flatten().all(is_lock) {
            let _ = unlinkat(&directory, LOCK_FILE, AtFlags::empty());
            let _ = fs::remove_dir(path);
        }
        return None;
    };
    let snapshots = marker[..length].split(|byte| *byte == b'\n').filter(|path| !path.is_empty());
    let snapshots: Vec<PathBuf> = snapshots.map(|path| PathBuf::from(OsStr::from_bytes(path))).collect();
    remove(path, &snapshots);
    Some(snapshots)
}
