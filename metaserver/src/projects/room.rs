//! Tells a client how many bytes the quotas of a file leave, so that it can refuse writes early.
//!
//! Invariant: a client hears of too little room only after unused files were freed.

use pando_engine::read;
use pando_types::project::{Amount, Quota};
use pando_types::request::{QuotaRoom, ReadRoom};
use pando_types::{FsError, MapEpoch, ProjectId};

use super::kept::{self, Shortfall};
use super::{soft_limits, unused, usage};
use crate::node::LocalNode;

/// Answers a [`ReadRoom`] at the leader of the inode's shard.
pub(crate) async fn read(node: &LocalNode, epoch: MapEpoch, request: ReadRoom) -> Result<QuotaRoom, FsError> {
    let ReadRoom { inode, wanted } = request;
    let replica = node.route(epoch, inode)?.replica.clone();
    let project = replica.read_slot(inode.slot(), &|_| false, &|view, _| read::project(view, inode)).await?;
    let project = project.map_err(|error| replica.read_error(error))?;
    let table = replica.summary().projects.clone();
    let mut limits = Vec::from_iter(table.chain(project).map(|(id, row)| (id, row.quota)));
    limits.retain(|(_, quota)| quota.bytes.in_force().is_some());
    let mut quotas = with_usage(node, &limits).await?;
    // The outermost quota that is too small pays for all files that the others pay for.
    if let Some(outermost) = too_small(&quotas, wanted).last() {
        if !unused::free_everywhere(node, outermost.project, false).await? {
            return Err(FsError::unavailable("deleted files are still being freed"));
        }
        quotas = with_usage(node, &limits).await?;
        if Box::pin(kept::free_for_all(node, &too_small(&quotas, wanted))).await? {
            quotas = with_usage(node, &limits).await?;
        }
    }
    Ok(QuotaRoom { bytes: quotas.iter().filter_map(ByteQuota::room).min() })
}

struct ByteQuota {
    project: ProjectId,
    quota: Quota,
    used: u64,
}

impl ByteQuota {
    /// A soft limit that the usage is within leaves the room of the hard limit, if there is one.
    fn room(&self) -> Option<u64> {
        if self.lacking(1) != Amount::ZERO {
            return Some(0);
        }
        self.quota.bytes.hard.map(|hard| hard - self.used)
    }

    fn lacking(&self, wanted: u64) -> Amount {
        soft_limits::lacking(&self.quota, Amount::bytes(self.used), Amount::bytes(wanted))
    }
}

/// The quotas that have no room for `wanted` bytes, each with what it lacks.
fn too_small(quotas: &[ByteQuota], wanted: u64) -> Vec<Shortfall> {
    let shortfalls = quotas.iter().map(|quota| Shortfall { project: quota.project, amount: quota.lacking(wanted) });
    shortfalls.filter(|shortfall| shortfall.amount != Amount::ZERO).collect()
}

async fn with_usage(node: &LocalNode, limits: &[(ProjectId, Quota)]) -> Result<Vec<ByteQuota>, FsError> {
    if limits.is_empty() {
        return Ok(Vec::new());
    }
    let sums = usage::sum(node, &limits.iter().map(|(id, _)| *id).collect::<Vec<_>>()).await?;
    let used = |id: &ProjectId| sums.get(id).map_or(0, |tally| tally.used.amount().bytes);
    Ok(limits.iter().map(|(id, quota)| ByteQuota { project: *id, quota: *quota, used: used(id) }).collect())
}
