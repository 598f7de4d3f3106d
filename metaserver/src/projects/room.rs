//! Tells a client how many bytes the quotas of a file leave, so that it can refuse writes early.
//!
//! Invariant: a client hears of too little room only after unused files were freed.

use pando_engine::read;
use pando_types::project::Amount;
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
    let mut quotas = with_usage(node, &limits).await?;
    // The outermost quota that is too small pays for all files that the others pay for.
    if let Some((outermost, _)) = too_small(&quotas, wanted).last() {
        if !unused::free_everywhere(node, *outermost, false).await? {
            return Err(FsError::unavailable("deleted files are still being freed"));
        }
        quotas = with_usage(node, &limits).await?;
        if Box::pin(unused::free_kept_if_enough(node, &too_small(&quotas, wanted))).await? {
            quotas = with_usage(node, &limits).await?;
        }
    }
    Ok(QuotaRoom { bytes: quotas.iter().map(ByteQuota::room).min() })
}

struct ByteQuota {
    project: ProjectId,
    limit: u64,
    used: u64,
}

impl ByteQuota {
    fn room(&self) -> u64 {
        self.limit.saturating_sub(self.used)
    }
}

/// The quotas that have no room for `wanted` bytes, each with what it lacks.
fn too_small(quotas: &[ByteQuota], wanted: u64) -> Vec<(ProjectId, Amount)> {
    let lacking = |quota: &ByteQuota| Amount::bytes(quota.used.saturating_add(wanted) - quota.limit);
    quotas.iter().filter(|quota| quota.room() < wanted).map(|quota| (quota.project, lacking(quota))).collect()
}

async fn with_usage(node: &LocalNode, limits: &[(ProjectId, u64)]) -> Result<Vec<ByteQuota>, FsError> {
    if limits.is_empty() {
        return Ok(Vec::new());
    }
    let sums = usage::sum(node, &limits.iter().map(|(id, _)| *id).collect::<Vec<_>>()).await?;
    let used = |id: &ProjectId| sums.get(id).map_or(0, |tally| tally.used.amount().bytes);
    Ok(limits.iter().map(|(id, limit)| ByteQuota { project: *id, limit: *limit, used: used(id) }).collect())
}
