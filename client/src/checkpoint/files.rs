//! The calls on paths that the checkpoint protocol needs from a file system.
//!
//! Not here: these calls on a mount (`mounted.rs`).

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::{Duration, SystemTime};

use pando_types::pando_attributes::UploadState;

/// The directory that lists the snapshots of its parent.
pub(super) const SNAPSHOTS: &str = ".snap";
/// So many names are removed one by one, which frees their space at once.
const REMOVED_NAMES_MAX: u64 = 64;
/// Of those, so many may be directories, whose sizes are not known.
const REMOVED_DIRECTORIES_MAX: u64 = 8;
/// A rank waits for the work of another in pauses that double. When these add up to ten seconds, it
/// takes the other for dead.
const FIRST_PAUSE: Duration = Duration::from_millis(40);
const PAUSES: u32 = 8;

/// The attributes of a file or a directory.
#[derive(Debug, Clone, Copy)]
pub struct PathStatus {
    pub is_directory: bool,
    pub inode: u64,
    pub size_bytes: u64,
    pub modified: SystemTime,
}

/// A name in a directory.
#[derive(Debug, Clone)]
pub struct ListedName {
    pub name: OsString,
    /// False for a symbolic link to a directory.
    pub is_directory: bool,
    pub is_symlink: bool,
}

/// How many names a directory has.
#[derive(Debug, Clone, Copy)]
pub struct NameCounts {
    pub names: u64,
    pub directories: u64,
}

impl NameCounts {
    /// From the size and the links of a directory of Pando.
    pub fn of_pando(size: u64, links: u64) -> NameCounts {
        NameCounts { names: size, directories: links.saturating_sub(2) }
    }
}

/// Each call has the errors of the system call that it stands for.
pub trait CheckpointFiles {
    /// Like stat(2).
    fn status(&self, path: &Path) -> io::Result<PathStatus>;
    /// Like lstat(2).
    fn link_status(&self, path: &Path) -> io::Result<PathStatus>;
    fn list(&self, directory: &Path) -> io::Result<Vec<ListedName>>;
    /// The present counts, or `None` if this file system must be listed for them.
    fn counts(&self, directory: &Path) -> io::Result<Option<NameCounts>>;
    /// The time that a new file in a directory would get, if that is known without making a name.
    fn time_of_new_file(&self, directory: &Path) -> Option<SystemTime>;
    fn make_directory(&self, path: &Path) -> io::Result<()>;
    /// Gives the new directory the protection of `model`.
    fn make_directory_like(&self, path: &Path, model: &Path) -> io::Result<()>;
    /// Creates and closes a file with the protection of `model`, if there is one.
    fn write_like(&self, path: &Path, model: &Path, bytes: &[u8]) -> io::Result<()>;
    /// Creates an empty file, or fails with `AlreadyExists`.
    fn create_new(&self, path: &Path) -> io::Result<()>;
    /// Creates or overwrites a file, and closes it.
    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()>;
    fn rename(&self, path: &Path, new_path: &Path) -> io::Result<()>;
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    fn remove_directory(&self, path: &Path) -> io::Result<()>;
    /// Follows no symbolic link, and skips names that another process removes meanwhile.
    fn remove_tree(&self, path: &Path) -> io::Result<()>;
    /// Like `pando rm -r`: the tree is gone at once, and is freed in the background.
    fn detach_tree(&self, path: &Path) -> io::Result<()>;
    /// Makes the names in a directory and its closed files durable.
    fn sync_directory(&self, path: &Path) -> io::Result<()>;
    /// Makes all names and closed files of this client durable, without a walk. Returns false if
    /// it cannot, or has lost a change anywhere. `directory` only names the file system.
    fn sync_own_changes(&self, directory: &Path) -> bool;
    /// Whether a file at or below this path is damaged.
    fn has_lost_files(&self, path: &Path) -> io::Result<bool>;
    /// As [`crate::Client::awaits_upload`].
    fn awaits_upload(&self, path: &Path) -> io::Result<bool>;
    /// As [`crate::Client::upload_state`]. `None` if the file system does not tell.
    fn upload_state(&self, directory: &Path) -> io::Result<Option<UploadState>>;
    /// `path` is not a symbolic link.
    fn set_attribute(&self, path: &Path, name: &str, value: &[u8]) -> io::Result<()>;
    /// `None` if the file or its file system does not have it.
    fn attribute(&self, path: &Path, name: &str) -> io::Result<Option<Vec<u8>>>;
    fn set_modified(&self, path: &Path, time: SystemTime) -> io::Result<()>;
    /// EACCES unless this user may add and remove the names of a directory.
    fn check_changeable(&self, directory: &Path) -> io::Result<()>;
    fn pause(&self, time: Duration) {
        std::thread::sleep(time);
    }
}

impl dyn CheckpointFiles + '_ {
    /// Fails if the answer is unknown, as during an outage.
    pub(super) fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(if_present(self.link_status(path))?.is_some())
    }

    /// Returns whether this call has made the directory.
    pub(super) fn make_directory_if_absent(&self, path: &Path) -> io::Result<bool> {
        is_created(self.make_directory(path))
    }

    pub(super) fn make_directories(&self, path: &Path) -> io::Result<()> {
        if if_present(self.status(path))?.is_none() {
            // `mkdir` would make a snapshot.
            if parent_of(path).ends_with(SNAPSHOTS) {
                return Err(rustix::io::Errno::ROFS.into());
            }
            if parent_of(path) != path {
                self.make_directories(parent_of(path))?;
            }
            self.make_directory_if_absent(path)?;
        }
        Ok(())
    }

    pub(super) fn count_names(&self, directory: &Path) -> io::Result<u64> {
        match self.counts(directory)? {
            Some(counts) => Ok(counts.names),
            None => Ok(self.list(directory)?.len() as u64),
        }
    }

    /// Waits for another rank to move or remove a directory. Returns false if it stays.
    pub(super) fn wait_until_gone(&self, directory: &Path) -> io::Result<bool> {
        for pause in 0..PAUSES {
            self.pause(FIRST_PAUSE * (1 << pause));
            if !self.exists(directory)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) fn is_large(&self, directory: &Path) -> bool {
        let Ok(Some(counts)) = self.counts(directory) else { return false };
        counts.names > REMOVED_NAMES_MAX || counts.directories > REMOVED_DIRECTORIES_MAX
    }

    pub(super) fn has_many_directories(&self, directory: &Path) -> bool {
        matches!(self.counts(directory), Ok(Some(counts)) if counts.directories > REMOVED_DIRECTORIES_MAX)
    }

    /// Detaches a directory that has many names. Returns false if they must be removed one by one.
    pub(super) fn detach_if_large(&self, directory: &Path) -> bool {
        self.is_large(directory) && self.detach_tree(directory).is_ok()
    }

    /// Removes a name of a directory, with all below it, unless it has gone.
    pub(super) fn remove_listed(&self, directory: &Path, entry: &ListedName) -> io::Result<()> {
        let path = directory.join(&entry.name);
        if entry.is_directory && self.detach_if_large(&path) {
            return Ok(());
        }
        if_present(if entry.is_directory { self.remove_tree(&path) } else { self.remove_file(&path) }).map(drop)
    }

    /// Makes the names and closed files of a tree durable, so that they survive a crash of this
    /// machine.
    pub(super) fn sync_tree(&self, directory: &Path) -> io::Result<()> {
        if self.counts(directory)?.is_none_or(|counts| counts.directories > 0) {
            for entry in self.list(directory)?.into_iter().filter(|entry| entry.is_directory) {
                self.sync_tree(&directory.join(entry.name))?;
            }
        }
        self.sync_directory(directory)
    }
}

/// Turns the errors of a path that does not exist into `None`.
pub fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        result => result.map(Some),
    }
}

/// Like [`if_present`], and also skips a path that this user cannot reach. An outage is an error.
pub(super) fn if_visible<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(None),
        Err(error) if matches!(error.raw_os_error(), Some(nix::libc::ELOOP | nix::libc::ENAMETOOLONG)) => Ok(None),
        result => if_present(result),
    }
}

/// Turns `AlreadyExists` into `Ok(false)`.
pub(super) fn is_created(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        result => result.map(|()| true),
    }
}

/// The parent directory, or `.` for a path of one name.
pub(super) fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => path,
    }
}
