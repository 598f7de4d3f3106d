//! Waits until a draining node can be switched off.

use std::time::{Duration, Instant};

use anyhow::ensure;
use pando_client::NodeId;

use super::AdminConnection;
use crate::output;
use crate::output::human::count;

/// Interval between checks of a draining node.
const DRAIN_POLL: Duration = Duration::from_millis(500);

/// Waits until no shard needs `node`, and reports progress on stderr.
pub async fn until_drained(connection: &AdminConnection, node: NodeId, time_max: Duration) -> anyhow::Result<()> {
    let (start, mut reported) = (Instant::now(), 0);
    loop {
        // The shard map is known to be current only if the leader of shard 0 answered.
        if let Some(report) = connection.meta.report().await.ok().filter(|report| report.root.is_some()) {
            let (map, left) = (&report.shard_map, report.shards_needing(node));
            ensure!(
                map.node(node).is_none_or(|node| node.draining),
                "node {node} was undrained meanwhile; leave it on"
            );
            ensure!(
                map.nodes.iter().any(|other| !other.draining),
                "no node can take the replicas of node {node}; add one (`pando node add`), or run `pando node undrain {node}`"
            );
            if left == 0 {
                return Ok(());
            }
            if std::mem::replace(&mut reported, left) != left {
                output::report(&format!("node {node} is draining, waiting for {}", count(left as u64, "shard")));
            }
        }
        ensure!(
            start.elapsed() < time_max,
            "node {node} is still draining after {} s; leave it on, and see `pando status`",
            time_max.as_secs_f64()
        );
        tokio::time::sleep(DRAIN_POLL).await;
    }
}
