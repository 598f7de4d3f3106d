//! Translates `--root` and similar arguments into a path from the top of the file system.
//!
//! They take such a path, a path in a mount, or `HOST:PORT/PATH`.
//! Invariant: a path that could mean two directories is refused.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use pando_client::{Errno, FileKind, InodeId, Meta};

use super::location::{ClusterPath, below_top};
use super::{AdminConnection, ClusterArgs};
use crate::mount_attribute;
use crate::output::{self, escape};

/// The META that a path contains: its addresses, or the mount point that it lies below.
pub fn meta_of(word: &Path) -> Option<String> {
    match ClusterPath::parse(word) {
        Some(named) => Some(named.addresses),
        None => split_at_mount(word)?.0.into_os_string().into_string().ok(),
    }
}

impl ClusterArgs {
    /// A path from the directory that `--meta` names, in a form that needs no flag. `None` if the
    /// flag names no directory, or the path says itself where it starts.
    pub fn below_meta_flag(&self, word: &Path) -> Option<PathBuf> {
        let meta = self.meta_flag.value().filter(|meta| names_directory(meta) && meta_of(word).is_none())?;
        Some(Path::new(meta).join(word.strip_prefix("/").unwrap_or(word)))
    }

    /// For a verb that would give access to more than the directory in its argument META.
    pub fn warn_of_unused_directory(&self, advice: &str) {
        if let Some(meta) = self.meta.as_deref().filter(|meta| names_directory(meta)) {
            output::report(&format!("{} selects only the cluster, and no directory; {advice}", escape::name(meta)));
        }
    }
}

/// Whether a META leads to another directory than the top of the file system.
fn names_directory(meta: &str) -> bool {
    let meta = Path::new(meta);
    if let Some(named) = ClusterPath::parse(meta) {
        return named.path != Path::new("/");
    }
    let Some((point, below)) = split_at_mount(meta) else { return false };
    below.iter().next().is_some() || mount_attribute::origin(&point).is_ok_and(|origin| origin.inode != InodeId::ROOT)
}

/// The path that `word` stands for, from the directory `top`, which is `/` or a tenant's root.
pub async fn translate(
    connection: &AdminConnection,
    cluster: &ClusterArgs,
    top: &Path,
    word: &Path,
) -> anyhow::Result<PathBuf> {
    let meta = &connection.meta;
    let below_flag = cluster.below_meta_flag(word);
    let word = below_flag.as_deref().unwrap_or(word);
    let shown = escape::name(word);
    let within_top = |path: &Path| match path.strip_prefix(top) {
        Ok(below) => Ok(Path::new("/").join(below)),
        Err(_) => Err(anyhow!("{shown} is outside the tenant's root {}; give a directory in it", escape::name(top))),
    };
    let other_cluster = || format!("{shown} belongs to another cluster; give a path from the top of this one");
    if let Some(named) = ClusterPath::parse(word) {
        ensure!(is_same_cluster(connection, cluster, &named.addresses).await?, other_cluster());
        return within_top(&named.path);
    }
    let Some((point, below)) = split_at_mount(word) else { return Ok(word.into()) };

    // The file system may have a directory with the same path as the mount point.
    let as_written = below_top(word).ok().filter(|_| word != Path::new(".")).map(|below| top.join(below));
    let exists_as_written = match &as_written {
        Some(path) => find_directory(meta, path).await?.is_some(),
        None => false,
    };
    let origin = mount_attribute::origin(&point).with_context(|| format!("cannot ask the mount of {shown}"))?;
    if !is_same_cluster(connection, cluster, &origin.addresses).await? {
        ensure!(exists_as_written, other_cluster());
        return Ok(word.into());
    }
    let mounted: PathBuf = connection.watch(meta.path_of(origin.inode)).await?.iter().chain(&below).collect();
    let Some(as_written) = as_written.filter(|path| *path != mounted) else { return within_top(&mounted) };
    let is_ambiguous = match (exists_as_written, find_directory(meta, &mounted).await?.is_some()) {
        (true, true) => true,
        (true, false) => return Ok(word.into()),
        (false, true) => false,
        (false, false) => {
            let parent = as_written.parent().filter(|_| word.is_absolute());
            match parent {
                Some(parent) => find_directory(meta, parent).await?.is_some(),
                None => false,
            }
        }
    };
    if is_ambiguous {
        bail!(
            "{shown} is a path both in the mount at {} and in the file system; write HOST:PORT{} or HOST:PORT{}",
            escape::name(&point),
            escape::name(&mounted),
            escape::name(&as_written)
        );
    }
    within_top(&mounted)
}

/// The directory at a path from the top of the file system, if there is one.
pub async fn find_directory(meta: &Meta, path: &Path) -> anyhow::Result<Option<InodeId>> {
    let names: Vec<&[u8]> = below_top(path)?.iter().filter(|name| *name != ".").map(OsStrExt::as_bytes).collect();
    let found = async { meta.getattr(meta.resolve(meta.root(), &names).await?).await };
    match found.await {
        Ok(attr) if attr.kind == FileKind::Directory => Ok(Some(attr.inode)),
        Ok(_) => Ok(None),
        Err(error) if [Errno::ENOENT, Errno::ENOTDIR].contains(&error.errno) => Ok(None),
        Err(error) => Err(anyhow!("cannot find {}: {error}", escape::name(path))),
    }
}

/// The mount point that a path leads to, and the rest of the path, which need not exist.
fn split_at_mount(word: &Path) -> Option<(PathBuf, PathBuf)> {
    let absolute = std::path::absolute(word).ok()?;
    let (ancestor, real) = absolute.ancestors().find_map(|ancestor| Some((ancestor, ancestor.canonicalize().ok()?)))?;
    let (point, _) = mount_attribute::enclosing(&real)?;
    let below = real.strip_prefix(&point).ok()?.join(absolute.strip_prefix(ancestor).ok()?);
    Some((point, below))
}

async fn is_same_cluster(connection: &AdminConnection, cluster: &ClusterArgs, addresses: &str) -> anyhow::Result<bool> {
    let other = ClusterArgs::new(Some(addresses.into()), None, cluster.certificates().clone());
    let (_, report) = other.report().await?;
    Ok(report.mount.cluster == connection.watch(connection.meta.mount_info()).await?.cluster)
}
