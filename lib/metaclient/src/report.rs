//! Asks nodes directly for the state of their cluster, without routing, retries or a majority.
//!
//! The named nodes and the replicas of shard 0 are asked at once. The report of that shard's leader
//! is preferred, so that a node that is cut off does not make a working cluster look dead.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use pando_rpc::Pool;
use pando_types::ShardId;
use pando_types::limits::REPORT_WAIT_MS;
use pando_types::problem::{Problem, ProblemKind};
pub use pando_types::report::{ClusterReport, FullReport, NodeLevels, RootFigures, ShardFigures};
use pando_types::report::{removal_notice, silence_notice};
use pando_types::request::{Ask, ReadClusterReport, ReadShardMap, RequestMessage};
use pando_types::shard_map::ShardMap;
use tokio::time::{Instant, timeout_at};

use crate::cluster_choice;

/// How long the first report may take. A slow report from an overloaded node is better than none.
const FIRST_WAIT_MAX: Duration = Duration::from_secs(3);
/// How long further reports may take: a node's own wait, and time to connect.
const FURTHER_WAIT_MAX: Duration = Duration::from_millis(REPORT_WAIT_MS * 3 / 2);

/// None of the named nodes gave a report.
#[derive(Debug, thiserror::Error)]
pub enum ReportError {
    /// No node can be reached or accepts this client, or the nodes belong to different clusters.
    #[error("{0}")]
    Unreachable(String),
    /// A node is alive, and is starting or has a failed disk.
    #[error("{0}")]
    NotServing(String),
}

/// The best report on the cluster of `addresses` (comma-separated `host:port`). Takes less than a
/// second if one of them is alive.
pub async fn ask(pool: &Pool, addresses: &str) -> Result<ClusterReport, ReportError> {
    ask_full(pool, addresses).await.map(|report| report.cluster)
}

/// Like [`ask`], with figures that may change from version to version.
#[doc(hidden)]
pub async fn ask_full(pool: &Pool, addresses: &str) -> Result<FullReport, ReportError> {
    let begun = Instant::now();
    let named: BTreeSet<String> = addresses.split(',').map(|address| address.trim().to_owned()).collect();
    let (mut asked, mut pending) = (named.clone(), FuturesUnordered::new());
    for address in &named {
        pending.push(call(pool, address.clone(), ReadShardMap, NodeAnswer::Map).boxed());
        pending.push(call(pool, address.clone(), ReadClusterReport, NodeAnswer::Report).boxed());
    }
    let (mut reports, mut failures, mut is_alive) = (Vec::new(), BTreeSet::new(), false);
    // Until the first report the calls' own timeouts apply.
    let mut deadline = begun + 2 * FIRST_WAIT_MAX;
    while let Ok(Some((address, answer))) = timeout_at(deadline, pending.next()).await {
        match answer {
            Ok(NodeAnswer::Map(map)) => {
                let root = map.shard(ShardId(0)).into_iter().flat_map(|shard| &shard.replicas);
                let others = root.filter_map(|node| map.address_of(*node)).map(str::to_owned);
                for other in others.filter(|other| asked.insert(other.clone())) {
                    pending.push(call(pool, other, ReadClusterReport, NodeAnswer::Report).boxed());
                }
            }
            Ok(NodeAnswer::Report(report)) => {
                if named.contains(&address) {
                    deadline = begun + FURTHER_WAIT_MAX;
                }
                reports.push((address, *report));
            }
            Err(error) if named.contains(&address) => {
                is_alive |= matches!(error, ReportError::NotServing(_));
                failures.insert(error.to_string());
            }
            Err(_) => {}
        }
    }
    best(reports, &named)?.ok_or_else(|| {
        let reasons = Vec::from_iter(failures).join("; ");
        if is_alive { ReportError::NotServing(reasons) } else { ReportError::Unreachable(reasons) }
    })
}

enum NodeAnswer {
    Map(ShardMap),
    Report(Box<FullReport>),
}

async fn call<R: Ask>(
    pool: &Pool,
    address: String,
    request: R,
    wrap: fn(R::Answer) -> NodeAnswer,
) -> (String, Result<NodeAnswer, ReportError>) {
    let message = RequestMessage::unrouted(request);
    let answer = match pool.call(&address, &message, FIRST_WAIT_MAX).await {
        Ok(answer) => answer.answer_to::<R>().map(wrap).map_err(|error| {
            let reason = error.detail;
            ReportError::NotServing(format!(
                "the node at {address} is alive, but {reason}; see its log, or ask another node"
            ))
        }),
        Err(pando_rpc::RpcError::TimedOut { .. }) => Err(ReportError::Unreachable(format!(
            "no answer from {address} within {} s: it is off, paused or cut off from here; ask another node",
            FIRST_WAIT_MAX.as_secs()
        ))),
        Err(error) => Err(ReportError::Unreachable(error.to_string())),
    };
    (address, answer)
}

/// Chooses a report, and adds the problems that only the comparison of several shows.
fn best(mut reports: Vec<(String, FullReport)>, named: &BTreeSet<String>) -> Result<Option<FullReport>, ReportError> {
    let of_named = reports.iter().filter(|(address, _)| named.contains(address));
    let maps: Vec<_> = of_named.map(|(address, report)| (address.as_str(), report.shard_map.clone())).collect();
    let Some((_, first)) = maps.first() else { return Ok(None) };
    let cluster = cluster_choice::choose(first.clone(), &maps).map_err(|e| ReportError::Unreachable(e.detail))?.cluster;
    reports.retain(|(_, report)| report.shard_map.cluster == cluster);
    reports.sort_by_key(|(_, report)| report.reporter);
    reports.dedup_by_key(|(_, report)| report.reporter);
    let rank = |report: &&FullReport| {
        let leads = report.root.as_ref().map(|root| root.leader == report.reporter);
        (report.outage.is_none(), leads, report.shard_map.epoch, report.versions.len())
    };
    let Some(mut best) = reports.iter().map(|(_, report)| report).max_by_key(rank).cloned() else { return Ok(None) };
    let mut problems = best.coded_problems();
    for node in reports.iter().map(|(_, report)| &report.reporter) {
        if best.nodes.iter().any(|status| status.id == *node && status.replicas.is_none())
            && !best.incompatible.contains(node)
        {
            let (other, silence) = (best.reporter, silence_notice(&best.shard_map, *node));
            problems.0.retain(|problem| !problem.text.starts_with(&silence));
            let text =
                format!("node {node} is alive, but node {other} cannot reach it; repair the network between them");
            problems.0.insert(0, Problem { kind: ProblemKind::NodeUnreachable, text });
        } else if let Some(text) = removal_notice(&best.shard_map, *node) {
            problems.0.insert(0, Problem { kind: ProblemKind::NodeRemoved, text });
        }
    }
    best.set_problems(&problems);
    Ok(Some(best))
}
