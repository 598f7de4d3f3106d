//! The series of the whole cluster: the problems and figures of its status, and its quotas.
//!
//! The leader of shard 0 has them. While shards lack a leader, the other replicas of shard 0 have
//! them too, so that an outage is reported. Invariants: a survey runs only for a scrape, and ends
//! within a second. A figure that is not known has no series.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{BoxFuture, join};
use pando_metrics::Page;
use pando_types::ShardId;
use pando_types::limits::PROJECTS_IN_METRICS_MAX;
use pando_types::problem::ProblemKind;
use pando_types::project::{Limit, ProjectReport};
use pando_types::report::FullReport;
use pando_types::status::NodeStatus;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::Service;
use crate::node::LocalNode;
use crate::projects::usage;
use crate::qos::activity::labels_of;
use crate::status;

/// Scrapes within this time share a survey, because anybody who reaches the port can send them.
const SURVEY_AGE_MAX: Duration = Duration::from_secs(2);
const QUOTAS_TIME_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct LastSurvey(Mutex<Option<ClusterSurvey>>);

struct ClusterSurvey {
    ended: Instant,
    report: Option<FullReport>,
    quotas: Vec<LabelledQuota>,
}

struct LabelledQuota {
    labels: Vec<(&'static str, String)>,
    report: ProjectReport,
}

impl Service {
    /// Adds the cluster's series to a scrape, if this node is one that reports them.
    pub fn add_cluster_metrics<'a>(&'a self, page: &'a mut Page) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Ok(node) = self.node() else { return };
            let sees_outage = self.leaderless.load(Ordering::Relaxed) > 0 && node.replica(ShardId(0)).is_some();
            if !sees_outage && node.leading_replica(ShardId(0)).is_err() {
                return;
            }
            let mut last = self.last_survey.0.lock().await;
            let survey = match last.take().filter(|survey| survey.ended.elapsed() < SURVEY_AGE_MAX) {
                Some(survey) => survey,
                None => ClusterSurvey::take(&node).await,
            };
            if let Some(report) = &survey.report {
                add_health(report, page);
                add_figures(report, page);
            }
            add_quotas(&survey.quotas, page);
            *last = Some(survey);
        })
    }
}

impl ClusterSurvey {
    async fn take(node: &LocalNode) -> ClusterSurvey {
        let (report, quotas) = join(status::report(node), timeout(QUOTAS_TIME_MAX, fullest_quotas(node))).await;
        ClusterSurvey { ended: Instant::now(), report: report.ok(), quotas: quotas.ok().flatten().unwrap_or_default() }
    }
}

async fn fullest_quotas(node: &LocalNode) -> Option<Vec<LabelledQuota>> {
    let table = node.leading_replica(ShardId(0)).ok()?.summary().projects.clone();
    if !table.rows.values().any(|project| project.quota.is_set()) {
        return None;
    }
    let mut reports = usage::list(node).await.ok()?;
    reports.retain(|report| report.project.quota.is_set());
    reports.sort_by(|a, b| fullness(b).total_cmp(&fullness(a)));
    reports.truncate(PROJECTS_IN_METRICS_MAX);
    Some(reports.into_iter().map(|report| LabelledQuota { labels: labels_of(&table, report.id), report }).collect())
}

/// The limit at which writes fail. A soft limit that stands alone will become that.
fn refusing_limit(limit: Limit) -> Option<u64> {
    limit.in_force().or(limit.soft)
}

fn fullness(report: &ProjectReport) -> f64 {
    let part = |used: u64, limit: Limit| refusing_limit(limit).map_or(0.0, |limit| used as f64 / limit as f64);
    let quota = report.project.quota;
    part(report.used.bytes, quota.bytes).max(part(report.used.inodes, quota.inodes))
}

fn add_health(report: &FullReport, page: &mut Page) {
    let is_available = report.outage.is_none() && report.is_complete();
    page.number("cluster_available", "1 if every shard has a leader with a majority", is_available.into());
    let problems = report.coded_problems();
    let row = |kind: &ProblemKind| (vec![("kind", kind.code().to_owned())], problems.count(*kind) as u64);
    page.labelled_gauges("problems", "Problems that `pando status` lists", ProblemKind::ALL.iter().map(row));
    let down = report.nodes.iter().filter(|node| node.replicas.is_none()).count();
    page.number("cluster_nodes", "Metadata servers", report.nodes.len() as u64);
    page.number("cluster_nodes_down", "Metadata servers that give no report", down as u64);
    let shards = &report.shard_map.shards;
    let leaderless = shards.iter().filter(|shard| shard.leader.is_none()).count();
    page.number("cluster_shards", "Shards", shards.len() as u64);
    page.number("cluster_shards_without_leader", "Shards that have no leader with a majority", leaderless as u64);
    let lag = largest_lag(&report.nodes);
    page.number("cluster_replica_lag_entries", "Log entries by which the slowest replica is behind", lag);
}

fn add_figures(report: &FullReport, page: &mut Page) {
    if let Some(root) = &report.root {
        page.number(
            "cluster_staging_folders",
            "Staging folders with bytes that the store lacks",
            root.staged.len() as u64,
        );
    }
    if let Some(count) = report.damaged_files {
        page.number("cluster_damaged_files", "Files that lack data which a write has accepted", count);
    }
    if report.is_complete() {
        let figures = report.figures;
        page.number("cluster_bytes", "Bytes of all files", figures.totals.bytes);
        page.number("cluster_inodes", "Files, directories and links", figures.totals.inodes);
        page.number("cluster_snapshot_bytes", "Deleted bytes that only snapshots hold", figures.snapshots_only.bytes);
    }
}

fn add_quotas(quotas: &[LabelledQuota], page: &mut Page) {
    if quotas.is_empty() {
        return;
    }
    let mut gauge = |name: &str, help: &str, value: fn(&ProjectReport) -> Option<u64>| {
        let rows = quotas.iter().filter_map(|quota| Some((quota.labels.clone(), value(&quota.report)?)));
        page.labelled_gauges(name, help, rows);
    };
    gauge("quota_used_bytes", "Bytes below a quota", |report| Some(report.used.bytes));
    gauge("quota_used_inodes", "Inodes below a quota", |report| Some(report.used.inodes));
    gauge("quota_limit_bytes", "Limit on these bytes", |report| refusing_limit(report.project.quota.bytes));
    gauge("quota_limit_inodes", "Limit on these inodes", |report| refusing_limit(report.project.quota.inodes));
}

/// The largest distance between two working replicas of one shard.
fn largest_lag(nodes: &[NodeStatus]) -> u64 {
    let replicas = nodes.iter().flat_map(|node| node.replicas.iter().flatten());
    let mut applied =
        Vec::from_iter(replicas.filter(|replica| replica.working).map(|replica| (replica.shard, replica.applied)));
    applied.sort_unstable();
    let shards = applied.chunk_by(|a, b| a.0 == b.0);
    shards.map(|replicas| replicas[replicas.len() - 1].1 - replicas[0].1).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use pando_types::NodeId;
    use pando_types::status::Replica;

    use super::*;

    fn replica(shard: u32, applied: u64) -> Replica {
        Replica {
            shard: ShardId(shard),
            leader: None,
            term: 1,
            applied,
            voters: Vec::new(),
            working: true,
            load: None,
            short_of_room: false,
        }
    }

    #[test]
    fn lag_compares_working_replicas_of_the_same_shard() {
        let failed = Replica { working: false, ..replica(0, 1) };
        let nodes = [
            Some(vec![replica(0, 9000), replica(1, 70)]),
            Some(vec![replica(0, 8990), replica(1, 20)]),
            Some(vec![failed]),
            None,
        ];
        assert_eq!(largest_lag(&nodes.map(|replicas| NodeStatus { id: NodeId(1), replicas })), 50);
        assert_eq!(largest_lag(&[]), 0);
    }
}
