//! The status of the cluster: asks all nodes concurrently and combines their reports.
//!
//! Invariants: a report needs no leader and no majority, changes nothing, and takes at most
//! [`WAIT_MAX`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use pando_rpc::RpcError;
use pando_types::limits::REPORT_WAIT_MS;
use pando_types::report::{ClusterReport, NodeReport, ShardFigures, silence_notice};
use pando_types::request::{NodeStatus, ReadNodeReport, Totals};
use pando_types::shard_map::{ClusterTag, Labels, Node, Shard, ShardMap};
use pando_types::{FsError, MapEpoch, NodeId};
use tokio::time::{Instant, timeout_at};

use crate::replicas::Replicas;
use crate::service::placement;

pub(crate) mod outage;
pub(crate) mod own;

/// A node that takes longer is reported as not answering.
pub(crate) const WAIT_MAX: Duration = Duration::from_millis(REPORT_WAIT_MS);

/// The outcome of asking one node.
enum NodeAnswer {
    Report(Box<NodeReport>),
    /// A process listens at the node's address, but refuses to report for this reason.
    Refusal(String),
    Silence,
}

/// Combines the reports of all nodes. Fails only if this node has neither a map nor a replica.
pub(crate) async fn collect(here: &Replicas) -> Result<ClusterReport, FsError> {
    let deadline = Instant::now() + WAIT_MAX;
    let mut map = match here.cluster.map() {
        Ok(map) => ShardMap::clone(&map),
        Err(error) => map_of_groups(here).ok_or(error)?,
    };
    let (mut asked, mut pending) = (BTreeSet::new(), FuturesUnordered::new());
    let (mut reports, mut refusals) = (BTreeMap::new(), BTreeMap::new());
    loop {
        // A newer map may name further nodes, or other addresses.
        for node in map.nodes.iter().filter(|node| asked.insert((node.id, node.address.clone()))) {
            let (node, epoch) = (node.clone(), map.epoch);
            pending.push(async move { (node.id, ask(here, &node, epoch, deadline).await) });
        }
        match pending.next().await {
            Some((node, NodeAnswer::Report(mut report))) => {
                map = report.newer_map.take().filter(|newer| newer.epoch > map.epoch).unwrap_or(map);
                reports.insert(node, *report);
            }
            Some((node, NodeAnswer::Refusal(reason))) => {
                refusals.insert(node, format!("node {node} cannot take part: {reason}"));
            }
            Some((_, NodeAnswer::Silence)) => {}
            None => break,
        }
    }
    let mut report = combine(here, map, &reports);
    for (node, refusal) in refusals {
        // The node is running, so replace the advice to start it with the reason.
        let silence = silence_notice(&report.shard_map, node);
        if let Some(problem) = report.problems.iter_mut().find(|problem| problem.starts_with(&silence)) {
            *problem = refusal;
        }
    }
    Ok(report)
}

async fn ask(here: &Replicas, node: &Node, epoch: MapEpoch, deadline: Instant) -> NodeAnswer {
    if node.id == here.cluster.node {
        return NodeAnswer::Report(Box::new(own::collect(here, epoch).await));
    }
    let request = ReadNodeReport { epoch };
    match timeout_at(deadline, here.nodes.send(&node.address, request)).await {
        Ok(Ok(answer)) => match answer.answer_to::<ReadNodeReport>() {
            Ok(report) if report.node == node.id => NodeAnswer::Report(report),
            Ok(_) => NodeAnswer::Refusal(format!("another node listens at {}", node.address)),
            Err(error) => NodeAnswer::Refusal(error.detail),
        },
        Err(_) | Ok(Err(RpcError::Connect { .. } | RpcError::TimedOut { .. } | RpcError::Disconnected { .. })) => {
            NodeAnswer::Silence
        }
        Ok(Err(error)) => NodeAnswer::Refusal(error.to_string()),
    }
}

fn combine(here: &Replicas, mut shard_map: ShardMap, reports: &BTreeMap<NodeId, NodeReport>) -> ClusterReport {
    let add = |a: Totals, b: Totals| Totals { inodes: a.inodes + b.inodes, bytes: a.bytes + b.bytes };
    let mut figures = ShardFigures::default();
    for shard in &mut shard_map.shards {
        let led = reports.values().find_map(|report| Some((report.node, report.led.get(&shard.id)?)));
        shard.leader = led.map(|(node, _)| node);
        if let Some((_, led)) = led {
            figures.totals = add(figures.totals, led.totals);
            figures.snapshots_only = add(figures.snapshots_only, led.snapshots_only);
        }
    }
    let status = |node: &Node| NodeStatus { id: node.id, replicas: reports.get(&node.id).map(|r| r.replicas.clone()) };
    let nodes: Vec<NodeStatus> = shard_map.nodes.iter().map(status).collect();
    let outage = outage::no_majority(&shard_map, &nodes);
    let mut problems = Vec::from_iter(outage.clone());
    problems.extend(outage::no_leader(&shard_map, &nodes));
    problems.extend(placement::problems(&shard_map, &nodes));
    problems.extend(reports.values().flat_map(|report| report.problems.clone()));
    ClusterReport {
        reporter: here.cluster.node,
        mount: here.cluster.mount.clone(),
        versions: reports.values().map(|report| (report.node, report.version.clone())).collect(),
        certificate_ends: reports.values().filter_map(|r| Some((r.node, r.certificate_end.clone()?))).collect(),
        root: reports.values().find_map(|report| report.root.clone()),
        shard_map,
        nodes,
        figures,
        outage,
        problems,
    }
}

/// Builds a substitute map from the Raft groups, for a node that cannot read the real one.
fn map_of_groups(here: &Replicas) -> Option<ShardMap> {
    let held = here.shards();
    let members: BTreeMap<NodeId, String> = held.iter().flat_map(|shard| shard.group.members()).collect();
    let node = |(id, address)| Node { id, address, labels: Labels::default(), draining: false };
    Some(ShardMap {
        epoch: MapEpoch(0),
        ranges: Vec::new(),
        replicas: u8::try_from(held.first()?.group.voters().len()).ok()?,
        shards: held.iter().map(|shard| Shard { id: shard.id, replicas: shard.group.voters(), leader: None }).collect(),
        nodes: members.into_iter().map(node).collect(),
        // No node counts as removed by this map.
        next_node: NodeId(0),
        cluster: ClusterTag::of(here.cluster.id()),
    })
}
