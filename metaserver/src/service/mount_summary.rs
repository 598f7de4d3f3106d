//! Takes the summaries of mounts, and reports them. Not here: the table
//! (`node/mount_summaries.rs`).

use pando_types::caller::Caller;
use pando_types::mount_summary::{MountOverview, MountSummary};
use pando_types::{FsError, ShardId};
use tokio::time::Instant;

use crate::node::LocalNode;

pub(super) fn record(node: &LocalNode, caller: &Caller, summary: MountSummary) -> Result<(), FsError> {
    if node.leader(ShardId(0))?.clients.has_session(caller.session) {
        node.mount_summaries.lock().record(caller.session, caller.peer.clone(), summary, Instant::now());
    }
    Ok(())
}

pub(super) async fn overview(node: &LocalNode) -> Result<MountOverview, FsError> {
    // A deposed leader would report that all mounts are idle.
    node.leading_replica(ShardId(0))?.fence().await?;
    Ok(node.mount_summaries.lock().overview(Instant::now()))
}
