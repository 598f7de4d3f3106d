//! Finds out which inodes are a tenant's, in any shard, and replaces the others.
//!
//! Invariant: an inode counts as somebody else's only after a linearizable read. The usual case,
//! a tenant's own inode in a shard that this node leads, costs one point read.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use pando_engine::keys::slots::Slots;
use pando_engine::kv::any::AnyView;
use pando_engine::read::{self, SnapshotView};
use pando_engine::{IntentLocks, Kv, ReadError};
use pando_types::limits::SNAPSHOTS_MAX;
use pando_types::request::{InodeVersion, ReadInodeProjects};
use pando_types::{Errno, FsError, Generation, InodeId, ProjectId, ShardId};

use super::Tenant;
use crate::node::LocalNode;

/// A generation that never has a snapshot.
pub(crate) const NO_SNAPSHOT: Generation = Generation(0);

/// An id in the slot of `inode` that no inode has. Different numbers give different ids. A missing
/// inode must be replaced too, because another tenant could get its id before the request runs.
pub(crate) fn unused_id(inode: InodeId, number: usize) -> InodeId {
    InodeId::new(inode.slot(), (1 << InodeId::SEQUENCE_BITS) - 1 - number as u64)
}

/// The live version of an inode.
pub(crate) fn live(inode: InodeId) -> InodeVersion {
    InodeVersion { inode, snapshot: None }
}

impl Tenant {
    pub async fn has_inode(self, node: &LocalNode, version: InodeVersion) -> Result<bool, FsError> {
        Ok(self.is_known_to_have(node, version) || self.others(node, vec![version]).await?.is_empty())
    }

    /// The inode itself if it is the tenant's, and otherwise an unused id.
    pub async fn confine(self, node: &LocalNode, version: InodeVersion) -> Result<InodeId, FsError> {
        Ok(if self.has_inode(node, version).await? { version.inode } else { unused_id(version.inode, 0) })
    }

    /// Those of the inodes that are missing or not the tenant's, sorted and each once.
    pub async fn others(self, node: &LocalNode, mut inodes: Vec<InodeVersion>) -> Result<Vec<InodeVersion>, FsError> {
        inodes.sort_unstable();
        inodes.dedup();
        inodes.retain(|version| !self.is_known_to_have(node, *version));
        if !inodes.is_empty() {
            let projects = projects_of(node, &inodes).await?;
            inodes.retain(|version| !projects.get(version).is_some_and(|project| self.has_project(node, *project)));
        }
        Ok(inodes)
    }

    /// Keeps the items whose inode is the tenant's.
    pub async fn retain<T>(
        self,
        node: &LocalNode,
        mut items: Vec<T>,
        inode_of: impl Fn(&T) -> InodeVersion,
    ) -> Result<Vec<T>, FsError> {
        let inodes = items.iter().map(&inode_of).collect();
        let others = self.others(node, inodes).await?;
        items.retain(|item| others.binary_search(&inode_of(item)).is_err());
        Ok(items)
    }

    /// Whether a local leader's state shows the inode as the tenant's. False on any doubt.
    fn is_known_to_have(self, node: &LocalNode, version: InodeVersion) -> bool {
        let Some(shard) = node.cluster.map().ok().and_then(|map| Some(map.shard_of(version.inode.slot())?.id)) else {
            return false;
        };
        node.leader(shard).is_ok() && self.has_in_local_state(node, version)
    }

    /// Whether this node's state shows the inode as the tenant's. Call it after a fence.
    pub fn has_in_local_state(self, node: &LocalNode, version: InodeVersion) -> bool {
        project(&node.kv.view(), version).ok().flatten().is_some_and(|found| self.has_project(node, found))
    }
}

/// The projects of those of the inodes that exist.
pub(super) async fn projects_of(
    node: &LocalNode,
    inodes: &[InodeVersion],
) -> Result<BTreeMap<InodeVersion, ProjectId>, FsError> {
    let (map, mut by_shard) = (node.cluster.map()?, BTreeMap::<ShardId, Vec<InodeVersion>>::new());
    for version in inodes {
        let shard = map.shard_of(version.inode.slot()).ok_or_else(|| FsError::bug("the shard map has a gap"))?;
        by_shard.entry(shard.id).or_default().push(*version);
    }
    let mut asked = Vec::new();
    for (shard, inodes) in &by_shard {
        asked.extend(inodes.chunks(SNAPSHOTS_MAX).map(|inodes| ask_shard(node, *shard, inodes)));
    }
    let projects = try_join_all(asked).await?.into_iter().flatten();
    Ok(by_shard.values().flatten().zip(projects).filter_map(|(version, project)| Some((*version, project?))).collect())
}

async fn ask_shard(
    node: &LocalNode,
    shard: ShardId,
    inodes: &[InodeVersion],
) -> Result<Vec<Option<ProjectId>>, FsError> {
    let request = ReadInodeProjects { shard, inodes: inodes.to_vec() };
    match node.leader(shard) {
        Ok(_) => read_projects(node, request).await,
        Err(_) => node.ask_shard(shard, request).await,
    }
}

/// Reads the projects of inodes in a shard that this node leads.
pub(crate) async fn read_projects(
    node: &LocalNode,
    request: ReadInodeProjects,
) -> Result<Vec<Option<ProjectId>>, FsError> {
    let ReadInodeProjects { shard, inodes } = request;
    let Some(first) = inodes.first().filter(|_| inodes.len() <= SNAPSHOTS_MAX) else {
        return Err(FsError::user(Errno::EINVAL));
    };
    let is_locked =
        |locks: &IntentLocks| inodes.iter().any(|at| at.snapshot.is_none() && locks.is_inode_locked(at.inode));
    let read = |view: &AnyView<'_>, slots: &Slots| {
        let present = read::generation(view, shard)?;
        // A snapshot is acknowledged only after its generation has ended in every shard.
        let has_ended = |at: &InodeVersion| at.snapshot.is_none_or(|generation| generation < present);
        let projects = inodes.iter().map(|at| if has_ended(at) { project(view, *at) } else { Ok(None) });
        inodes.iter().all(|at| slots.has(at.inode.slot())).then(|| projects.collect()).transpose()
    };
    let replica = node.leading_replica(shard)?;
    let projects = replica.read_slot(first.inode.slot(), &is_locked, &read).await?;
    projects
        .map_err(|e| replica.read_error(e))?
        .ok_or_else(|| FsError::unavailable("these files are moving to another shard"))
}

fn project(view: &AnyView<'_>, version: InodeVersion) -> Result<Option<ProjectId>, ReadError> {
    let found = match version.snapshot {
        None => read::project(view, version.inode),
        Some(generation) => read::project(&SnapshotView::new(view, generation), version.inode),
    };
    match found {
        Err(ReadError::Refused(_)) => Ok(None),
        found => found.map(Some),
    }
}
