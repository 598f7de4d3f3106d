//! Detects that this node was removed from its cluster. A node that is down is not notified.
//!
//! Invariant: a removed node starts as long as a shard may need its vote for a majority.

use std::sync::Arc;
use std::time::Duration;

use pando_types::report::removal_notice;
use pando_types::request::ReadShardMap;
use tracing::error;

use crate::replicas::Replicas;
use crate::report;

/// How often a running node compares its map with one other node's.
const INTERVAL: Duration = Duration::from_secs(2);

/// The reason why this node must not start, if it was removed.
pub(super) async fn refusal(here: &Replicas) -> Option<String> {
    let report = report::collect(here).await.ok()?;
    removal_notice(&report.shard_map, report.reporter).filter(|_| report.shards_needing(report.reporter) == 0)
}

/// Logs the removal of this node while it runs, and adopts the map that shows it.
pub(super) async fn watch(here: Arc<Replicas>) {
    for turn in 0..usize::MAX {
        tokio::time::sleep(INTERVAL).await;
        let Ok(own) = here.cluster.map() else { continue };
        let others: Vec<_> = own.nodes.iter().filter(|node| node.id != here.cluster.node).collect();
        if let Some(other) = others.get(turn % others.len().max(1))
            && let Ok(map) = here.nodes.ask_at(&other.address, ReadShardMap).await
            && map.cluster == own.cluster
            && let Some(notice) = removal_notice(&map, here.cluster.node)
        {
            error!("{notice}");
            here.cluster.adopt(map);
            return;
        }
    }
}
