//! The three ways to name a file or directory: a path in a mount, `HOST:PORT/PATH`, and `--meta`
//! with a path from the top of the file system.
//!
//! Not here: the values of `--root` (`root_path.rs`).
//! Invariants: a local name that looks like an address stays a local name. `PANDO_META` never
//! changes the meaning of a path.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, bail, ensure};
use pando_client::InodeId;
use rustix::fs::{StatVfsMountFlags, statvfs};

use super::servers;
use crate::mount_attribute;
use crate::output::escape;

/// The `--meta` flag.
#[derive(Debug, Default, Clone, clap::Args)]
pub struct MetaFlag {
    /// The cluster, as HOST:PORT[/DIRECTORY] or a mount point; a path that is not in a mount is
    /// then relative to it
    #[arg(id = "meta_flag", long = "meta", value_name = "META", global = true)]
    meta: Option<String>,
}

/// Where an argument points.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileLocation {
    /// A path on this machine.
    Local(PathBuf),
    Cluster(ClusterPath),
}

/// A path from the top of a file system, and the servers of that file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterPath {
    pub addresses: String,
    /// Absolute.
    pub path: PathBuf,
}

impl MetaFlag {
    pub fn value(&self) -> Option<&str> {
        self.meta.as_deref()
    }

    /// Reads an argument that names a file or directory.
    pub fn locate(&self, word: &Path) -> anyhow::Result<FileLocation> {
        if let Some(named) = ClusterPath::parse(word).filter(|named| !named.is_local_name()) {
            if let Some(other) = self.value().and_then(servers).filter(|other| !overlap(other, &named.addresses)) {
                bail!("{} and --meta {other} name different servers; leave one out", escape::name(word));
            }
            return Ok(FileLocation::Cluster(named));
        }
        let Some(meta) = self.value() else { return Ok(FileLocation::Local(word.into())) };
        let addresses = super::resolve(meta)?;
        if let Some((point, source)) = mount_attribute::enclosing(word) {
            ensure!(
                is_mount_of(&point, &source, &addresses),
                "{} is in a mount of {source}, not of --meta {meta}; leave --meta out, or write HOST:PORT/PATH",
                escape::name(word)
            );
            return Ok(FileLocation::Local(word.into()));
        }
        let below = below_top(word)?;
        Ok(match FileLocation::of_meta(meta) {
            FileLocation::Cluster(top) => FileLocation::Cluster(ClusterPath { path: top.path.join(below), ..top }),
            FileLocation::Local(top) => FileLocation::Local(top.join(below)),
        })
    }

    /// The path on this machine for an argument of a verb that works through a mount.
    pub fn in_mount(&self, word: &Path) -> anyhow::Result<PathBuf> {
        match self.locate(word)? {
            FileLocation::Local(path) => Ok(path),
            FileLocation::Cluster(named) => named.in_mount(),
        }
    }
}

impl FileLocation {
    /// The directory that a META stands for.
    pub fn of_meta(meta: &(impl AsRef<Path> + ?Sized)) -> FileLocation {
        let meta = meta.as_ref();
        ClusterPath::parse(meta).map_or_else(|| FileLocation::Local(meta.into()), FileLocation::Cluster)
    }
}

impl ClusterPath {
    /// Parses `HOST:PORT[,HOST:PORT][/PATH]`.
    pub fn parse(word: &Path) -> Option<ClusterPath> {
        let mut parts = word.as_os_str().as_bytes().splitn(2, |byte| *byte == b'/');
        let addresses = servers(str::from_utf8(parts.next()?).ok()?)?.to_owned();
        let path = Path::new("/").join(OsStr::from_bytes(parts.next().unwrap_or_default()));
        Some(ClusterPath { addresses, path })
    }

    /// Whether the addresses are the name of a file, like `run:1`, that exists or may be created.
    fn is_local_name(&self) -> bool {
        let name = Path::new(&self.addresses);
        if name.symlink_metadata().is_ok() {
            return true;
        }
        let is_mounted = |(point, source): &(PathBuf, String)| is_mount_of(point, source, &self.addresses);
        mount_attribute::enclosing(name).is_some() && !mount_attribute::all().iter().any(is_mounted)
    }

    /// The same path in a mount of the whole file system. The mount of a tenant or a directory does
    /// not say where its top lies, so the path could lead to another file there.
    fn in_mount(&self) -> anyhow::Result<PathBuf> {
        let below = below_top(&self.path)?;
        let mut points = Vec::new();
        for (point, source) in mount_attribute::all() {
            if is_mount_of(&point, &source, &self.addresses)
                && mount_attribute::origin(&point).is_ok_and(|origin| origin.inode == InodeId::ROOT)
                && mount_attribute::enclosing(&point.join(below)).is_some_and(|(found, _)| found == point)
            {
                points.push(point);
            }
        }
        let point = points.iter().find(|point| is_writable(point)).or(points.first());
        let point = point.with_context(|| {
            format!(
                "this verb works through a mount, and the whole file system of {0} is not mounted here; \
                 give a path in a mount, or run `pando mount {0} DIR`",
                self.addresses
            )
        })?;
        Ok(point.join(below))
    }
}

/// A path from the top of a file system, without its leading slash.
pub(super) fn below_top(path: &Path) -> anyhow::Result<&Path> {
    let is_plain = path.components().all(|name| name != Component::ParentDir);
    ensure!(is_plain, "{} has `..`; write the path from the top of the file system", escape::name(path));
    Ok(path.strip_prefix("/").unwrap_or(path))
}

/// Whether a mount was made with one of these addresses, or has learned of one since.
fn is_mount_of(point: &Path, source: &str, addresses: &str) -> bool {
    servers(source).is_some_and(|given| overlap(given, addresses))
        || mount_attribute::origin(point).is_ok_and(|origin| overlap(&origin.addresses, addresses))
}

fn is_writable(point: &Path) -> bool {
    statvfs(point).is_ok_and(|mount| !mount.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// Whether two lists of addresses have one in common.
fn overlap(one: &str, other: &str) -> bool {
    one.split(',').any(|address| other.split(',').any(|known| known.trim() == address.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn locate(meta: Option<&str>, word: &str) -> anyhow::Result<FileLocation> {
        MetaFlag { meta: meta.map(str::to_owned) }.locate(Path::new(word))
    }

    #[test]
    fn address_and_flag_name_the_same_directory() {
        let expected = FileLocation::Cluster(ClusterPath { addresses: "a:1,b:2".into(), path: "/x/y".into() });
        for (meta, word) in [
            (None, "a:1,b:2/x/y"),
            (Some("b:2"), "a:1,b:2//x/y/"),
            (Some("a:1,b:2"), "/x/y"),
            (Some("a:1,b:2/x"), "/y"),
            (Some("a:1,b:2/x"), "y"),
        ] {
            assert_eq!(locate(meta, word).unwrap(), expected, "{meta:?} {word}");
        }
        for word in ["/x/y", "x", "./a:1/x", "a:b/x"] {
            assert_eq!(locate(None, word).unwrap(), FileLocation::Local(word.into()));
        }
    }

    #[test]
    fn contradictions_and_missing_mounts_are_refused() {
        assert!(locate(Some("b:2"), "a:1/x").unwrap_err().to_string().contains("different servers"));
        assert!(locate(Some("b:2/x"), "../y").unwrap_err().to_string().contains("has `..`"));
        let refusal = |word| MetaFlag::default().in_mount(Path::new(word)).unwrap_err().to_string();
        assert!(refusal("a:1/x").contains("run `pando mount a:1 DIR`"));
        assert!(refusal("a:1/../x").contains("has `..`"));
    }
}
