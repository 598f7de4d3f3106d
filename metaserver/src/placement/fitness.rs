//! A node whose disk hangs, or that alone has lost the object store, hands its shards to others.
//!
//! Invariants: a fault that all nodes share moves no shard. A healthy node sends no request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use pando_tasks::Worker;
use pando_types::request::CheckFitness;
use pando_types::{FeatureLevel, NodeId};
use tokio::time::Instant;

use super::resign::resign_to;
use crate::node::LocalNode;

const INTERVAL: Duration = Duration::from_secs(1);
/// A busy disk takes a second or two.
const SYNC_STALL_MIN: Duration = Duration::from_secs(4);
/// The least time between two probes of the store, each of which is five requests.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The last probe of the store.
struct StoreProbe {
    ended: Instant,
    failed_tries: u64,
}

/// Runs until it is dropped.
pub(crate) async fn run(worker: Worker, node: Arc<LocalNode>) {
    let mut last = StoreProbe { ended: Instant::now(), failed_tries: 0 };
    loop {
        worker.pause(INTERVAL).await;
        worker.infallible_round(resign_if_unfit(&node, &mut last)).await;
    }
}

async fn resign_if_unfit(node: &LocalNode, last: &mut StoreProbe) {
    let is_alone = !node.cluster.map().is_ok_and(|map| map.nodes.len() > 1);
    if is_alone || node.cluster.level.present() < FeatureLevel::NODE_FITNESS {
        return;
    }
    if !is_fit(node, CheckFitness::Disk).await {
        let fit = fit_among(node, other_voters(node), CheckFitness::Disk).await;
        return resign_to(node, |other| fit.contains(&other), "because this node's disk hangs").await;
    }
    let store = &node.cluster.store;
    let failed_tries = store.opened().map_or(0, |opened| opened.failed_tries());
    if last.ended.elapsed() < PROBE_INTERVAL || (failed_tries == last.failed_tries && !store.is_lost()) {
        return;
    }
    if !store.probe().await {
        let fit = fit_among(node, other_voters(node), CheckFitness::Store).await;
        // The store may have come back for all nodes meanwhile.
        if !fit.is_empty() && !store.probe().await {
            resign_to(node, |other| fit.contains(&other), "because this node cannot use the object store").await;
        }
    }
    *last = StoreProbe { ended: Instant::now(), failed_tries };
}

/// The nodes that could take a shard from this one.
fn other_voters(node: &LocalNode) -> BTreeSet<NodeId> {
    node.leaders().iter().flat_map(|leader| leader.replica.group.voters()).filter(|voter| *voter != node.id()).collect()
}

/// Those of the nodes that pass a check. Older nodes cannot be asked, and count as fit.
pub(super) async fn fit_among(node: &LocalNode, nodes: BTreeSet<NodeId>, check: CheckFitness) -> BTreeSet<NodeId> {
    if node.cluster.level.present() < FeatureLevel::NODE_FITNESS {
        return nodes;
    }
    let answers = nodes.into_iter().map(|other| async move {
        let answer =
            if other == node.id() { Ok(is_fit(node, check).await) } else { node.peers.ask(other, check).await };
        (answer == Ok(true)).then_some(other)
    });
    join_all(answers).await.into_iter().flatten().collect()
}

/// Answers a [`CheckFitness`].
pub(crate) async fn is_fit(node: &LocalNode, check: CheckFitness) -> bool {
    if node.host.sync_stall() >= SYNC_STALL_MIN {
        return false;
    }
    let store = &node.cluster.store;
    match check {
        CheckFitness::Disk => true,
        CheckFitness::KnownFaults => !store.is_lost(),
        CheckFitness::Store => !store.is_lost() && store.probe().await,
    }
}
