//! Which cluster a path in a mount belongs to, and which file it is there.
//!
//! Not here: clusters that are named by an address (`address.rs`). Invariants: who goes past the
//! mount, and so past its permissions, is root; a file is found by its path from the mount's root
//! on, since the mount may be the only one that knows what is in a new directory, and is asked for
//! that then.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use pando_client::{InodeId, Meta, Pool, RetryPolicy};
use rustix::fs::StatVfsMountFlags;

use crate::tls::Certificates;

/// The name of a directory's snapshots.
pub const SNAPSHOTS: &str = ".snap";
/// What a mount tells of each file: its number, and the cluster.
const ORIGIN: &str = "pando.origin";
/// The uid that root counts as on a mount, in decimal.
const ROOT_UID: &str = "pando.root_uid";
const UID_DIGITS_MAX: usize = 10;
/// More than the addresses of all nodes of a cluster take.
const ORIGIN_BYTES_MAX: usize = 64 << 10;

/// A file, and the cluster that it is of.
pub struct Place {
    /// A connection.
    pub meta: Meta,
    /// Its number there.
    pub inode: InodeId,
    mount: PathBuf,
    root: InodeId,
}

impl Place {
    /// Of a file in a mount; it may be in a snapshot.
    /// The connection bypasses the mount, so a caller checks [`must_be_writable`] before a change.
    pub async fn find(path: &Path, certificates: &Certificates) -> anyhow::Result<Place> {
        ensure!(
            nix::unistd::geteuid().is_root(),
            "only root may do this, since owners and permissions are kept; `cp -a` copies from a snapshot for others"
        );
        let path = absolute(path)?;
        let mount = mount_of(&path)?;
        let foreign = || format!("{} is not in a mount of Pando", path.display());
        let uid = root_uid(&mount).with_context(foreign)?;
        ensure!(
            uid == 0,
            "only root may do this, and {} squashes root to user {uid}; use a mount without --root-squash or --all-squash",
            mount.display()
        );
        let (root, addresses) = origin(&File::open(&mount).with_context(foreign)?).with_context(foreign)?;
        let pool = Pool::new().with_tls(certificates.read()?);
        let meta = Meta::connect_by(pool, &addresses, RetryPolicy::default()).await.map_err(|e| anyhow!(e.detail))?;
        let place = Place { meta, inode: root, mount, root };
        Ok(Place { inode: place.at(&path).await?, ..place })
    }

    /// Another file of the same mount, by its absolute path.
    pub async fn at(&self, path: &Path) -> anyhow::Result<InodeId> {
        match path.strip_prefix(&self.mount) {
            Ok(within) if mount_of(path)? == self.mount => self.resolve(self.root, within).await,
            _ => bail!("{} is not in the mount {}; copy it there with `cp`", path.display(), self.mount.display()),
        }
    }

    /// Another file below this one.
    pub async fn below(&self, path: &Path) -> anyhow::Result<InodeId> {
        self.resolve(self.inode, path).await
    }

    async fn resolve(&self, from: InodeId, path: &Path) -> anyhow::Result<InodeId> {
        let names: Vec<&[u8]> = path.iter().map(OsStr::as_bytes).collect();
        self.meta.resolve(from, &names).await.with_context(|| path.display().to_string())
    }
}

/// Refuses a path that is not below a mount, where nobody would look for what is written; it need
/// not exist yet.
pub fn must_be_mounted(path: &Path) -> anyhow::Result<()> {
    let path = std::path::absolute(path)?;
    let there = path.ancestors().find(|above| above.exists()).unwrap_or(&path);
    let mut buffer = vec![0; ORIGIN_BYTES_MAX];
    let found = rustix::fs::getxattr(there, ORIGIN, &mut buffer);
    found.map(|_| ()).with_context(|| format!("{} is not in a mount of Pando; mount it first", path.display()))
}

/// Refuses a path in a read-only mount.
pub fn must_be_writable(path: &Path) -> anyhow::Result<()> {
    let flags = rustix::fs::statvfs(path).with_context(|| path.display().to_string())?.f_flag;
    ensure!(
        !flags.contains(StatVfsMountFlags::RDONLY),
        "{} is in a read-only mount; use a writable one",
        path.display()
    );
    Ok(())
}

fn root_uid(mount: &Path) -> anyhow::Result<u32> {
    let mut digits = [0; UID_DIGITS_MAX];
    let length = rustix::fs::getxattr(mount, ROOT_UID, &mut digits)?;
    Ok(std::str::from_utf8(&digits[..length])?.parse()?)
}

/// Where the file system of a path is mounted.
fn mount_of(path: &Path) -> anyhow::Result<PathBuf> {
    let device = fs::symlink_metadata(path).with_context(|| path.display().to_string())?.dev();
    let is_same = |above: &&Path| fs::symlink_metadata(above).is_ok_and(|found| found.dev() == device);
    Ok(path.ancestors().take_while(is_same).last().unwrap_or(path).to_owned())
}

/// The number of an open file, as its mount knows it.
pub fn number_of(file: &File) -> anyhow::Result<InodeId> {
    origin(file).map(|(inode, _)| inode)
}

/// The same, and where its cluster's nodes listen.
fn origin(file: &File) -> anyhow::Result<(InodeId, String)> {
    let mut buffer = vec![0; ORIGIN_BYTES_MAX];
    let length = rustix::fs::fgetxattr(file, ORIGIN, &mut buffer)?;
    let (inode, addresses) = std::str::from_utf8(&buffer[..length])?.split_once(' ').context("it has no number")?;
    Ok((InodeId(inode.parse()?), addresses.to_owned()))
}

/// An absolute path; if the last part is a symbolic link, that is meant and not where it leads.
pub fn absolute(path: &Path) -> anyhow::Result<PathBuf> {
    let named = || path.display().to_string();
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => {
            let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
            Ok(parent.canonicalize().with_context(named)?.join(name))
        }
        _ => path.canonicalize().with_context(named),
    }
}
