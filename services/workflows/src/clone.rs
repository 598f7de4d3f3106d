//! Clones a file or a tree. The copy shares the stored bytes with its source.
//!
//! Not here: the cloning algorithm (`Meta::clone_trees`), temporary files (`clone_directory.rs`).
//! Invariant: the target appears atomically and with its damage, and replaces no existing file.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use pando_client::{CloneProgress, Others, Tls};
use pando_types::damage::UNPUBLISHED_PREFIX;
use pando_types::{FileName, InodeId, NamedSnapshot};

use crate::clone_directory::CloneDirectory;
use crate::clone_watch::{CloneCounts, CloneWatch};
use crate::damaged_copies;
use crate::error::{PathContext, Result, WorkflowError};
use crate::mount_path::{MountPath, SNAPSHOTS, canonicalize_parent, must_be_writable};

/// The name of the copy inside its temporary directory.
pub(crate) const TEMPORARY_NAME: &str = UNPUBLISHED_PREFIX;

/// A finished clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClonedTree {
    /// The absolute path of the copy.
    pub path: PathBuf,
    pub counts: CloneCounts,
}

/// Whether the copies of removed directories get their quotas and QoS policies.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Settings {
    Dropped,
    Restored,
}

/// Clones `source`, which may be in a snapshot, to the new path `target` in the same mount.
pub async fn clone(source: &Path, target: &Path, tls: Option<&Tls>, watch: CloneWatch<'_>) -> Result<ClonedTree> {
    clone_with(source, target, Settings::Dropped, tls, watch).await
}

pub(crate) async fn clone_with(
    source: &Path,
    target: &Path,
    settings: Settings,
    tls: Option<&Tls>,
    watch: CloneWatch<'_>,
) -> Result<ClonedTree> {
    let source = canonicalize_parent(source)?;
    let target = canonicalize_parent(target)?;
    if source.ends_with(SNAPSHOTS) {
        return Err(WorkflowError::SourceIsSnapshotList(source));
    }
    let parent = parent_of_new(&target)?;
    // Check the user, and that both paths are in one mount, before anything is created.
    let from = MountPath::connect_nofollow(&source, tls).await?;
    from.inode_at(parent).await?;
    must_be_writable(parent)?;
    let mut temporary = CloneDirectory::create_in(parent)?;
    // Clone from a snapshot, so that concurrent changes do not reach the copy.
    let is_in_snapshot = source.iter().any(|name| name == SNAPSHOTS);
    let frozen = if is_in_snapshot { source } else { temporary.snapshot(&source)? };
    let inode = from.inode_at(&frozen).await?;
    from.close_after(clone_inode(&from, inode, &temporary, &target, settings, watch)).await
}

/// Clones a snapshot that no path leads to. `cluster` is the id of the cluster that has it.
pub async fn clone_cut_off(
    cluster: &str,
    named: &NamedSnapshot,
    target: &Path,
    tls: Option<&Tls>,
    watch: CloneWatch<'_>,
) -> Result<ClonedTree> {
    let target = canonicalize_parent(target)?;
    let parent = parent_of_new(&target)?;
    let into = MountPath::connect(parent, tls).await?;
    if into.meta.mount_info().await.context("find the cluster of", parent)?.cluster != cluster {
        return Err(WorkflowError::OtherCluster(parent.into()));
    }
    must_be_writable(parent)?;
    let temporary = CloneDirectory::create_in(parent)?;
    let inode = into.meta.snapshot_root(named.snapshot).context("create", &target)?;
    into.close_after(clone_inode(&into, inode, &temporary, &target, Settings::Dropped, watch)).await
}

/// The directory of a path that must not exist yet.
pub(crate) fn parent_of_new(target: &Path) -> Result<&Path> {
    match (target.parent(), fs::symlink_metadata(target)) {
        (Some(parent), Err(_)) => Ok(parent),
        _ => Err(WorkflowError::TargetExists(target.into())),
    }
}

/// Clones an inode of a snapshot in `temporary`, and renames the copy to `target`.
async fn clone_inode(
    from: &MountPath,
    source: InodeId,
    temporary: &CloneDirectory,
    target: &Path,
    settings: Settings,
    watch: CloneWatch<'_>,
) -> Result<ClonedTree> {
    let progress = CloneProgress::default();
    let work = async {
        let wanted = match settings {
            Settings::Restored => from.meta.directories_with_settings().await.context("find the quotas of", target)?,
            Settings::Dropped => BTreeSet::new(),
        };
        let name = FileName::new(TEMPORARY_NAME.as_bytes()).expect("the constant is a valid name");
        let into = temporary.inode(from).await?;
        let copied =
            from.meta.clone_trees_and_find(vec![(source, name)], into, Others::Apart, &progress, &wanted).await;
        let copied = copied.context("clone", &from.path)?;
        for directory in copied.directories {
            from.meta.restore_settings(directory).await.context("restore the quota of", target)?;
        }
        Ok::<_, WorkflowError>(copied.damaged)
    };
    let damaged = watch.run(&progress, work).await.ok_or(WorkflowError::CloneCancelled)??;
    let damaged = damaged_copies::find(from, temporary.path(), damaged).await?;
    damaged_copies::mark(from, &damaged).await?;
    temporary.publish(TEMPORARY_NAME, target)?;
    Ok(ClonedTree { path: target.into(), counts: CloneCounts::of(&progress) })
}
