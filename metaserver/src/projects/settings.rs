//! Sets and clears the quota, QoS policy or tenant of a directory. Runs on the leader of shard 0.
//!
//! Not here: counting a new project, or dissolving one without settings (`lifecycle.rs`).

use pando_types::limits::{PROJECTS_MAX, PROJECTS_RESERVED};
use pando_types::project::{Limit, Project, ProjectChange, ProjectState, Quota, TenantName};
use pando_types::request::ChangeProject;
use pando_types::{Errno, FsError, InodeId, ProjectId, Projects};
use tracing::debug;

use super::nesting::{self, Parents};
use super::{retag, table};
use crate::node::LocalNode;
use crate::placement::map::refused;

pub(crate) async fn change(node: &LocalNode, request: ChangeProject) -> Result<(), FsError> {
    let (ChangeProject { directory, change }, mut parents) = (request, Parents::default());
    let (id, (before, _)) = (ProjectId::of(directory), table::current(node).await?);
    let mut alone = Project::default();
    apply(&mut alone, &change);
    alone.quota.validate().and(alone.qos.validate()).map_err(|why| refused(Errno::EINVAL, &why))?;
    let ancestors = parents.above(node, directory).await?;
    if let Some(name) = &alone.tenant {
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
    // From here on new entries of the directory are charged. After a failure it is tried again.
    if let Err(error) = retag::start(node, directory).await {
        debug!(%directory, %error, "the root of a project is not marked yet");
    }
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
