//! The calls of the checkpoint protocol, made by a client in this process.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::pando_attributes::UploadState;
use pando_types::{Attr, Errno, FileKind, FsError, Timestamp};

use super::{OpenOptions, PathClient, PathFile, RenameMode, SetTime, XattrMode};
use crate::checkpoint::files::{CheckpointFiles, ListedName, NameCounts, PathStatus, if_present};
use crate::permission::CHANGE_NAMES;
use crate::protection::FILE_MODE;

/// The mode of a new directory before the umask.
const DIRECTORY_MODE: u32 = 0o777;

/// Blocks the calling thread while a call runs in the client's runtime.
pub trait CallWaiter {
    fn wait<T: Send>(&self, call: impl Future<Output = Result<T, FsError>> + Send) -> io::Result<T>;
}

pub struct ClientFiles<'a, W> {
    pub paths: &'a PathClient,
    pub waiter: W,
}

async fn write_and_close(file: PathFile, bytes: &[u8]) -> Result<(), FsError> {
    let mut written = 0;
    while written < bytes.len() {
        written += file.write(written as u64, &bytes[written..]).await?;
    }
    file.close().await
}

impl<W: CallWaiter> CheckpointFiles for ClientFiles<'_, W> {
    fn status(&self, path: &Path) -> io::Result<PathStatus> {
        self.waiter.wait(self.paths.stat(path)).map(status_of)
    }

    fn link_status(&self, path: &Path) -> io::Result<PathStatus> {
        self.waiter.wait(self.paths.lstat(path)).map(status_of)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<ListedName>> {
        self.waiter.wait(entries(self.paths, directory))
    }

    fn counts(&self, directory: &Path) -> io::Result<Option<NameCounts>> {
        let attr = self.waiter.wait(self.paths.stat(directory))?;
        Ok(Some(NameCounts::of_pando(attr.size, attr.nlink.into())))
    }

    fn time_of_new_file(&self, _directory: &Path) -> Option<SystemTime> {
        let time = self.waiter.wait(async { Ok(self.paths.client.time()) }).ok()?;
        Some(UNIX_EPOCH + Duration::from_nanos(time.0.try_into().ok()?))
    }

    fn make_directory(&self, path: &Path) -> io::Result<()> {
        self.waiter.wait(self.paths.mkdir(path, DIRECTORY_MODE)).map(drop)
    }

    fn make_directory_like(&self, path: &Path, model: &Path) -> io::Result<()> {
        self.waiter.wait(self.paths.mkdir_like(path, model))
    }

    fn write_like(&self, path: &Path, model: &Path, bytes: &[u8]) -> io::Result<()> {
        let file = self.waiter.wait(self.paths.create_like(path, model))?;
        self.waiter.wait(write_and_close(file, bytes))
    }

    fn create_new(&self, path: &Path) -> io::Result<()> {
        let file = self.waiter.wait(self.paths.open(path, OpenOptions::WRITE.create_exclusive(FILE_MODE)))?;
        self.waiter.wait(file.close())
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let file = self.waiter.wait(self.paths.open(path, OpenOptions::WRITE.create(FILE_MODE).truncate()))?;
        self.waiter.wait(write_and_close(file, bytes))
    }

    fn rename(&self, path: &Path, new_path: &Path) -> io::Result<()> {
        self.waiter.wait(self.paths.rename(path, new_path, RenameMode::Replace))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.waiter.wait(self.paths.remove(path))
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.waiter.wait(self.paths.rmdir(path))
    }

    fn remove_tree(&self, path: &Path) -> io::Result<()> {
        if !self.link_status(path)?.is_directory {
            return self.remove_file(path);
        }
        for entry in self.list(path)? {
            let below = path.join(entry.name);
            if_present(if entry.is_directory { self.remove_tree(&below) } else { self.remove_file(&below) })?;
        }
        self.remove_directory(path)
    }

    fn detach_tree(&self, path: &Path) -> io::Result<()> {
        self.waiter.wait(self.paths.remove_tree(path))
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.waiter.wait(self.paths.sync_directory(path))
    }

    fn sync_own_changes(&self, _directory: &Path) -> bool {
        self.waiter.wait(self.paths.client.sync_own_changes()).is_ok()
    }

    fn has_lost_files(&self, path: &Path) -> io::Result<bool> {
        let inode = self.waiter.wait(self.paths.stat(path))?.inode;
        Ok(self.waiter.wait(self.paths.client.count_lost_files(inode))? > 0)
    }

    fn awaits_upload(&self, path: &Path) -> io::Result<bool> {
        let inode = self.waiter.wait(self.paths.stat(path))?.inode;
        self.waiter.wait(self.paths.client.awaits_upload(inode))
    }

    fn set_attribute(&self, path: &Path, name: &str, value: &[u8]) -> io::Result<()> {
        self.waiter.wait(self.paths.setxattr(path, name.as_bytes(), value, XattrMode::Any))
    }

    fn attribute(&self, path: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.waiter.wait(async {
            match self.paths.getxattr(path, name.as_bytes()).await {
                Err(error) if error.errno == Errno::ENODATA => Ok(None),
                value => value.map(Some),
            }
        })
    }

    fn upload_state(&self, directory: &Path) -> io::Result<Option<UploadState>> {
        let inode = self.waiter.wait(self.paths.stat(directory))?.inode;
        self.waiter.wait(self.paths.client.upload_state(inode)).map(Some)
    }

    /// After a signal, the next call fails.
    fn pause(&self, time: Duration) {
        let pause = async {
            tokio::time::sleep(time).await;
            Ok(())
        };
        self.waiter.wait(pause).ok();
    }

    fn set_modified(&self, path: &Path, time: SystemTime) -> io::Result<()> {
        let time = Timestamp(0).plus(time.duration_since(UNIX_EPOCH).unwrap_or_default());
        self.waiter.wait(self.paths.set_times(path, None, Some(SetTime::At(time)))).map(drop)
    }

    fn check_changeable(&self, directory: &Path) -> io::Result<()> {
        self.waiter.wait(self.paths.access(directory, CHANGE_NAMES))
    }
}

/// The names of a directory. Unlike their attributes, they need no right to search it.
pub async fn entries(paths: &PathClient, directory: &Path) -> Result<Vec<ListedName>, FsError> {
    let mut names = Vec::new();
    let mut after = None;
    loop {
        let page = paths.list(directory, after, DIR_ENTRIES_PER_PAGE_MAX as u32).await?;
        after = page.entries.last().map(|entry| entry.name.clone());
        names.extend(page.entries.iter().map(|entry| ListedName {
            name: OsStr::from_bytes(entry.name.as_bytes()).into(),
            is_directory: entry.kind == FileKind::Directory,
            is_symlink: entry.kind == FileKind::Symlink,
        }));
        if page.end || after.is_none() {
            return Ok(names);
        }
    }
}

fn status_of(attr: Attr) -> PathStatus {
    let distance = Duration::from_nanos(attr.mtime.0.unsigned_abs());
    PathStatus {
        is_directory: attr.kind == FileKind::Directory,
        inode: attr.inode.0,
        size_bytes: attr.size,
        modified: if attr.mtime.0 < 0 { UNIX_EPOCH - distance } else { UNIX_EPOCH + distance },
    }
}
