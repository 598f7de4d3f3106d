//! Finds the project that contains a directory, by walking up through its parents.
//!
//! It does not rely on the projects that inodes name, because those follow the table with a delay.

use std::collections::{HashMap, HashSet};

use pando_engine::read;
use pando_types::limits::{ANCESTORS_PER_RENAME_MAX, FILES_PER_SEARCH_MAX};
use pando_types::request::{CheckRemovable, LocateDirectory};
use pando_types::{Errno, FsError, InodeId, ProjectId, Projects, ShardId};

use crate::node::LocalNode;
use crate::placement::map::refused;

/// The parents that one task has read.
#[derive(Default)]
pub(super) struct Parents(HashMap<InodeId, InodeId>);

impl Parents {
    /// The ancestors of a directory, from its parent up to the root. ENOENT, ENOTDIR.
    pub async fn above(&mut self, node: &LocalNode, directory: InodeId) -> Result<Vec<InodeId>, FsError> {
        let (mut ancestors, mut at) = (Vec::new(), directory);
        while at != InodeId::ROOT {
            let parent = match self.0.get(&at) {
                Some(parent) => Ok(*parent),
                None => ask_parent(node, at).await,
            };
            // An ancestor can vanish, or the path can form a circle, if it is renamed meanwhile.
            let parent = match parent {
                Err(error) if at != directory && error.errno == Errno::ENOENT => None,
                parent => (ancestors.len() < ANCESTORS_PER_RENAME_MAX).then_some(parent?),
            };
            let parent = parent.ok_or_else(|| FsError::unavailable("a directory above is being moved"))?;
            self.0.insert(at, parent);
            ancestors.push(parent);
            at = parent;
        }
        Ok(ancestors)
    }

    /// The innermost project that contains a directory's name.
    pub async fn project_above(
        &mut self,
        node: &LocalNode,
        table: &Projects,
        directory: InodeId,
    ) -> Result<ProjectId, FsError> {
        Ok(innermost(table, &self.above(node, directory).await?))
    }
}

/// The first of these directories that is the root of a project.
pub(super) fn innermost(table: &Projects, ancestors: &[InodeId]) -> ProjectId {
    let is_live = |id: &ProjectId| table.get(*id).is_some_and(|row| !row.state.is_ending());
    ancestors.iter().map(|directory| ProjectId::of(*directory)).find(is_live).unwrap_or(ProjectId::NONE)
}

async fn ask_parent(node: &LocalNode, directory: InodeId) -> Result<InodeId, FsError> {
    let shard = node.shard_of(directory.slot())?;
    match node.leader(shard) {
        Ok(_) => parent(node, directory).await,
        Err(_) => node.ask_shard(shard, LocateDirectory { directory }).await,
    }
}

/// Answers a [`LocateDirectory`] at the directory's leader.
pub(crate) async fn parent(node: &LocalNode, directory: InodeId) -> Result<InodeId, FsError> {
    let replica = node.leading_replica(node.shard_of(directory.slot())?)?;
    let is_locked = |locks: &pando_engine::IntentLocks| locks.is_inode_locked(directory);
    let read = replica.read_slot(directory.slot(), &is_locked, &|view, _| read::parent_id(view, directory)).await?;
    read.map_err(|error| replica.read_error(error))
}

/// Answers a [`CheckRemovable`] on the leader of shard 0.
pub(crate) async fn check_removable(node: &LocalNode, request: CheckRemovable) -> Result<(), FsError> {
    if request.trees.len() > FILES_PER_SEARCH_MAX {
        return Err(FsError::user(Errno::E2BIG));
    }
    let trees: HashSet<InodeId> = request.trees.into_iter().collect();
    let root = node.leading_replica(ShardId(0))?;
    let summary = root.read(|_| Ok(root.summary())).await?;
    let snapshots = summary.snapshots.live.iter().map(|snapshot| (snapshot.directory, Errno::ENOTEMPTY));
    let tenants = summary.projects.rows.iter().filter(|(_, row)| row.tenant.is_some());
    let kept: Vec<_> = snapshots.chain(tenants.map(|(id, _)| (id.directory(), Errno::EBUSY))).collect();
    let mut parents = Parents::default();
    for (directory, errno) in kept {
        let ancestors = match parents.above(node, directory).await {
            Err(error) if matches!(error.errno, Errno::ENOENT | Errno::ENOTDIR) => continue,
            ancestors => ancestors?,
        };
        if ancestors.iter().chain([&directory]).any(|above| trees.contains(above)) {
            return Err(FsError::user(errno));
        }
    }
    Ok(())
}

/// EPERM if the root of a tenant is inside another tenant.
pub(super) fn check_tenants(table: &Projects) -> Result<(), FsError> {
    for (tenant, parent) in table.rows.values().filter_map(|row| Some((row.tenant.as_ref()?, row.parent))) {
        if let Some((_, outer)) = table.tenant_of(parent) {
            return Err(nested_tenants(tenant.as_str(), outer.as_str()));
        }
    }
    Ok(())
}

pub(super) fn nested_tenants(inner: &str, outer: &str) -> FsError {
    refused(Errno::EPERM, &format!("tenant {inner} would be inside tenant {outer}; give each a directory of its own"))
}
