//! Byte limits on the servers: shard 0 grants bytes to clients, and shards report their commits.
//!
//! File content does not pass the servers, so a limit binds only clients that ask. Not here: the
//! arithmetic (`scheduler/rate_limiter.rs`).
//! Invariant: nothing is logged, so a new leader starts afresh.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pando_engine::read;
use pando_tasks::Worker;
use pando_types::limits::PROJECTS_MAX;
use pando_types::request::{BandwidthGrant, ReportCommitted, TakeBandwidth};
use pando_types::{Command, Errno, FsError, InodeId, ProjectId, SessionId, ShardId};
use tokio::time::Instant;

use crate::node::LocalNode;
use crate::replica::Replica;
use crate::scheduler::rate_limiter::RateLimiter;
use crate::scheduler::transfers::{BandwidthFigures, TransferTotals};

/// How often commits are reported and the rate limiter is swept.
const INTERVAL: Duration = Duration::from_secs(1);

/// Answers a client's request for bytes.
pub(crate) async fn take(
    node: &LocalNode,
    client: SessionId,
    request: TakeBandwidth,
) -> Result<BandwidthGrant, FsError> {
    let replica = node.leading_replica(ShardId(0))?;
    // A leader that has been replaced must not grant the same bytes as its successor.
    replica.read(|_| Ok(())).await?;
    let table = replica.summary().projects.clone();
    node.qos.transfers.lock().record(&table, &request);
    Ok(node.qos.limiter.lock().grant_bytes(&table, client, &request, Instant::now()))
}

/// The running totals of each project that has had transfers. Empty unless this node leads shard 0.
pub(crate) fn figures(node: &LocalNode) -> BTreeMap<ProjectId, BandwidthFigures> {
    node.qos.transfers.lock().figures().clone()
}

/// A sentence for each write limit that clients ignore.
pub(crate) fn problems(node: &LocalNode) -> Vec<String> {
    figures(node).into_iter().filter(|(_, figures)| figures.ignored_limit).map(|(id, _)| ignored(id)).collect()
}

fn ignored(project: ProjectId) -> String {
    format!(
        "a client ignores the write limit of the directory with inode {project}, which \
         `pando qos list --json` names; replace old or modified mounts"
    )
}

/// Counts the bytes that a client's command commits, if any project has a write limit.
pub(crate) fn count_commit(node: &LocalNode, command: &Command) {
    if matches!(
        command,
        Command::Commit(_) | Command::CommitLogged(..) | Command::CommitGuarded(..) | Command::Deliver(_)
    ) && node.qos.has_write_limits.load(Ordering::Relaxed)
    {
        node.qos.unreported.lock().add(command);
    }
}

/// Records a node's report of commits.
pub(crate) async fn record_committed(node: &LocalNode, report: ReportCommitted) -> Result<(), FsError> {
    if report.bytes.len() > PROJECTS_MAX {
        return Err(FsError::user(Errno::E2BIG));
    }
    let table = node.leading_replica(ShardId(0))?.summary().projects.clone();
    let mut transfers = node.qos.transfers.lock();
    report.bytes.into_iter().for_each(|(project, bytes)| transfers.committed(&table, project, bytes));
    Ok(())
}

/// Reports this node's commits and sweeps its rate limiter, until the task is cancelled.
pub(crate) async fn run(worker: Worker, node: Arc<LocalNode>) {
    loop {
        worker.pause(INTERVAL).await;
        let has_write_limits = node.leaders().first().is_some_and(|leader| {
            leader.replica.summary().projects.rows.values().any(|project| project.qos.write_bytes.is_some())
        });
        node.qos.has_write_limits.store(has_write_limits, Ordering::Relaxed);
        worker.round(report_commits(&node)).await;
        sweep(&node);
    }
}

fn sweep(node: &LocalNode) {
    let Ok(replica) = node.leading_replica(ShardId(0)) else {
        *node.qos.limiter.lock() = RateLimiter::default();
        *node.qos.transfers.lock() = TransferTotals::default();
        return;
    };
    let table = replica.summary().projects.clone();
    let now = Instant::now();
    node.qos.limiter.lock().sweep(&table, now);
    let found = node.qos.transfers.lock().sweep(&table, now);
    for project in found {
        tracing::warn!("{}", ignored(project));
    }
}

async fn report_commits(node: &LocalNode) -> Result<(), FsError> {
    let unreported = std::mem::take(&mut node.qos.unreported.lock().0);
    if unreported.is_empty() {
        return Ok(());
    }
    let (map, mut sums) = (node.cluster.map()?, BTreeMap::new());
    for leader in node.leaders() {
        let is_here =
            |inode: &InodeId| map.shard_of(inode.slot()).is_some_and(|shard| shard.id == leader.replica.shard);
        let files = unreported.iter().filter(|(inode, _)| is_here(inode)).map(|(inode, bytes)| (*inode, *bytes));
        for (project, bytes) in by_project(&leader.replica, files.collect()).await? {
            sums.entry(project).and_modify(|sum: &mut u64| *sum = sum.saturating_add(bytes)).or_insert(bytes);
        }
    }
    let report = ReportCommitted { bytes: sums.into_iter().filter(|(id, _)| *id != ProjectId::NONE).collect() };
    match node.leader(ShardId(0)) {
        _ if report.bytes.is_empty() => Ok(()),
        Ok(_) => record_committed(node, report).await,
        Err(_) => node.ask_shard(ShardId(0), report).await,
    }
}

/// Replaces each inode by its project. Leaves out those that are gone.
async fn by_project(replica: &Replica, files: Vec<(InodeId, u64)>) -> Result<Vec<(ProjectId, u64)>, FsError> {
    replica
        .read_long(move |view| {
            Ok(files.into_iter().filter_map(|(inode, bytes)| Some((read::project(view, inode).ok()?, bytes))).collect())
        })
        .await
}
