//! Directories in which copies are made before they get their names.
//!
//! What a killed process has left is removed by the next one that works in the same directory.
//! Invariants: a scratch directory is root's, nobody else can look into it, and it bears a mark
//! that only root can set: nothing else is ever removed; one that is in use is left alone.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use pando_client::InodeId;
use rustix::fs::{
    AtFlags, CWD, Mode, OFlags, RenameFlags, XattrFlags, fgetxattr, fsetxattr, openat, renameat_with, unlinkat,
};
use rustix::io::Errno;

use crate::place::{Place, SNAPSHOTS, number_of};

/// What is made is called so until it is whole.
const WHOLE: &str = "tree";
const LOCK: &str = "lock";
/// Its value: the snapshots that are needed, a path a line.
const MARK: &str = "trusted.pando.clone";
/// What scratch directories, and the snapshots that they need, begin with.
const NAME: &str = ".clone-";
/// More than the paths of a few snapshots take.
const MARK_BYTES_MAX: usize = 64 << 10;

/// See the module. It goes when this is dropped.
pub struct Scratch {
    path: PathBuf,
    directory: File,
    _lock: File,
    /// Its own, and those of processes that were killed: one of these may be under way still.
    snapshots: Vec<PathBuf>,
}

impl Scratch {
    /// One in a directory, which is on the file system where the copies shall be.
    pub fn within(directory: &Path) -> anyhow::Result<Scratch> {
        let snapshots = remove_left(directory);
        loop {
            match Scratch::make(directory, snapshots.clone()) {
                // Another process has taken it for one that was left, before it was locked.
                Err(error) if error.downcast_ref::<Errno>() == Some(&Errno::NOENT) && directory.is_dir() => {}
                made => return made,
            }
        }
    }

    fn make(directory: &Path, snapshots: Vec<PathBuf>) -> anyhow::Result<Scratch> {
        let path = directory.join(new_name());
        let failed = || format!("cannot create {}", path.display());
        DirBuilder::new().mode(0o700).create(&path).with_context(failed)?;
        let directory = open_directory(&path).with_context(failed)?;
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::RDWR | OFlags::CLOEXEC;
        let lock = File::from(openat(&directory, LOCK, flags, Mode::RUSR).with_context(failed)?);
        lock.try_lock().with_context(failed)?;
        let scratch = Scratch { path, directory, _lock: lock, snapshots };
        scratch.mark()?;
        Ok(scratch)
    }

    fn mark(&self) -> anyhow::Result<()> {
        let paths: Vec<&[u8]> = self.snapshots.iter().map(|path| path.as_os_str().as_bytes()).collect();
        fsetxattr(&self.directory, MARK, &paths.join(&b'\n'), XattrFlags::empty())
            .context("cannot mark a temporary directory, which takes root with CAP_SYS_ADMIN")
    }

    /// Has a file or tree stand still: where it can be read as it is now.
    pub fn snapshot(&mut self, source: &Path) -> anyhow::Result<PathBuf> {
        let is_dir = fs::symlink_metadata(source).with_context(|| source.display().to_string())?.is_dir();
        let above = source.parent().unwrap_or(source);
        let (directory, name) = if is_dir { (source, None) } else { (above, source.file_name()) };
        let snapshot = directory.join(SNAPSHOTS).join(new_name());
        ensure!(directory.join(SNAPSHOTS).is_dir(), "{} is not in a mount of Pando", source.display());
        // It is written down first, so that it is found if this process is killed.
        self.snapshots.push(snapshot.clone());
        self.mark()?;
        crate::snapshot::make(&snapshot)
            .with_context(|| format!("cannot create the snapshot {}", snapshot.display()))?;
        Ok(name.map_or(snapshot.clone(), |name| snapshot.join(name)))
    }

    /// Its number, found by its path: whoever knows alone what is in it is asked for it then.
    pub async fn inode(&self, place: &Place) -> anyhow::Result<InodeId> {
        let inode = place.at(&self.path).await?;
        ensure!(inode == number_of(&self.directory)?, "{} was moved away; try again", self.path.display());
        Ok(inode)
    }

    /// What the copy is called that [`Scratch::publish`] gives its name.
    pub fn whole(&self) -> &'static str {
        WHOLE
    }

    /// Gives the copy its name, which nothing has.
    pub fn publish(&self, target: &Path) -> anyhow::Result<()> {
        let moved = renameat_with(&self.directory, WHOLE, CWD, target, RenameFlags::NOREPLACE);
        moved.with_context(|| target.display().to_string())
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        self.snapshots.iter().for_each(|snapshot| remove_snapshot(snapshot));
        if let Err(error) = fs::remove_dir_all(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "a directory is left over; the next clone to there removes it");
        }
    }
}

/// A name that nobody can foresee.
fn new_name() -> String {
    format!("{NAME}{:016x}", RandomState::new().hash_one(0))
}

fn open_directory(path: &Path) -> anyhow::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(File::from(openat(CWD, path, flags, Mode::empty())?))
}

/// Deletes a temporary snapshot; a failure is logged.
pub fn remove_snapshot(snapshot: &Path) {
    match fs::remove_dir(snapshot) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            tracing::warn!(path = %snapshot.display(), %error, "a snapshot is left over; remove it with rmdir");
        }
        _ => {}
    }
}

/// Removes the scratch directories of processes that have ended; the snapshots that they may still
/// have asked for.
fn remove_left(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let left = entries.filter(|entry| entry.file_name().as_bytes().starts_with(NAME.as_bytes()));
    left.filter_map(|entry| remove_if_left(&entry.path())).flatten().collect()
}

fn remove_if_left(path: &Path) -> Option<Vec<PathBuf>> {
    fs::symlink_metadata(path).ok().filter(|found| found.is_dir() && found.uid() == 0)?;
    let directory = open_directory(path).ok()?;
    let lock = openat(&directory, LOCK, OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
    if let Ok(lock) = lock
        && matches!(File::from(lock).try_lock(), Err(TryLockError::WouldBlock))
    {
        return None;
    }
    let mut mark = vec![0; MARK_BYTES_MAX];
    let Ok(length) = fgetxattr(&directory, MARK, &mut mark) else {
        // It was killed before it had done anything: then there is no more than the lock. Whatever
        // else it is, it stays.
        let is_lock =
            |entry: fs::DirEntry| entry.file_name() == LOCK && entry.metadata().is_ok_and(|lock| lock.len() == 0);
        if fs::read_dir(path).ok()?.flatten().all(is_lock) {
            let _ = unlinkat(&directory, LOCK, AtFlags::empty());
            let _ = fs::remove_dir(path);
        }
        return None;
    };
    let snapshots = mark[..length].split(|byte| *byte == b'\n').filter(|path| !path.is_empty());
    let snapshots: Vec<PathBuf> = snapshots.map(|path| PathBuf::from(OsStr::from_bytes(path))).collect();
    snapshots.iter().for_each(|snapshot| remove_snapshot(snapshot));
    if let Err(error) = fs::remove_dir_all(path) {
        tracing::warn!(path = %path.display(), %error, "what a killed process left cannot be removed");
    }
    Some(snapshots)
}
