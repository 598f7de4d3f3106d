//! Tells a client how many bytes the quotas of a file leave, so that it can refuse writes early.
//!
//! Invariant: a client hears of too little room only after unused files were freed.

use pando_engine::read;
use pando_types::request::{QuotaRoom, ReadRoom};
use pando_types::{FsError, MapEpoch, ProjectId};

use super::{unused, usage};
use crate::node::LocalNode;

/// Answers a [`ReadRoom`] at the leader of the inode's shard.
pub(crate) async fn read(node: &LocalNode, epoch: MapEpoch, request: ReadRoom) -> Result<QuotaRoom, FsError> {
    let ReadRoom { inode, wanted } = request;
    let replica = node.route(epoch, inode)?.replica.clone();
    let project = replica.read_slot(inode.slot(), &|_| false, &|view, _| read::project(view, inode)).await?;
    let project = project.map_err(|error| replica.read_error(error))?;
    let table = replica.summary().projects.clone();
    let limits: Vec<_> = table.chain(project).filter_map(|(id, row)| Some((id, row.quota.bytes.in_force()?))).collect();
    let mut rooms = rooms_of(node, &limits).await?;
    // The outermost quota that is too small pays for all files that the others pay for.
    if let Some((outermost, _)) = rooms.iter().rfind(|(_, room)| *room < wanted) {
        if !unused::free_everywhere(node, *outermost, false).await? {
            return Err(FsError::unavailable("deleted files are still being freed"));
        }
        rooms = rooms_of(node, &limits).await?;
    }
    if let Some(&(outermost, room)) = rooms.iter().rfind(|(_, room)| *room < wanted)
        && Box::pin(unused::free_kept_everywhere(node, outermost, |kept| kept.bytes >= wanted - room)).await?
    {
        rooms = rooms_of(node, &limits).await?;
    }
    Ok(QuotaRoom { bytes: rooms.into_iter().map(|(_, room)| room).min() })
}

async fn rooms_of(node: &LocalNode, limits: &[(ProjectId, u64)]) -> Result<Vec<(ProjectId, u64)>, FsError> {
    if limits.is_empty() {
        return Ok(Vec::new());
    }
    let sums = usage::sum(node, &limits.iter().map(|(id, _)| *id).collect::<Vec<_>>()).await?;
    let used = |id: &ProjectId| sums.get(id).map_or(0, |tally| tally.used.amount().bytes);
    Ok(limits.iter().map(|(id, limit)| (*id, limit.saturating_sub(used(id)))).collect())
}
