//! A node's report on itself.
//!
//! Invariant: a shard counts as led only after a linearizable read of it has succeeded.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use pando_engine::read;
use pando_types::report::{NodeReport, RootFigures, ShardFigures};
use pando_types::shard_map::ShardMap;
use pando_types::{ErrorKind, FsError, MapEpoch, ShardId};
use tokio::time::timeout;

use super::WAIT_MAX;
use crate::replicas::Replicas;
use crate::service::snapshot_usage;
use crate::shard::Shard;

/// Builds the report within half of [`WAIT_MAX`]. `epoch` is the epoch of the requester's map.
pub(crate) async fn collect(here: &Replicas, epoch: MapEpoch) -> NodeReport {
    let led = here.shards().into_iter().filter(|shard| shard.group.is_leader());
    let reads =
        join_all(led.map(|shard| async move { (shard.id, timeout(WAIT_MAX / 2, read_led(here, &shard)).await) }));
    let reads = reads.await;
    let mut report = NodeReport {
        node: here.cluster.node,
        version: env!("CARGO_PKG_VERSION").into(),
        newer_map: here.cluster.map().ok().filter(|map| map.epoch > epoch).map(|map| ShardMap::clone(&map)),
        replicas: here.list(),
        led: BTreeMap::new(),
        root: None,
        problems: Vec::new(),
        certificate_end: None,
    };
    add_certificate(here, &mut report);
    for (shard, read) in reads {
        match read {
            Ok(Ok((figures, root, problems))) => {
                report.led.insert(shard, figures);
                report.root = report.root.or(root);
                report.problems.extend(problems);
            }
            Ok(Err(error)) if error.kind != ErrorKind::Unavailable => {
                report.problems.push(format!("node {} cannot read shard {shard}: {}", report.node, error.detail));
            }
            Ok(Err(_)) | Err(_) => {}
        }
    }
    report
}

/// Reads the figures and problems of a shard that this node leads.
async fn read_led(here: &Replicas, shard: &Shard) -> Result<(ShardFigures, Option<RootFigures>, Vec<String>), FsError> {
    let mut problems = Vec::from_iter(shard.divergence().await?.and_then(|found| found.problem()));
    let mut root = None;
    if shard.id == ShardId(0) {
        problems.extend(snapshot_usage::problem(shard).await?);
        let (sessions, staged) =
            shard.read(|view| Ok((read::sessions(view, shard.id)?.len(), read::staged(view)?))).await?;
        let staged: BTreeSet<String> = staged.into_iter().map(|(_, place)| place).collect();
        root = Some(RootFigures {
            leader: here.cluster.node,
            sessions: sessions as u64,
            applied: shard.group.applied_index(),
            trim_rate: here.trim_rate,
            staged: staged.into_iter().collect(),
        });
    }
    let figures = shard.read(|view| {
        Ok(ShardFigures { totals: read::totals(view, shard.id)?, snapshots_only: read::kept(view, shard.id)? })
    });
    Ok((figures.await?, root, problems))
}

fn add_certificate(here: &Replicas, report: &mut NodeReport) {
    let (Some(end), node) = (here.nodes.certificate_end(), report.node) else { return };
    report.certificate_end = Some(humantime::format_rfc3339_seconds(end).to_string());
    report.problems.extend(pando_rpc::expiry_warning(end, std::time::SystemTime::now()).map(|warning| {
        format!("the certificate of node {node} {warning}; make a new one with `pando cert node` and copy it over the old files")
    }));
}
