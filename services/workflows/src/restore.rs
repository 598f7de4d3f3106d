//! Restores a directory from a snapshot. Only the differences are touched, and no data is copied.
//!
//! Invariants: the previous state is saved as a snapshot first. A restore that is refused has
//! changed no file. Each file is replaced atomically, if its quota has room for both versions. An
//! interrupted restore can be run again. All changes address inodes below the directory's inode, so
//! a concurrent rename or a symbolic link cannot redirect them.

mod quotas;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use futures::stream::{self, StreamExt, TryStreamExt};
use pando_client::meta::clone::{CopiedDirectory, NotableCopies};
use pando_client::{Change, CloneProgress, Detail, Difference, Others, Tls};
use pando_types::damage::UNPUBLISHED_PREFIX;
use pando_types::project::ProjectReport;
use pando_types::{Errno, FileKind, FileName, FsError, InodeId, ProjectId};

use self::quotas::{ProjectChanges, Removal, choose_removal};
use crate::clone::{ClonedTree, clone};
use crate::clone_directory::CloneDirectory;
use crate::clone_watch::{CloneCounts, CloneWatch};
use crate::error::{PathContext, Result, WorkflowError};
use crate::limits::RESTORE_PARALLEL_MAX;
use crate::mount_path::{MountPath, SNAPSHOTS, must_be_writable};
use crate::{damaged, damaged_copies, snapshot};

/// A directory, and a name in it.
type Position = (InodeId, FileName);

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
    let projects = match top.meta.list_projects().await {
        // The servers are older than projects.
        Err(error) if error.errno == Errno::EOPNOTSUPP => Vec::new(),
        listed => listed.context("find the quotas of", &top.path)?,
    };
    let before = save_current_state(&top.path)?;
    let restore = Restore { top: &top, name, before: &before, projects, progress: CloneProgress::default() };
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

/// The paths that a restore changes, relative to its directory.
struct RestorePlan {
    /// Files and trees that the snapshot does not have.
    added: Vec<PathBuf>,
    /// Files that differ from the snapshot.
    changed: Vec<PathBuf>,
    /// Files and trees that only the snapshot has.
    missing: Vec<PathBuf>,
    /// The top, the parents of all the above, and directories whose attributes differ.
    touched_directories: BTreeSet<PathBuf>,
}

impl RestorePlan {
    fn of(differences: &[Difference]) -> RestorePlan {
        let touched_directories = BTreeSet::from([PathBuf::new()]);
        let mut plan = RestorePlan { added: Vec::new(), changed: Vec::new(), missing: Vec::new(), touched_directories };
        for difference in differences {
            let path = PathBuf::from(OsStr::from_bytes(&difference.path));
            plan.touched_directories.extend(path.parent().map(Path::to_owned));
            match (&difference.change, difference.kind) {
                (Change::Added, _) => plan.added.push(path),
                (Change::Changed, FileKind::Directory) => _ = plan.touched_directories.insert(path),
                (Change::Changed, _) => plan.changed.push(path),
                _ => plan.missing.push(path),
            }
        }
        plan
    }
}

/// The paths to copy that belong to one project. Their copies are made in a directory of that
/// project, so that no rename crosses its boundary.
struct CopyGroup {
    directory: PathBuf,
    paths: Vec<PathBuf>,
}

/// The copies of a group.
struct GroupCopies {
    temporary: CloneDirectory,
    /// Its directories are those that have, or had, a quota or a QoS policy.
    notable: NotableCopies,
}

/// A restore that has passed its checks.
struct Prepared {
    groups: Vec<CopyGroup>,
    removal: Removal,
    /// The copies of each group, if they fit beside the present files.
    copies: Vec<GroupCopies>,
}

/// A restore in progress. The paths that its methods take are relative to `top`.
struct Restore<'a> {
    top: &'a MountPath,
    /// The snapshot to restore.
    name: &'a OsStr,
    /// The snapshot of the state before the restore.
    before: &'a str,
    projects: Vec<ProjectReport>,
    progress: CloneProgress,
}

impl Restore<'_> {
    async fn differences(&self) -> Result<Vec<Difference>> {
        let old = self.top.inode_in_snapshot(self.name).await?;
        let new = self.top.inode_in_snapshot(self.before.as_ref()).await?;
        let mut differences = Vec::new();
        let result = self.top.meta.diff(old, new, Detail::Tops, &mut |difference| differences.push(difference)).await;
        result.context("compare the versions of", &self.top.path)?;
        differences.extend(self.unchanged_damaged_files(&differences)?);
        Ok(differences)
    }

    /// A file whose overwrite was dropped equals its snapshot. A new copy ends its damage.
    fn unchanged_damaged_files(&self, differences: &[Difference]) -> Result<Vec<Difference>> {
        let changed: HashSet<&[u8]> = differences.iter().map(|difference| difference.path.as_slice()).collect();
        let snapshot = self.top.path.join(self.snapshot_path());
        let mut files = Vec::new();
        for (file, _) in damaged::find(&self.top.path)?.found {
            let relative = file.strip_prefix(&self.top.path).expect("the search stays below its top");
            let path = relative.as_os_str().as_bytes();
            // A path that leads through a symbolic link is in a tree that the restore replaces.
            let old = snapshot.join(relative);
            let is_in_snapshot = old.canonicalize().is_ok_and(|real| real == old) && old.is_file();
            if is_in_snapshot && !changed.contains(path) {
                files.push(Difference { path: path.to_vec(), kind: FileKind::File, change: Change::Changed });
            }
        }
        Ok(files)
    }

    /// Reverts the differences. Returns the number of removed files and trees.
    async fn revert(&self, differences: &[Difference]) -> Result<u64> {
        let plan = RestorePlan::of(differences);
        let prepared = self.prepare(&plan).await;
        // A refusal leaves no snapshot either.
        let before = self.top.path.join(SNAPSHOTS).join(self.before);
        let Prepared { groups, removal, copies } = prepared.inspect_err(|_| snapshot::delete_temporary(&before))?;
        let changes = async {
            // Remove before the renames, because an added file may have a name that is restored.
            self.remove(&plan.added).await?;
            if removal == Removal::AddedAndChanged {
                self.remove(&plan.changed).await?;
            }
            let copies = if removal == Removal::Nothing { copies } else { self.copy(&groups).await? };
            for (group, GroupCopies { temporary, notable }) in groups.iter().zip(copies) {
                // This follows the removals, which include an original that was renamed.
                for directory in notable.directories {
                    let restored = self.top.meta.restore_settings(directory).await;
                    restored.context("restore the quotas below", &self.top.path)?;
                }
                let damaged = damaged_copies::find(self.top, temporary.path(), notable.damaged).await?;
                self.publish(group, temporary, &damaged).await?;
            }
            self.restore_settings_of_remade(&plan.touched_directories).await?;
            self.restore_attributes(&plan.touched_directories).await
        };
        let incomplete =
            |cause| WorkflowError::RestoreIncomplete { before: self.before.into(), cause: Box::new(cause) };
        changes.await.map_err(incomplete)?;
        Ok(plan.added.len() as u64)
    }

    /// The steps that can be refused. They change no file.
    async fn prepare(&self, plan: &RestorePlan) -> Result<Prepared> {
        self.check_removable(&plan.added).await?;
        let (groups, removal) = self.split_by_project(plan).await?;
        // This shows that the caller may restore, even if the copies come later or are not needed.
        match CloneDirectory::create_in(&self.top.path) {
            Err(WorkflowError::Io { source, .. }) if source.kind() == ErrorKind::QuotaExceeded => {}
            probe => drop(probe?),
        }
        let copies = if removal == Removal::Nothing { self.copy(&groups).await? } else { Vec::new() };
        Ok(Prepared { groups, removal, copies })
    }

    /// Fails if one of the trees contains a tenant's root or a directory with a snapshot, which
    /// cannot be removed.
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
            if self.is_in_trees(named.snapshot.directory, &to_remove).await? {
                return Err(WorkflowError::RestoreBlocked(named.name));
            }
        }
        for report in &self.projects {
            if let Some(tenant) = &report.project.tenant
                && self.is_in_trees(report.id.directory(), &to_remove).await?
            {
                return Err(WorkflowError::RestoreBlockedByTenant(tenant.clone()));
            }
        }
        // A tenant cannot list the snapshots that are older than itself.
        match self.top.meta.check_removable(&Vec::from_iter(to_remove)).await {
            Err(error) if error.errno == Errno::ENOTEMPTY => Err(WorkflowError::RestoreBlockedByHidden),
            Err(error) if error.errno == Errno::EOPNOTSUPP => Ok(()),
            checked => checked.context(ACTION, &self.top.path),
        }
    }

    async fn is_in_trees(&self, directory: InodeId, tops: &HashSet<InodeId>) -> Result<bool> {
        let mut ancestor = directory;
        while ancestor != self.top.meta.root() && ancestor != self.top.inode {
            if tops.contains(&ancestor) {
                return Ok(true);
            }
            ancestor = self.top.meta.parent(ancestor).await.context("look at the tree below", &self.top.path)?.inode;
        }
        Ok(false)
    }

    /// Groups the paths to copy by their project, and chooses what has to be removed first.
    async fn split_by_project(&self, plan: &RestorePlan) -> Result<(Vec<CopyGroup>, Removal)> {
        let restored = [plan.changed.as_slice(), &plan.missing].concat();
        if self.projects.is_empty() {
            let group = CopyGroup { directory: PathBuf::new(), paths: restored };
            return Ok((vec![group], Removal::Nothing));
        }
        let mut changes: BTreeMap<ProjectId, ProjectChanges> = BTreeMap::new();
        let mut project_of = HashMap::new();
        let mut groups: BTreeMap<ProjectId, CopyGroup> = BTreeMap::new();
        for path in &plan.touched_directories {
            let directory = self.top.inode_below(path).await?;
            let project = self.top.meta.project_id(directory).await.context("find the quota of", path)?;
            project_of.insert(path.as_path(), project);
            changes.entry(project).or_default().directory.get_or_insert(directory);
            groups.entry(project).or_insert_with(|| CopyGroup { directory: path.clone(), paths: Vec::new() });
        }
        let project = |path: &Path| project_of[path.parent().unwrap_or(path)];
        for (path, inode) in self.resolve_all(Path::new(""), &plan.added).await? {
            changes.entry(project(path)).or_default().added.push(inode);
        }
        for (path, inode) in self.resolve_all(Path::new(""), &plan.changed).await? {
            changes.entry(project(path)).or_default().changed.push(inode);
        }
        for (path, inode) in self.resolve_all(&self.snapshot_path(), &restored).await? {
            changes.entry(project(path)).or_default().restored.push(inode);
            groups.entry(project(path)).and_modify(|group| group.paths.push(path.into()));
        }
        let removal = choose_removal(&self.top.meta, &changes).await.context("check the quotas of", &self.top.path)?;
        let removal = removal.map_err(WorkflowError::RestoreExceedsQuota)?;
        Ok((groups.into_values().filter(|group| !group.paths.is_empty()).collect(), removal))
    }

    async fn remove(&self, paths: &[PathBuf]) -> Result<()> {
        for path in paths {
            let (parent, name) = self.parent_and_name(path).await?;
            self.top.meta.remove_tree(parent, &name).await.context("remove", &self.top.path.join(path))?;
        }
        Ok(())
    }

    /// Clones the paths of each group into a temporary directory, named by their indexes.
    async fn copy(&self, groups: &[CopyGroup]) -> Result<Vec<GroupCopies>> {
        let wanted = self.top.meta.directories_with_settings().await.context("find the quotas of", &self.top.path)?;
        let mut copies = Vec::new();
        for CopyGroup { directory, paths } in groups {
            let temporary = CloneDirectory::create_in(&self.top.path.join(directory))?;
            let into = temporary.inode(self.top).await?;
            let resolved = self.resolve_all(&self.snapshot_path(), paths).await?;
            let sources = resolved.iter().enumerate().map(|(index, (_, inode))| (*inode, copy_name(index))).collect();
            let result =
                self.top.meta.clone_trees_and_find(sources, into, Others::Joined, &self.progress, &wanted).await;
            copies.push(GroupCopies { temporary, notable: result.context("restore", &self.top.path)? });
        }
        Ok(copies)
    }

    /// Renames each copy of a group to its path.
    async fn publish(&self, group: &CopyGroup, temporary: CloneDirectory, damaged: &[InodeId]) -> Result<()> {
        let from = temporary.inode(self.top).await?;
        if damaged.is_empty() {
            return self.rename_all(group, |index, target| [(from, copy_name(index)), target]).await;
        }
        // A damaged file cannot enter another directory, so the copies wait beside their targets.
        self.rename_all(group, |index, (parent, _)| {
            [(from, copy_name(index)), (parent, unpublished_name(from, index))]
        })
        .await?;
        damaged_copies::mark(self.top, damaged).await?;
        self.rename_all(group, |index, target| [(target.0, unpublished_name(from, index)), target]).await
    }

    /// `names` gives the old and the new name of a copy, from its index and its path.
    async fn rename_all(&self, group: &CopyGroup, names: impl Fn(usize, Position) -> [Position; 2]) -> Result<()> {
        let names = &names;
        let renames = stream::iter(0..group.paths.len()).map(|index| async move {
            let path = &group.paths[index];
            let [old, new] = names(index, self.parent_and_name(path).await?);
            self.top.meta.replace(old, new).await.context("restore", path)
        });
        renames.buffer_unordered(RESTORE_PARALLEL_MAX).try_collect().await
    }

    /// A directory that was removed and made again stays, and gets the settings of its original.
    async fn restore_settings_of_remade(&self, touched: &BTreeSet<PathBuf>) -> Result<()> {
        let meta = &self.top.meta;
        let wanted = meta.directories_with_settings().await.context("find the quotas of", &self.top.path)?;
        if wanted.is_empty() {
            return Ok(());
        }
        for path in touched.iter().flat_map(|path| path.ancestors()).collect::<BTreeSet<_>>() {
            let original = meta.live_inode(self.top.inode_below(&self.snapshot_path().join(path)).await?);
            if !wanted.contains(&original) {
                continue;
            }
            let copy = self.top.inode_below(path).await?;
            if copy != original {
                let restored = meta.restore_settings(CopiedDirectory { original, copy }).await;
                restored.context("restore the quota of", &self.top.path.join(path))?;
            }
        }
        Ok(())
    }

    async fn restore_attributes(&self, directories: &BTreeSet<PathBuf>) -> Result<()> {
        for path in directories {
            let live = self.top.inode_below(path).await?;
            let old = self.top.inode_below(&self.snapshot_path().join(path)).await?;
            let result = self.top.meta.copy_attributes(old, live).await;
            result.context("restore the attributes of", &self.top.path.join(path))?;
        }
        Ok(())
    }

    async fn parent_and_name(&self, path: &Path) -> Result<Position> {
        let name = FileName::new(path.file_name().unwrap_or_default().as_bytes()).map_err(FsError::user);
        Ok((self.top.inode_below(path.parent().unwrap_or(path)).await?, name.context("restore", path)?))
    }

    /// Each of `paths` with its inode below the directory `base`, in their order.
    async fn resolve_all<'p>(&self, base: &Path, paths: &'p [PathBuf]) -> Result<Vec<(&'p Path, InodeId)>> {
        let inodes = stream::iter(0..paths.len()).map(|index| async move {
            let path = paths[index].as_path();
            Ok((path, self.top.inode_below(&base.join(path)).await?))
        });
        inodes.buffered(RESTORE_PARALLEL_MAX).try_collect().await
    }

    fn snapshot_path(&self) -> PathBuf {
        Path::new(SNAPSHOTS).join(self.name)
    }
}

fn copy_name(index: usize) -> FileName {
    FileName::new(index.to_string().as_bytes()).expect("digits are a valid name")
}

fn unpublished_name(temporary: InodeId, index: usize) -> FileName {
    FileName::new(format!("{UNPUBLISHED_PREFIX}-{}-{index}", temporary.0).as_bytes()).expect("the name is short")
}
