//! Restores a directory from a snapshot. Only the differences are touched, and no data is copied.
//!
//! Invariants: the previous state is saved as a snapshot first. Each file is replaced atomically.
//! An interrupted restore can be run again. All changes address inodes below the directory's inode,
//! so a concurrent rename or a symbolic link cannot redirect them.

use std::collections::{BTreeSet, HashSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use futures::stream::{self, StreamExt, TryStreamExt};
use pando_client::{Change, CloneProgress, Detail, Difference, Others, Tls};
use pando_types::{FileKind, FileName, FsError, InodeId};

use crate::clone::{ClonedTree, clone};
use crate::clone_directory::CloneDirectory;
use crate::clone_watch::{CloneCounts, CloneWatch};
use crate::error::{PathContext, Result, WorkflowError};
use crate::limits::RESTORE_PARALLEL_MAX;
use crate::mount_path::{MountPath, SNAPSHOTS, must_be_writable};
use crate::snapshot;

/// A finished restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredTree {
    /// The number of recreated or replaced files.
    pub files: u64,
    /// The number of files and trees that were removed, because the snapshot does not have them.
    pub removed: u64,
    /// The name of the snapshot that holds the state before the restore.
    pub before: String,
}

/// Restores `directory` in place from the snapshot `name`.
pub async fn restore(directory: &Path, name: &OsStr, tls: Option<&Tls>, watch: CloneWatch<'_>) -> Result<RestoredTree> {
    snapshot::existing_path(directory, name)?;
    let top = MountPath::connect(directory, tls).await?;
    must_be_writable(&top.path)?;
    let before = save_current_state(&top.path)?;
    let restore = Restore { top: &top, name, before: &before, progress: CloneProgress::default() };
    let work = async {
        let differences = restore.differences().await?;
        let result = watch.run(&restore.progress, restore.revert(&differences)).await;
        result.ok_or_else(|| WorkflowError::RestoreCancelled { before: before.clone() })?
    };
    let removed = top.close_after(work).await?;
    Ok(RestoredTree { files: CloneCounts::of(&restore.progress).files, removed, before })
}

/// Clones the snapshot `name` to the new path `target`, and leaves `directory` unchanged.
pub async fn restore_to(
    directory: &Path,
    name: &OsStr,
    target: &Path,
    tls: Option<&Tls>,
    watch: CloneWatch<'_>,
) -> Result<ClonedTree> {
    clone(&snapshot::existing_path(directory, name)?, target, tls, watch).await
}

/// Creates the snapshot `before-restore-TIME[-N]` and returns its name.
fn save_current_state(directory: &Path) -> Result<String> {
    let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string().replace(['-', ':'], "");
    let mut attempt = 1;
    loop {
        let suffix = if attempt == 1 { String::new() } else { format!("-{attempt}") };
        let name = format!("before-restore-{time}{suffix}");
        match snapshot::create(directory, name.as_ref()) {
            Err(WorkflowError::SnapshotExists { .. }) => attempt += 1,
            result => return result.map(|_| name),
        }
    }
}

/// A restore in progress. The paths that its methods take are relative to `top`.
struct Restore<'a> {
    top: &'a MountPath,
    /// The snapshot to restore.
    name: &'a OsStr,
    /// The snapshot of the state before the restore.
    before: &'a str,
    progress: CloneProgress,
}

impl Restore<'_> {
    async fn differences(&self) -> Result<Vec<Difference>> {
        let old = self.top.inode_in_snapshot(self.name).await?;
        let new = self.top.inode_in_snapshot(self.before.as_ref()).await?;
        let mut differences = Vec::new();
        let result = self.top.meta.diff(old, new, Detail::Tops, &mut |difference| differences.push(difference)).await;
        result.map(|()| differences).context("compare the versions of", &self.top.path)
    }

    /// Reverts the differences. Returns the number of removed files and trees.
    async fn revert(&self, differences: &[Difference]) -> Result<u64> {
        let (mut added, mut to_clone) = (Vec::new(), Vec::new());
        let mut touched_directories = BTreeSet::from([PathBuf::new()]);
        for difference in differences {
            let path = PathBuf::from(OsStr::from_bytes(&difference.path));
            touched_directories.extend(path.parent().map(Path::to_owned));
            match (&difference.change, difference.kind) {
                (Change::Added, _) => added.push(path),
                (Change::Changed, FileKind::Directory) => _ = touched_directories.insert(path),
                _ => to_clone.push(path),
            }
        }
        let temporary = self.prepare(&added).await?;
        // Remove first, because an added file may have a name that is to be restored.
        for path in &added {
            let (parent, name) = self.parent_and_name(path).await?;
            self.top.meta.remove_tree(parent, &name).await.context("remove", &self.top.path.join(path))?;
        }
        self.clone_from_snapshot(temporary, &to_clone).await?;
        for path in touched_directories {
            let live = self.top.inode_below(&path).await?;
            let result = self.top.meta.copy_attributes(self.snapshot_inode(&path).await?, live).await;
            result.context("restore the attributes of", &self.top.path.join(path))?;
        }
        Ok(added.len() as u64)
    }

    /// The steps that can be refused, before any file is touched. A refusal leaves no snapshot.
    async fn prepare(&self, added: &[PathBuf]) -> Result<CloneDirectory> {
        let result = self.check_removable(added).await.and_then(|()| CloneDirectory::create_in(&self.top.path));
        result.inspect_err(|_| snapshot::delete_temporary(&self.top.path.join(SNAPSHOTS).join(self.before)))
    }

    /// Fails if one of the trees contains a directory with a snapshot, which cannot be removed.
    async fn check_removable(&self, trees: &[PathBuf]) -> Result<()> {
        const ACTION: &str = "list the snapshots below";
        if trees.is_empty() {
            return Ok(());
        }
        let mut to_remove = HashSet::new();
        for path in trees {
            to_remove.insert(self.top.inode_below(path).await?);
        }
        for named in self.top.meta.snapshots_of_directories(Vec::new()).await.context(ACTION, &self.top.path)? {
            let mut ancestor = named.snapshot.directory;
            while ancestor != self.top.meta.root() && ancestor != self.top.inode {
                if to_remove.contains(&ancestor) {
                    return Err(WorkflowError::RestoreBlocked(named.name));
                }
                ancestor = self.top.meta.parent(ancestor).await.context(ACTION, &self.top.path)?.inode;
            }
        }
        Ok(())
    }

    /// Clones `paths` into `temporary`, named by their indexes, and renames each to its path.
    async fn clone_from_snapshot(&self, temporary: CloneDirectory, paths: &[PathBuf]) -> Result<()> {
        let into = temporary.inode(self.top).await?;
        let name = |index: usize| FileName::new(index.to_string().as_bytes()).expect("digits are a valid name");
        let sources = stream::iter(0..paths.len())
            .map(|index| async move { self.snapshot_inode(&paths[index]).await.map(|inode| (inode, name(index))) });
        let sources = sources.buffered(RESTORE_PARALLEL_MAX).try_collect().await?;
        let result = self.top.meta.clone_trees(sources, into, Others::Joined, &self.progress).await;
        result.context("restore", &self.top.path)?;
        let renames = stream::iter(0..paths.len()).map(|index| async move {
            let target = self.parent_and_name(&paths[index]).await?;
            self.top.meta.replace((into, name(index)), target).await.context("restore", &paths[index])
        });
        renames.buffer_unordered(RESTORE_PARALLEL_MAX).try_collect().await
    }

    async fn parent_and_name(&self, path: &Path) -> Result<(InodeId, FileName)> {
        let name = FileName::new(path.file_name().unwrap_or_default().as_bytes()).map_err(FsError::user);
        Ok((self.top.inode_below(path.parent().unwrap_or(path)).await?, name.context("restore", path)?))
    }

    async fn snapshot_inode(&self, path: &Path) -> Result<InodeId> {
        self.top.inode_below(&Path::new(SNAPSHOTS).join(self.name).join(path)).await
    }
}
