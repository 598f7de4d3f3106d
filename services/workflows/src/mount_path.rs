//! Maps a path in a mount to its inode, and connects to the cluster of that mount.
//!
//! Invariants: only root gets a connection for files, because it bypasses permission checks.
//! Paths are resolved through the servers from the mount's root. This recalls delegated
//! directories, whose new entries only the mount may know.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pando_client::{Meta, Pool, RetryPolicy, Tls};
use pando_types::pando_attributes::{PandoAttribute, RootUid};
use pando_types::{FsError, InodeId};
use rustix::fs::StatVfsMountFlags;

use crate::attributes;
use crate::error::{PathContext, Result, WorkflowError};

/// The name of the hidden directory that holds the snapshots of a directory.
pub const SNAPSHOTS: &str = ".snap";

/// A path in a mount or in a snapshot, with its inode and a connection to its cluster.
pub struct MountPath {
    /// Bypasses the mount, so call [`must_be_writable`] before a change.
    pub meta: Meta,
    pub inode: InodeId,
    /// The absolute path.
    pub path: PathBuf,
    mount: PathBuf,
    mount_root: InodeId,
}

impl MountPath {
    /// Connects for `path`, and follows it if it is a symbolic link.
    pub async fn connect(path: &Path, tls: Option<&Tls>) -> Result<MountPath> {
        MountPath::connect_nofollow(&path.canonicalize().context("find", path)?, tls).await
    }

    /// Connects for `path` itself, even if it is a symbolic link.
    pub async fn connect_nofollow(path: &Path, tls: Option<&Tls>) -> Result<MountPath> {
        if !nix::unistd::geteuid().is_root() {
            return Err(WorkflowError::NotRoot);
        }
        let path = canonicalize_parent(path)?;
        let mount = mount_of(&path)?;
        let RootUid(uid) = from_mount(attributes::root_uid(&mount), &path)?;
        if uid != 0 {
            return Err(WorkflowError::RootSquashed { mount, uid });
        }
        MountPath::connect_as_anybody(path, tls).await
    }

    /// Connects for an absolute path without symbolic links. The caller must not bypass the
    /// permissions of files.
    pub async fn connect_as_anybody(path: PathBuf, tls: Option<&Tls>) -> Result<MountPath> {
        let mount = mount_of(&path)?;
        let origin = from_mount(File::open(&mount).and_then(|root| attributes::origin(&root)), &path)?;
        let pool = Pool::new().with_tls(tls.cloned());
        let meta = Meta::connect_by(pool, &origin.addresses, RetryPolicy::default());
        let meta = meta.await.map_err(WorkflowError::Connect)?;
        let root = MountPath { meta, inode: origin.inode, path: mount.clone(), mount, mount_root: origin.inode };
        Ok(MountPath { inode: root.inode_at(&path).await?, path, ..root })
    }

    /// Awaits `work` and then ends the session, also after a failure.
    pub async fn close_after<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let result = work.await;
        self.meta.close().await;
        result
    }

    /// Resolves an absolute path in the same mount.
    pub async fn inode_at(&self, path: &Path) -> Result<InodeId> {
        match path.strip_prefix(&self.mount) {
            Ok(relative) if mount_of(path)? == self.mount => self.resolve(self.mount_root, relative).await,
            _ => Err(WorkflowError::OtherMount { path: path.into(), mount: self.mount.clone() }),
        }
    }

    /// Resolves a path relative to this directory.
    pub async fn inode_below(&self, path: &Path) -> Result<InodeId> {
        self.resolve(self.inode, path).await
    }

    /// Resolves this directory as it is in the snapshot `name`.
    pub async fn inode_in_snapshot(&self, name: &OsStr) -> Result<InodeId> {
        self.inode_below(&Path::new(SNAPSHOTS).join(name)).await
    }

    /// The path of a live directory: in this mount if it has it, else from the top of the cluster.
    pub async fn path_of(&self, directory: InodeId) -> std::result::Result<PathBuf, FsError> {
        let path = self.meta.path_of(directory).await?;
        let mounted = self.meta.path_of(self.meta.live_inode(self.mount_root)).await?;
        Ok(path.strip_prefix(mounted).map_or_else(|_| path.clone(), |below| self.mount.join(below)))
    }

    async fn resolve(&self, from: InodeId, path: &Path) -> Result<InodeId> {
        let names: Vec<&[u8]> = path.iter().map(OsStr::as_bytes).collect();
        self.meta.resolve(from, &names).await.context("find", path)
    }
}

/// Refuses a path outside a mount, where data would land on a local disk. The path need not exist.
pub fn must_be_mounted(path: &Path) -> Result<()> {
    let path = std::path::absolute(path).context("find", path)?;
    // A dead mount counts, so that its error is reported.
    let exists = |path: &&Path| path.try_exists().unwrap_or_else(|error| error.kind() == io::ErrorKind::NotConnected);
    let existing = path.ancestors().find(exists).unwrap_or(&path);
    from_mount(attributes::read(existing, PandoAttribute::Origin.name()), &path).map(drop)
}

/// Refuses a path in a read-only mount.
pub fn must_be_writable(path: &Path) -> Result<()> {
    if rustix::fs::statvfs(path).context("find", path)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Err(WorkflowError::ReadOnlyMount(path.into()));
    }
    Ok(())
}

/// Translates the result of reading an attribute that every Pando mount has.
pub fn from_mount<T>(attribute: io::Result<T>, path: &Path) -> Result<T> {
    match attribute {
        Err(error) if attributes::is_absent(&error) => Err(WorkflowError::NotInMount(path.into())),
        result => result.context("query the mount of", path),
    }
}

/// The mount point of the file system that contains `path`.
fn mount_of(path: &Path) -> Result<PathBuf> {
    let device = fs::symlink_metadata(path).context("find", path)?.dev();
    let is_same = |ancestor: &&Path| fs::symlink_metadata(ancestor).is_ok_and(|metadata| metadata.dev() == device);
    Ok(path.ancestors().take_while(is_same).last().unwrap_or(path).to_owned())
}

/// Makes a path absolute, and resolves symbolic links in all components except the last.
pub fn canonicalize_parent(path: &Path) -> Result<PathBuf> {
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => {
            let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
            Ok(parent.canonicalize().context("find", path)?.join(name))
        }
        _ => path.canonicalize().context("find", path),
    }
}
