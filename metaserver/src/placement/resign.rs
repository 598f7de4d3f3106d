//! A node that stops hands its shards to other nodes first, so that nobody waits for an election.
//!
//! Best effort: a shard without a successor is left to the election.

use std::time::Duration;

use futures::future::{join_all, select_ok};
use pando_types::NodeId;
use tracing::info;

use super::voters;
use crate::node::LocalNode;
use crate::replica::Replica;

/// The longest delay of a stop. An election takes about as long.
const TIMEOUT: Duration = Duration::from_millis(1500);
const POLL: Duration = Duration::from_millis(5);

/// Transfers the leadership of all shards that this node leads, and waits for the new leaders.
pub(crate) async fn resign(node: &LocalNode) {
    resign_to(node, |_| true, "before the stop").await;
}

/// The same, to the nodes that `may_lead` accepts.
pub(super) async fn resign_to(node: &LocalNode, may_lead: impl Fn(NodeId) -> bool + Copy, reason: &str) {
    let led = node.replicas().into_iter().filter(|replica| replica.group.is_leader());
    join_all(led.map(|replica| async move {
        if let Ok(Some(to)) = tokio::time::timeout(TIMEOUT, resign_from(node, &replica, may_lead)).await {
            info!(shard = %replica.shard, %to, "leadership is transferred {reason}");
        }
    }))
    .await;
}

/// Returns the new leader.
async fn resign_from(node: &LocalNode, replica: &Replica, may_lead: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    replica.group.transfer(successor(node, replica, may_lead).await?).await.ok()?;
    loop {
        match replica.group.leader() {
            Some(leader) if leader != node.id() => return Some(leader),
            _ => tokio::time::sleep(POLL).await,
        }
    }
}

/// The first voter that answers and has applied nearly as much as this replica.
async fn successor(node: &LocalNode, replica: &Replica, may_lead: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    /// A voter that is further behind is still catching up.
    const LAG_MAX: u64 = 1000;
    let needed = replica.group.applied_index().saturating_sub(LAG_MAX);
    let others = replica.group.voters().into_iter().filter(|other| *other != node.id() && may_lead(*other));
    let asked = Vec::from_iter(others.map(|other| {
        Box::pin(async move {
            let held = node.replica_statuses_of(other).await.ok_or(())?;
            let status = voters::voting(&held, other, replica.shard).ok_or(())?;
            if status.working && status.applied >= needed { Ok(other) } else { Err(()) }
        })
    }));
    if asked.is_empty() {
        return None;
    }
    select_ok(asked).await.ok().map(|(successor, _)| successor)
}
