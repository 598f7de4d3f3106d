//! Merges the fragments of directories that have become small and quiet.
//!
//! Runs on the leader of the directory's shard. The engine checks the names that are read here.

use std::time::Duration;

use futures::future::try_join_all;
use pando_engine::read;
use pando_types::limits::NAMES_PER_UNFRAGMENT_MAX;
use pando_types::request::{CheckClients, GetAttr, InodeQuery, ReadDir};
use pando_types::{Attr, Command, Envelope, FileName, FsError, InodeId, OpId, Reply, SessionId, ShardId};
use tracing::info;

use super::change;
use crate::leader::Leader;
use crate::node::LocalNode;
use crate::placement::merges;

/// Looks at one directory, if one is due.
pub(super) async fn merge_next(node: &LocalNode, leader: &Leader) -> Result<(), FsError> {
    let Some(seconds) = node.cluster.map()?.placement.settings.merge_after_seconds else { return Ok(()) };
    let quiet_time = Duration::from_secs(seconds.into());
    let Some(directory) = leader.fragmented.take(quiet_time) else { return Ok(()) };
    Box::pin(merge(node, leader, directory, quiet_time)).await
}

async fn merge(node: &LocalNode, leader: &Leader, directory: InodeId, quiet_time: Duration) -> Result<(), FsError> {
    let Some(map) = leader.replica.read(|view| read::fragment_map(view, directory)).await? else { return Ok(()) };
    let parts = try_join_all(map.parts.iter().map(|part| attributes(node, *part))).await?;
    if parts.iter().any(|part| part.ctime.plus(quiet_time) > node.cluster.clock.now()) {
        leader.fragmented.note(directory);
        return Ok(());
    }
    if parts.iter().map(|part| part.size).sum::<u64>() > NAMES_PER_UNFRAGMENT_MAX as u64 {
        return Ok(());
    }
    let mut names = try_join_all(map.parts.iter().map(|part| names_in(node, *part))).await?.concat();
    names.sort();
    names.truncate(NAMES_PER_UNFRAGMENT_MAX);
    match node.leader(ShardId(0)) {
        Ok(_) => merges::require_new_clients(node)?,
        Err(_) => node.ask_shard(ShardId(0), CheckClients).await?,
    }
    let op = OpId { session: SessionId::LEADER, sequence: directory.0 };
    let command = Command::Unfragment { directory, names };
    match change::run(node, leader, &Envelope { op, acked: 0, command }).await? {
        Reply::Done => info!(%directory, "merged the fragments of a directory"),
        _ => leader.fragmented.note(directory),
    }
    Ok(())
}

async fn attributes(node: &LocalNode, part: InodeId) -> Result<Attr, FsError> {
    let shard = node.shard_of(part.slot())?;
    match node.leading_replica(shard) {
        Ok(replica) => replica.read(|view| read::getattr(view, part)).await,
        Err(_) => Ok(node.ask_shard(shard, GetAttr.of(part)).await?.own),
    }
}

async fn names_in(node: &LocalNode, part: InodeId) -> Result<Vec<FileName>, FsError> {
    let shard = node.shard_of(part.slot())?;
    let limit = NAMES_PER_UNFRAGMENT_MAX as u32;
    let page = match node.leading_replica(shard) {
        Ok(replica) => {
            replica.read(|view| read::readdir(view, &replica.summary().slots, part, None, false, limit)).await?
        }
        Err(_) => node.ask_shard(shard, ReadDir { after: None, plus: false, limit }.of(part)).await?.own,
    };
    Ok(page.entries.into_iter().map(|entry| entry.name).collect())
}
