//! The status of the cluster: asks all nodes concurrently and combines their reports.
//!
//! Invariants: a report needs no leader and no majority, changes nothing, and takes at most
//! [`WAIT_MAX`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use futures::future::join3;
use futures::stream::FuturesUnordered;
use pando_rpc::RpcError;
use pando_segments::Store;
use pando_types::backup::BackupFigures;
use pando_types::limits::REPORT_WAIT_MS;
use pando_types::problem::{ProblemKind, Problems};
use pando_types::report::{ClusterReport, FullReport, NodeReport, RootFigures, ShardFigures, silence_notice};
use pando_types::request::{NodeStatus, ReadNodeReport, Status, Totals};
use pando_types::shard_map::{Labels, Node, Shard, ShardMap};
use pando_types::{FeatureLevel, FsError, MapEpoch, NodeId, ShardId};
use tokio::time::{Instant, timeout_at};

use crate::node::health::ClusterHealth;
use crate::node::{LocalNode, clock_survey};
use crate::placement::{healing, pools};

pub(crate) mod compare;
pub(crate) mod node_report;
mod outage;
mod problems;
pub(crate) mod quotas;
mod snapshot_usage;
pub(crate) mod workers;

/// A node that takes longer is reported as not answering.
pub(crate) const WAIT_MAX: Duration = Duration::from_millis(REPORT_WAIT_MS);

/// The outcome of asking one node.
enum NodeAnswer {
    Report(Box<NodeReport>),
    /// A process listens at the node's address, but refuses to report for this reason.
    Refusal(FsError),
    Silence,
}

/// The full report of the cluster, including clocks and the object store.
pub(crate) async fn report(node: &LocalNode) -> Result<FullReport, FsError> {
    let (report, clocks, store) =
        join3(collect(node), clock_survey::problems(node, WAIT_MAX), store_problem(node.cluster.store.opened().ok()))
            .await;
    let mut report = report?;
    let mut problems = report.coded_problems();
    problems.add(ProblemKind::ClockWrong, clocks);
    problems.add(ProblemKind::StoreUnusable, store);
    report.set_problems(&problems);
    Ok(report)
}

/// The status according to the leader of shard 0. Other nodes redirect.
pub(crate) async fn at_leader(node: &LocalNode) -> Result<Status, FsError> {
    node.leading_replica(ShardId(0))?;
    let ClusterReport { shard_map, nodes, figures, root, problems, .. } = report(node).await?.cluster;
    let RootFigures { leader, sessions, applied, trim_rate, .. } =
        root.ok_or_else(|| FsError::unavailable(problems.join("; ")))?;
    let version = env!("CARGO_PKG_VERSION").into();
    Ok(Status { shard_map, sessions, totals: figures.totals, applied, leader, trim_rate, nodes, problems, version })
}

/// Checks that a local store's directory exists. The check runs on a blocking thread, because a
/// network disk may hang.
async fn store_problem(store: Option<Store>) -> Option<String> {
    let check = tokio::task::spawn_blocking(move || store?.missing_directory());
    match tokio::time::timeout(WAIT_MAX, check).await {
        Ok(missing) => {
            let directory = missing.ok().flatten()?;
            Some(format!("the object store's directory {} does not exist; mount its disk", directory.display()))
        }
        Err(_) => Some("the object store's directory does not answer; check its disk".into()),
    }
}

/// Combines the reports of all nodes. Fails only if this node has neither a map nor a replica.
pub(crate) async fn collect(node: &LocalNode) -> Result<FullReport, FsError> {
    let deadline = Instant::now() + WAIT_MAX;
    let mut map = match node.cluster.map() {
        Ok(map) => ShardMap::clone(&map),
        Err(error) => map_of_groups(node).ok_or(error)?,
    };
    let (mut asked, mut pending) = (BTreeSet::new(), FuturesUnordered::new());
    let (mut reports, mut refusals) = (BTreeMap::new(), BTreeMap::new());
    loop {
        // A newer map may name further nodes, or other addresses.
        for other in map.nodes.iter().filter(|other| asked.insert((other.id, other.address.clone()))) {
            let (other, epoch) = (other.clone(), map.epoch);
            pending.push(async move { (other.id, ask(node, &other, epoch, deadline).await) });
        }
        match pending.next().await {
            Some((other, NodeAnswer::Report(mut report))) => {
                map = report.newer_map.take().filter(|newer| newer.epoch > map.epoch).unwrap_or(map);
                reports.insert(other, *report);
            }
            Some((other, NodeAnswer::Refusal(reason))) => {
                refusals.insert(other, reason);
            }
            Some((_, NodeAnswer::Silence)) => {}
            None => break,
        }
    }
    let incompatible = refusals.iter().filter(|(_, reason)| reason.is_incompatible()).map(|(other, _)| *other);
    let mut report = combine(node, map, &reports, incompatible.collect());
    let mut problems = report.coded_problems();
    for (other, refusal) in refusals {
        // The node is running, so replace the advice to start it with the reason.
        let silence = silence_notice(&report.shard_map, other);
        if let Some(problem) = problems.0.iter_mut().find(|problem| problem.text.starts_with(&silence)) {
            problem.kind = ProblemKind::NodeRefused;
            problem.text = format!("node {other} cannot take part: {}", refusal.detail);
        }
    }
    report.set_problems(&problems);
    Ok(report)
}

async fn ask(node: &LocalNode, other: &Node, epoch: MapEpoch, deadline: Instant) -> NodeAnswer {
    if other.id == node.id() {
        return NodeAnswer::Report(Box::new(node_report::collect(node, epoch).await));
    }
    let request = ReadNodeReport { epoch };
    match timeout_at(deadline, node.peers.send(&other.address, request)).await {
        Ok(Ok(answer)) => match answer.answer_to::<ReadNodeReport>() {
            Ok(report) if report.node == other.id => NodeAnswer::Report(report),
            Ok(_) => NodeAnswer::Refusal(FsError::unavailable(format!("another node listens at {}", other.address))),
            Err(error) => NodeAnswer::Refusal(error),
        },
        Err(_) | Ok(Err(RpcError::Connect { .. } | RpcError::TimedOut { .. } | RpcError::Disconnected { .. })) => {
            NodeAnswer::Silence
        }
        Ok(Err(error)) => NodeAnswer::Refusal(error.into()),
    }
}

fn combine(
    node: &LocalNode,
    mut shard_map: ShardMap,
    reports: &BTreeMap<NodeId, NodeReport>,
    incompatible: BTreeSet<NodeId>,
) -> FullReport {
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
    let outage = outage::no_majority(&shard_map, &nodes, &incompatible);
    let mut problems = Problems::default();
    problems.add(ProblemKind::NoMajority, outage.clone());
    problems.add(ProblemKind::NoLeader, outage::no_leader(&shard_map, &nodes));
    problems.append(problems::problems(&shard_map, &nodes));
    for report in reports.values() {
        problems.append(Problems::from_lists(&report.problems, &report.problem_codes));
    }
    problems.add(ProblemKind::StoresDiffer, problems::other_stores(reports));
    problems.add(ProblemKind::PoolTooSmall, pools::problems(&shard_map));
    if node.cluster.level.present() >= FeatureLevel::ELASTICITY && node.leader(ShardId(0)).is_ok() {
        let mut health = ClusterHealth::clone(&node.health());
        health.silent_since.retain(|silent, _| !reports.contains_key(silent));
        problems.add(ProblemKind::NodeHealing, healing::problems(&shard_map, &health, node.cluster.clock.now()));
    }
    let cluster = ClusterReport {
        reporter: node.id(),
        mount: node.cluster.store.info(),
        versions: reports.values().map(|report| (report.node, report.version.clone())).collect(),
        certificate_ends: reports.values().filter_map(|r| Some((r.node, r.certificate_end.clone()?))).collect(),
        root: reports.values().find_map(|report| report.root.clone()),
        shard_map,
        nodes,
        figures,
        outage,
        problems: problems.texts(),
    };
    FullReport {
        damaged_files: count_damaged(node, &cluster.shard_map, reports),
        cluster,
        problem_codes: problems.codes(),
        level: reports.values().map(|report| report.levels.present).max().unwrap_or(node.cluster.level.present()),
        levels: reports.values().map(|report| (report.node, report.levels)).collect(),
        store_moves: reports.values().map(|report| (report.node, report.store_moves)).collect(),
        incompatible,
        shard_sizes: node.health().sizes.clone(),
        client_releases: reports.values().flat_map(|report| report.client_releases.clone()).collect(),
        backup: (node.cluster.level.present() >= FeatureLevel::BACKUPS).then(|| BackupFigures {
            held_bytes: reports.values().map(|report| report.backup.held_bytes).sum(),
            points: reports.values().find_map(|report| report.backup.points),
        }),
    }
}

fn count_damaged(node: &LocalNode, map: &ShardMap, reports: &BTreeMap<NodeId, NodeReport>) -> Option<u64> {
    if node.cluster.level.present() < FeatureLevel::DAMAGE {
        return None;
    }
    let of_shard =
        |shard: &Shard| Some(reports.get(&shard.leader?)?.damaged_files.get(&shard.id).copied().unwrap_or(0));
    map.shards.iter().map(of_shard).sum()
}

/// Builds a substitute map from the Raft groups, for a node that cannot read the real one.
fn map_of_groups(node: &LocalNode) -> Option<ShardMap> {
    let held = node.replicas();
    let members: BTreeMap<NodeId, String> = held.iter().flat_map(|replica| replica.group.members()).collect();
    let to_node = |(id, address)| Node { id, address, labels: Labels::default(), draining: false };
    Some(ShardMap {
        epoch: MapEpoch(0),
        ranges: Vec::new(),
        replicas: u8::try_from(held.first()?.group.voters().len()).ok()?,
        shards: held
            .iter()
            .map(|replica| Shard { id: replica.shard, replicas: replica.group.voters(), leader: None })
            .collect(),
        nodes: members.into_iter().map(to_node).collect(),
        // No node counts as removed by this map.
        next_node: NodeId(0),
        cluster: node.cluster.tag,
        store: None,
        incarnation: Default::default(),
        backup: Default::default(),
        placement: Default::default(),
    })
}
