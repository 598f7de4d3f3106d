//! Finds the snapshots and tenants whose directories are in removed trees, so that no path leads to
//! them. Runs on the leader of shard 0.
//!
//! Below feature level 3 the removal of a tree can cause that. The purge never frees them.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use pando_engine::read;
use pando_types::request::LocateDirectory;
use pando_types::{FsError, InodeId, NamedSnapshot, ShardId};

use super::removed::is_removed;
use crate::leader::stalled::{cut_off_snapshots_problem, cut_off_tenant_problem};
use crate::node::LocalNode;

/// The directories that are looked at concurrently.
const DIRECTORIES_AT_ONCE: usize = 16;

/// The snapshots of removed directories, by directory and name.
pub(crate) async fn snapshots(node: &LocalNode) -> Result<Vec<NamedSnapshot>, FsError> {
    let root = node.leading_replica(ShardId(0))?;
    let mut by_directory: BTreeMap<InodeId, Vec<NamedSnapshot>> = BTreeMap::new();
    for named in root.read(|view| read::named_snapshots(view, &[])).await? {
        by_directory.entry(named.snapshot.directory).or_default().push(named);
    }
    let checked = stream::iter(by_directory).map(|(directory, named)| async move {
        if !is_removed(node, directory).await? {
            return Ok(Vec::new());
        }
        // The snapshots may have been deleted before their directory.
        let root = node.leading_replica(ShardId(0))?;
        let mut left = root.read(|view| read::named_snapshots(view, &[directory])).await?;
        left.retain(|snapshot| named.contains(snapshot));
        Ok::<_, FsError>(left)
    });
    checked.buffered(DIRECTORIES_AT_ONCE).try_concat().await
}

/// A sentence for each removed directory with snapshots, and for each tenant in a removed tree.
pub(crate) async fn problems(node: &LocalNode) -> Result<Vec<String>, FsError> {
    let mut directories: Vec<InodeId> = snapshots(node).await?.iter().map(|named| named.snapshot.directory).collect();
    directories.dedup();
    let mut problems: Vec<String> = directories.into_iter().map(cut_off_snapshots_problem).collect();
    let projects = node.leading_replica(ShardId(0))?.summary().projects.clone();
    for (id, row) in &projects.rows {
        let Some(tenant) = &row.tenant else { continue };
        let directory = id.directory();
        let parent = node.ask_shard(node.shard_of(directory.slot())?, LocateDirectory { directory }).await?;
        if is_removed(node, parent).await? {
            problems.push(cut_off_tenant_problem(&format!("tenant {tenant}")));
        }
    }
    Ok(problems)
}
