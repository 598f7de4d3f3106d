//! The calls of the checkpoint protocol, made by a client in this process.

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pando_client::checkpoint::files::{CheckpointFiles, ListedName, NameCounts, PathStatus, if_present};
use pando_client::path::{OpenOptions, PathClient, RenameMode, SetTime, XattrMode};
use pando_client::permission::CHANGE_NAMES;
use pando_client::protection::FILE_MODE;
use pando_client::{FileKind, FsError};
use pando_types::{Attr, Timestamp};

use crate::cluster::{ClusterTransport, write_all};
use crate::convert::to_io;
use crate::limits::ENTRIES_PER_PAGE;
use crate::signals::{Interrupted, Signals};
use crate::transport::as_path;

/// The mode of a new directory before the umask.
const DIRECTORY_MODE: u32 = 0o777;

pub(crate) struct ClusterFiles<'a> {
    pub(crate) transport: &'a ClusterTransport,
    pub(crate) signals: &'a Signals,
}

impl ClusterFiles<'_> {
    fn paths(&self) -> &PathClient {
        &self.transport.paths
    }

    fn wait<T>(&self, call: impl Future<Output = Result<T, FsError>>) -> io::Result<T> {
        match self.signals.check().and_then(|()| self.transport.runtime.wait(self.signals, call)) {
            Ok(result) => result.map_err(to_io),
            Err(Interrupted) => Err(io::ErrorKind::Interrupted.into()),
        }
    }
}

impl CheckpointFiles for ClusterFiles<'_> {
    fn status(&self, path: &Path) -> io::Result<PathStatus> {
        self.wait(self.paths().stat(path)).map(status_of)
    }

    fn link_status(&self, path: &Path) -> io::Result<PathStatus> {
        self.wait(self.paths().lstat(path)).map(status_of)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<ListedName>> {
        self.wait(entries(self.paths(), directory))
    }

    fn counts(&self, directory: &Path) -> io::Result<Option<NameCounts>> {
        let attr = self.wait(self.paths().stat(directory))?;
        Ok(Some(NameCounts::of_pando(attr.size, attr.nlink.into())))
    }

    fn time_of_new_file(&self, _directory: &Path) -> Option<SystemTime> {
        Some(UNIX_EPOCH + Duration::from_nanos(self.transport.client.time().0.try_into().ok()?))
    }

    fn make_directory(&self, path: &Path) -> io::Result<()> {
        self.wait(self.paths().mkdir(path, DIRECTORY_MODE)).map(drop)
    }

    fn make_directory_like(&self, path: &Path, model: &Path) -> io::Result<()> {
        self.wait(self.paths().mkdir_like(path, model))
    }

    fn write_like(&self, path: &Path, model: &Path, bytes: &[u8]) -> io::Result<()> {
        let file = self.wait(self.paths().create_like(path, model))?;
        self.wait(write_all(&file, 0, bytes, &mut 0))?;
        self.wait(file.close())
    }

    fn create_new(&self, path: &Path) -> io::Result<()> {
        let file = self.wait(self.paths().open(path, OpenOptions::WRITE.create_exclusive(FILE_MODE)))?;
        self.wait(file.close())
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.wait(self.transport.write(path, bytes))
    }

    fn rename(&self, path: &Path, new_path: &Path) -> io::Result<()> {
        self.wait(self.paths().rename(path, new_path, RenameMode::Replace))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.wait(self.paths().remove(path))
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.wait(self.paths().rmdir(path))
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
        self.wait(self.paths().remove_tree(path))
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.wait(self.paths().sync_directory(path))
    }

    fn sync_own_changes(&self, _directory: &Path) -> bool {
        self.wait(self.transport.client.sync_own_changes()).is_ok()
    }

    fn has_lost_files(&self, directory: &Path) -> io::Result<bool> {
        let inode = self.wait(self.paths().stat(directory))?.inode;
        Ok(self.wait(self.transport.client.count_lost_files(inode))? > 0)
    }

    fn awaits_upload(&self, path: &Path) -> io::Result<bool> {
        let inode = self.wait(self.paths().stat(path))?.inode;
        self.wait(self.transport.client.awaits_upload(inode))
    }

    fn set_attribute(&self, path: &Path, name: &str, value: &[u8]) -> io::Result<()> {
        self.wait(self.paths().setxattr(path, name.as_bytes(), value, XattrMode::Any))
    }

    fn attribute(&self, path: &Path, name: &str) -> Option<Vec<u8>> {
        self.wait(self.paths().getxattr(path, name.as_bytes())).ok()
    }

    fn set_modified(&self, path: &Path, time: SystemTime) -> io::Result<()> {
        let time = Timestamp(0).plus(time.duration_since(UNIX_EPOCH).unwrap_or_default());
        self.wait(self.paths().set_times(path, None, Some(SetTime::At(time)))).map(drop)
    }

    fn check_changeable(&self, directory: &Path) -> io::Result<()> {
        self.wait(self.paths().access(directory, CHANGE_NAMES))
    }
}

/// The names of a directory. Unlike their attributes, they need no right to search it.
pub(crate) async fn entries(paths: &PathClient, directory: &Path) -> Result<Vec<ListedName>, FsError> {
    let mut names = Vec::new();
    let mut after = None;
    loop {
        let page = paths.list(directory, after, ENTRIES_PER_PAGE).await?;
        after = page.entries.last().map(|entry| entry.name.clone());
        names.extend(page.entries.iter().map(|entry| ListedName {
            name: as_path(entry.name.as_bytes()).into(),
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
        inode: pando_mount_socket::FileStatus::from(&attr).inode,
        size_bytes: attr.size,
        modified: if attr.mtime.0 < 0 { UNIX_EPOCH - distance } else { UNIX_EPOCH + distance },
    }
}
