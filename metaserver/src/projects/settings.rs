//! Sets and clears the quota, QoS policy or tenant of a directory. Runs on the leader of shard 0.
//!
//! The row of a removed directory keeps its quota and policy, for a restore of the directory.
//! Not here: counting a new project, or dissolving one without settings (`lifecycle.rs`).

use pando_types::limits::{PROJECTS_MAX, PROJECTS_RESERVED};
use pando_types::project::{Limit, Project, ProjectChange, ProjectState, Quota, TenantName};
use pando_types::request::{ChangeProject, InodeVersion, ReadInodeProjects, RestoreSettings};
use pando_types::{Errno, FeatureLevel, FsError, InodeId, ProjectId, Projects, ShardId};
use tracing::debug;

use super::nesting::{self, Parents};
use super::{retag, table};
use crate::cross_shard::removed::is_removed;
use crate::node::LocalNode;
use crate::placement::map::refused;

/// Clients can restore settings without an administrator, so they may fill only half of the table.
const ROWS_BY_RESTORE_MAX: usize = PROJECTS_MAX / 2;

pub(crate) async fn change(node: &LocalNode, request: ChangeProject) -> Result<(), FsError> {
    let (ChangeProject { directory, change }, mut parents) = (request, Parents::default());
    let (id, (before, _)) = (ProjectId::of(directory), table::current(node).await?);
    let mut alone = Project::default();
    apply(&mut alone, &change);
    alone.quota.validate().and(alone.qos.validate()).map_err(|why| refused(Errno::EINVAL, &why))?;
    let ancestors = parents.above(node, directory).await?;
    if let Some(name) = &alone.tenant {
        if node.cluster.level.present() >= FeatureLevel::REMOVED_TREES && is_removed(node, directory).await? {
            return Err(refused(Errno::ENOENT, "the directory is in a removed tree"));
        }
        check_tenant(node, &before, (directory, name), &mut parents).await?;
    }
    table::edit(node, |table| {
        let tenants = |table: &Projects| table.rows.values().filter_map(|row| row.tenant.clone()).collect::<Vec<_>>();
        if alone.tenant.is_some() && tenants(table) != tenants(&before) {
            return Err(FsError::unavailable("tenants are being changed concurrently"));
        }
        if alone.has_settings() {
            begin(node, table, id, &ancestors, PROJECTS_MAX - PROJECTS_RESERVED)?;
        }
        if table.get(id).is_some() {
            table.edit(id, |project| apply(project, &change));
        }
        Ok(())
    })
    .await?;
    start_charging(node, directory).await;
    Ok(())
}

/// From here on new entries of the directory are charged. After a failure it is tried again.
async fn start_charging(node: &LocalNode, directory: InodeId) {
    if let Err(error) = retag::start(node, directory).await {
        debug!(%directory, %error, "the root of a project is not marked yet");
    }
}

/// Puts the settings of a removed directory into its last row, which then stays in the table for as
/// long as a snapshot may have the directory.
pub(super) async fn keep(
    node: &LocalNode,
    (id, row): (ProjectId, &Project),
    gone: &mut Project,
) -> Result<(), FsError> {
    copy_settings(row, gone);
    let snapshots = node.leading_replica(ShardId(0))?.summary().snapshots.clone();
    let older = snapshots.live.iter().map(|snapshot| snapshot.generation).filter(|generation| *generation < row.born);
    let older: Vec<_> = older.collect();
    if older.is_empty() || !gone.has_settings() {
        return Ok(());
    }
    // The directory may be in snapshots from before its settings were made.
    let inodes = older.iter().map(|generation| InodeVersion { inode: id.directory(), snapshot: Some(*generation) });
    let shard = node.shard_of(id.directory().slot())?;
    let found = node.ask_shard(shard, ReadInodeProjects { shard, inodes: inodes.collect() }).await?;
    if let Some(first) = found.iter().position(Option::is_some) {
        gone.born = older[first];
    }
    Ok(())
}

/// Copies quota and policy. A grace time that has begun is not copied.
fn copy_settings(from: &Project, to: &mut Project) {
    to.quota = from.quota;
    to.quota.bytes.excess = None;
    to.quota.inodes.excess = None;
    to.qos = from.qos;
}

/// The projects that have a quota or a policy, including those of removed directories.
pub(crate) async fn list_kept(node: &LocalNode) -> Result<Vec<ProjectId>, FsError> {
    let (table, _) = table::current(node).await?;
    Ok(table.rows.iter().filter(|(_, row)| row.quota.is_set() || row.qos.is_set()).map(|(id, _)| *id).collect())
}

/// Answers a [`RestoreSettings`]. ENOENT, ENOSPC.
pub(crate) async fn restore(node: &LocalNode, request: RestoreSettings) -> Result<(), FsError> {
    let RestoreSettings { original, directory } = request;
    let (before, _) = table::current(node).await?;
    let Some(kept) = before.get(original).filter(|row| row.has_settings()) else { return Ok(()) };
    if !is_removed(node, original.directory()).await? {
        return Ok(());
    }
    let id = ProjectId::of(directory);
    let ancestors = Parents::default().above(node, directory).await?;
    table::edit(node, |table| {
        if table.get(id).is_none_or(|row| !row.has_settings()) {
            begin(node, table, id, &ancestors, ROWS_BY_RESTORE_MAX)?;
            table.edit(id, |project| copy_settings(kept, project));
        }
        Ok(())
    })
    .await?;
    start_charging(node, directory).await;
    Ok(())
}

/// Makes a directory a project that is being counted, unless it is a project already.
pub(super) fn begin(
    node: &LocalNode,
    table: &mut Projects,
    id: ProjectId,
    ancestors: &[InodeId],
    rows_max: usize,
) -> Result<(), FsError> {
    let born = match table.get(id) {
        Some(row) if !row.state.is_ending() => return Ok(()),
        Some(row) => row.born,
        None if table.rows.len() < rows_max => node.cluster.clock.generation(),
        None => {
            let why = format!(
                "{rows_max} directories have or had a quota, policy or tenant; clear some, or delete old snapshots"
            );
            return Err(refused(Errno::ENOSPC, &why));
        }
    };
    let parent = nesting::innermost(table, ancestors);
    table.edit(id, |project| *project = Project { parent, born, state: ProjectState::Counting, ..Project::default() });
    Ok(())
}

fn apply(project: &mut Project, change: &ProjectChange) {
    // The grace time goes on if the soft limit stays.
    let keep = |old: Limit, new: Limit| Limit { excess: old.excess.filter(|_| old.soft == new.soft), ..new };
    match change {
        ProjectChange::Quota(new) => {
            let Quota { bytes, inodes, .. } = project.quota;
            project.quota = Quota { bytes: keep(bytes, new.bytes), inodes: keep(inodes, new.inodes), ..*new };
        }
        ProjectChange::Qos(policy) => project.qos = *policy,
        ProjectChange::Tenant(name) => project.tenant.clone_from(name),
    }
}

/// Refuses a name or a root that is taken, and a root above or below that of another tenant.
async fn check_tenant(
    node: &LocalNode,
    table: &Projects,
    (directory, name): (InodeId, &TenantName),
    parents: &mut Parents,
) -> Result<(), FsError> {
    if directory == InodeId::ROOT {
        return Err(refused(Errno::EINVAL, "the root of the file system cannot be a tenant's; choose a directory"));
    }
    let ancestors = parents.above(node, directory).await?;
    for (root, other) in table.rows.iter().filter_map(|(id, row)| Some((id.directory(), row.tenant.as_ref()?))) {
        match (root == directory, other == name) {
            (true, true) => {}
            (true, false) => {
                return Err(refused(Errno::EEXIST, &format!("this directory is the root of tenant {other}")));
            }
            (false, true) => return Err(refused(Errno::EEXIST, &format!("tenant {name} exists; choose another name"))),
            _ if ancestors.contains(&root) => return Err(nesting::nested_tenants(name.as_str(), other.as_str())),
            _ if parents.above(node, root).await?.contains(&directory) => {
                return Err(nesting::nested_tenants(other.as_str(), name.as_str()));
            }
            _ => {}
        }
    }
    Ok(())
}
