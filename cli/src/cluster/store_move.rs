//! Waits for the nodes of a cluster to open the object store after it has moved.

use std::time::{Duration, Instant};

use super::AdminConnection;

/// Opening a store takes a few requests. A node that needs longer is reported.
const WAIT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until all nodes that answer use the new store. Returns the cluster's problems.
pub async fn until_followed(connection: &AdminConnection) -> anyhow::Result<Vec<String>> {
    let begun = Instant::now();
    loop {
        let report = connection.meta.full_report().await?;
        let moves = report.shard_map.store_moves();
        if report.store_moves.values().all(|opened| *opened == Some(moves)) || begun.elapsed() > WAIT_MAX {
            return Ok(report.cluster.problems);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
