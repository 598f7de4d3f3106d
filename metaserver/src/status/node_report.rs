//! A node's report on itself.
//!
//! Invariant: a shard counts as led only after a linearizable read of it has succeeded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use futures::future::join_all;
use pando_engine::read;
use pando_rpc::Detour;
use pando_types::problem::{ProblemKind, Problems};
use pando_types::report::{NodeLevels, NodeReport, RootFigures, ShardFigures};
use pando_types::shard_map::ShardMap;
use pando_types::{ErrorKind, FsError, MapEpoch, ShardId};
use tokio::time::timeout;

use super::{WAIT_MAX, snapshot_usage};
use crate::node::LocalNode;
use crate::replica::Replica;

/// A busy disk takes a second or two.
const SYNC_STALL_SECONDS_MIN: u64 = 5;

struct LedShard {
    figures: ShardFigures,
    root: Option<RootFigures>,
    problems: Problems,
    damaged_files: u64,
}

/// Builds the report within half of [`WAIT_MAX`]. `epoch` is the epoch of the requester's map.
pub(crate) async fn collect(node: &LocalNode, epoch: MapEpoch) -> NodeReport {
    let led = node.replicas().into_iter().filter(|replica| replica.group.is_leader());
    let reads = join_all(
        led.map(|replica| async move { (replica.shard, timeout(WAIT_MAX / 2, read_led(node, &replica)).await) }),
    );
    let reads = reads.await;
    let (store, opened) = (node.cluster.store.info(), node.cluster.store.opened());
    let mut report = NodeReport {
        node: node.id(),
        version: env!("CARGO_PKG_VERSION").into(),
        levels: NodeLevels { present: node.cluster.level.present(), max: node.cluster.level.max() },
        object_store: store.object_store,
        store_moves: opened.is_ok().then_some(store.store_moves),
        newer_map: node.cluster.map().ok().filter(|map| map.epoch > epoch).map(|map| ShardMap::clone(&map)),
        replicas: node.replica_statuses(),
        led: BTreeMap::new(),
        root: None,
        client_releases: node.leader(ShardId(0)).map(|leader| leader.clients.releases()).unwrap_or_default(),
        problems: Vec::new(),
        problem_codes: Vec::new(),
        damaged_files: BTreeMap::new(),
        certificate_end: None,
        backup: node.backup_figures(),
    };
    let mut problems = Problems::default();
    add_certificate(node, &mut report, &mut problems);
    if let Err(error) = opened {
        let text = format!("node {} cannot use the object store: {}", report.node, error.detail);
        problems.push(ProblemKind::StoreUnusable, text);
    }
    if node.cluster.has_other_token_file.load(Ordering::Relaxed) {
        let fact = format!("the token file of node {} holds another token, which cannot open the backup", report.node);
        let text = format!("{fact}; put into it what `pando node token` prints, and restart the node");
        problems.push(ProblemKind::TokenDiffers, text);
    }
    for (shard, read) in reads {
        match read {
            Ok(Ok(LedShard { figures, root, problems: of_shard, damaged_files })) => {
                report.damaged_files.extend((damaged_files > 0).then_some((shard, damaged_files)));
                report.led.insert(shard, figures);
                report.root = report.root.or(root);
                problems.append(of_shard);
            }
            Ok(Err(error)) if !matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Redirect(_)) => {
                let text = format!("node {} cannot read shard {shard}: {}", report.node, error.detail);
                problems.push(ProblemKind::ShardUnreadable, text);
            }
            Ok(Err(_)) | Err(_) => {}
        }
    }
    add_partial_failures(node, &mut problems);
    problems.append(super::workers::problems(node));
    report.problems = problems.texts();
    report.problem_codes = problems.codes();
    report
}

/// Reads the figures and problems of a shard that this node leads.
async fn read_led(node: &LocalNode, replica: &Replica) -> Result<LedShard, FsError> {
    let mut problems = Problems::default();
    problems.add(ProblemKind::ReplicasDiffer, replica.divergence().await?.and_then(|found| found.problem()));
    let stalled = &node.leader(replica.shard)?.stalled;
    problems.add(ProblemKind::RemovedTreeHeld, stalled.cut_off_problems(&replica.summary().snapshots));
    problems.add(ProblemKind::RemovedTreeStalled, stalled.purge_problems());
    problems.add(ProblemKind::SmallFilesUnmoved, stalled.move_problem(replica.shard));
    problems.add(ProblemKind::SegmentsDamaged, replica.read(|view| stalled.damage_problem(view, replica.shard)).await?);
    let mut root = None;
    if replica.shard == ShardId(0) {
        problems.add(ProblemKind::SnapshotsNearLimit, snapshot_usage::problem(replica).await?);
        problems.add(ProblemKind::SoftQuotaExceeded, super::quotas::problems(&replica.summary().projects));
        problems.add(ProblemKind::WriteLimitIgnored, crate::qos::bandwidth::problems(node));
        problems.add(ProblemKind::ClientWorkerStuck, node.client_workers.lock().problems(tokio::time::Instant::now()));
        problems.add(ProblemKind::ClientWaiting, node.client_workers.lock().outages(tokio::time::Instant::now()));
        problems.add(ProblemKind::BackupStalled, node.backup.problem());
        if node.cluster.map()?.backup.is_unaccepted {
            let text = "the cluster is restored, and frees no space until you run `pando backup accept`";
            problems.push(ProblemKind::RestoreUnaccepted, text.into());
        }
        let (sessions, staged) =
            replica.read(|view| Ok((read::sessions(view, replica.shard)?.len(), read::staged(view)?))).await?;
        let staged: BTreeSet<String> = staged.into_iter().map(|(_, place)| place).collect();
        root = Some(RootFigures {
            leader: node.id(),
            sessions: sessions as u64,
            applied: replica.group.applied_index(),
            trim_rate: node.trim_rate,
            staged: staged.into_iter().collect(),
        });
    }
    let figures = replica.read(|view| {
        Ok(ShardFigures {
            totals: read::totals(view, replica.shard)?,
            snapshots_only: read::snapshot_usage(view, replica.shard)?,
        })
    });
    let damaged_files = replica.read(|view| read::damaged_count(view, replica.shard)).await?;
    Ok(LedShard { figures: figures.await?, root, problems, damaged_files })
}

/// The faults of a node that still answers, after which the next failure may be an outage.
fn add_partial_failures(node: &LocalNode, problems: &mut Problems) {
    let id = node.id();
    let seconds = node.host.sync_stall().as_secs();
    if seconds >= SYNC_STALL_SECONDS_MIN {
        let text =
            format!("an fsync of node {id} has not ended for {seconds} s; check its disk, and stop no other node");
        problems.push(ProblemKind::DiskStalled, text);
    }
    if let Some(Detour { to, via, age }) = node.peers.detours().into_iter().max_by_key(|detour| detour.age) {
        let seconds = age.as_secs();
        let text = format!(
            "node {id} has reached {to} only through {via} for {seconds} s; repair the network, and stop no node"
        );
        problems.push(ProblemKind::LinkDown, text);
    }
    problems.add(ProblemKind::LinkDown, node.peers.forwarded.problem(id));
}

fn add_certificate(node: &LocalNode, report: &mut NodeReport, problems: &mut Problems) {
    let (Some(end), id) = (node.peers.certificate_end(), report.node) else { return };
    report.certificate_end = Some(humantime::format_rfc3339_seconds(end).to_string());
    if let Some(warning) = pando_rpc::expiry_warning(end, std::time::SystemTime::now()) {
        let text = format!(
            "the certificate of node {id} {warning}; make a new one with `pando cert node` and copy it over the old files"
        );
        problems.push(ProblemKind::CertificateExpiring, text);
    }
}
