//! Clones a file or a tree. The copy shares the stored bytes with its source.
//!
//! Not here: the cloning algorithm (`Meta::clone_trees`), temporary files (`clone_directory.rs`).
//! Invariant: the target appears atomically, and never replaces an existing file.

use std::fs;
use std::path::{Path, PathBuf};

use pando_client::{CloneProgress, Others, Tls};
use pando_types::FileName;

use crate::clone_directory::CloneDirectory;
use crate::clone_watch::{CloneCounts, CloneWatch};
use crate::error::{PathContext, Result, WorkflowError};
use crate::mount_path::{MountPath, SNAPSHOTS, canonicalize_parent, must_be_writable};

/// The name of the copy inside its temporary directory.
const TEMPORARY_NAME: &str = "tree";

/// A finished clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClonedTree {
    /// The absolute path of the copy.
    pub path: PathBuf,
    pub counts: CloneCounts,
}

/// Clones `source`, which may be in a snapshot, to the new path `target` in the same mount.
pub async fn clone(source: &Path, target: &Path, tls: Option<&Tls>, watch: CloneWatch<'_>) -> Result<ClonedTree> {
    let (source, target) = (canonicalize_parent(source)?, canonicalize_parent(target)?);
    if source.ends_with(SNAPSHOTS) {
        return Err(WorkflowError::SourceIsSnapshotList(source));
    }
    let (Some(parent), Err(_)) = (target.parent(), fs::symlink_metadata(&target)) else {
        return Err(WorkflowError::TargetExists(target));
    };
    // Check the user, and that both paths are in one mount, before anything is created.
    let from = MountPath::connect_nofollow(&source, tls).await?;
    from.inode_at(parent).await?;
    must_be_writable(parent)?;
    let mut temporary = CloneDirectory::create_in(parent)?;
    // Clone from a snapshot, so that concurrent changes do not reach the copy.
    let is_in_snapshot = source.iter().any(|name| name == SNAPSHOTS);
    let frozen = if is_in_snapshot { source } else { temporary.snapshot(&source)? };
    let progress = CloneProgress::default();
    let work = async {
        let name = FileName::new(TEMPORARY_NAME.as_bytes()).expect("the constant is a valid name");
        let (sources, into) = (vec![(from.inode_at(&frozen).await?, name)], temporary.inode(&from).await?);
        from.meta.clone_trees(sources, into, Others::Apart, &progress).await.context("clone", &from.path)
    };
    from.close_after(async { watch.run(&progress, work).await.ok_or(WorkflowError::CloneCancelled)? }).await?;
    temporary.publish(TEMPORARY_NAME, &target)?;
    Ok(ClonedTree { path: target, counts: CloneCounts::of(&progress) })
}
