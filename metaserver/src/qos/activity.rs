//! Reports who uses the cluster: samples for `pando top --cluster`, and totals for metrics.
//!
//! Invariants: a node takes a bounded number of samples at a time. A scrape has series for at most
//! [`PROJECTS_IN_METRICS_MAX`] projects.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use pando_metrics::Page;
use pando_types::limits::{ACTIVITY_SAMPLE_MS, BUSIEST_MAX, PROJECTS_IN_METRICS_MAX};
use pando_types::project::{Activity, ActivitySample, ClusterActivity, ProjectId, Projects, Traffic};
use pando_types::request::SampleActivity;
use pando_types::{Errno, ErrorKind, FsError, NodeId, ShardId};

use super::bandwidth;
use crate::node::LocalNode;
use crate::scheduler::samples::OpenSample;
use crate::scheduler::transfers::BandwidthFigures;

/// Counts the work of this node's shards for [`ACTIVITY_SAMPLE_MS`].
pub(crate) async fn sample_node(node: &LocalNode) -> Result<Box<ActivitySample>, FsError> {
    let _permit = node.activity_samples.try_acquire().map_err(|_| FsError {
        kind: ErrorKind::Throttled(ACTIVITY_SAMPLE_MS),
        errno: Errno::EBUSY,
        detail: "too many `pando top --cluster` run at the same time".into(),
    })?;
    let open = OpenSample::default();
    node.replicas().iter().for_each(|replica| replica.scheduler.samples.watch(&open));
    tokio::time::sleep(Duration::from_millis(ACTIVITY_SAMPLE_MS)).await;
    let mut sample = std::mem::take(&mut *open.lock());
    sample.keep_busiest(BUSIEST_MAX);
    Ok(Box::new(sample))
}

/// Samples all nodes at once, on the leader of shard 0.
pub(crate) async fn sample_cluster(node: &LocalNode) -> Result<Box<ClusterActivity>, FsError> {
    let table = Projects::clone(&node.leading_replica(ShardId(0))?.summary().projects);
    let others: Vec<NodeId> = node.cluster.map()?.nodes.iter().map(|n| n.id).filter(|id| *id != node.id()).collect();
    let before = traffic(node);
    let own = async { (sample_node(node).await, traffic(node)) };
    let ((own, after), answers) =
        tokio::join!(own, join_all(others.iter().map(|id| node.peers.ask(*id, SampleActivity))));
    let with_start = |(id, after)| (id, (before.get(&id).copied().unwrap_or_default(), after));
    let traffic = after.into_iter().map(with_start).collect();
    let mut activity = ClusterActivity { sample: *own?, traffic, table, silent_nodes: Vec::new() };
    for (id, answer) in others.into_iter().zip(answers) {
        match answer {
            Ok(sample) => activity.sample.merge(*sample),
            Err(_) => activity.silent_nodes.push(id),
        }
    }
    Ok(Box::new(activity))
}

fn traffic(node: &LocalNode) -> BTreeMap<ProjectId, Traffic> {
    let convert = |(id, BandwidthFigures { read_bytes, written_bytes, waited, held_back, .. })| {
        (id, Traffic { read_bytes, written_bytes, waited_us: waited.as_micros() as u64, held_back })
    };
    bandwidth::figures(node).into_iter().map(convert).collect()
}

/// Adds the totals of this node's shards for each tenant and each directory with a QoS policy.
pub(crate) fn add_metrics(node: &LocalNode, page: &mut Page) {
    let replicas = node.replicas();
    let tables = replicas.iter().filter_map(|replica| replica.projects_if_any());
    let Some(table) = tables.max_by_key(|table| table.version) else { return };
    let mut totals = ActivitySample::default();
    for replica in &replicas {
        totals.merge(ActivitySample { projects: replica.scheduler.totals(), ..ActivitySample::default() });
    }
    let sums = totals.nested_sums(&table);
    let mut counter = |name: &str, help: &str, value: fn(&Activity) -> f64| {
        let row = |(id, labels)| (labels, value(&sums.get(&id).copied().unwrap_or_default()));
        page.labelled_counters(name, help, labelled(&table).map(row));
    };
    counter("server_qos_operations", "Metadata operations", |sum| sum.operations as f64);
    counter("server_qos_waited_seconds", "Time that requests waited for a turn", |sum| sum.waited_us as f64 / 1e6);
    counter("server_qos_held_back", "Requests that waited for a limit on operations", |sum| sum.held_back as f64);
    if node.leader(ShardId(0)).is_ok() {
        add_traffic_metrics(&table, &traffic(node), page);
    }
}

fn add_traffic_metrics(table: &Projects, traffic: &BTreeMap<ProjectId, Traffic>, page: &mut Page) {
    let mut counter = |name: &str, help: &str, value: fn(&Traffic) -> f64| {
        let row = |(id, labels)| Some((labels, value(traffic.get(&id)?)));
        page.labelled_counters(name, help, labelled(table).filter_map(row));
    };
    counter("server_qos_read_bytes", "Bytes that clients read from the store", |sum| sum.read_bytes as f64);
    counter("server_qos_written_bytes", "Bytes that clients wrote to the store", |sum| sum.written_bytes as f64);
    counter("server_qos_transfer_waited_seconds", "Time that transfers waited", |sum| sum.waited_us as f64 / 1e6);
    counter("server_qos_transfers_held_back", "Transfers that waited for a limit", |sum| sum.held_back as f64);
}

/// The projects that have series, tenants first, each with its labels.
fn labelled(table: &Projects) -> impl Iterator<Item = (ProjectId, Vec<(&'static str, String)>)> {
    let tenants = table.rows.iter().filter(|(_, project)| project.tenant.is_some());
    let directories = table.rows.iter().filter(|(_, project)| project.tenant.is_none() && project.qos.is_set());
    let directories = directories.filter(|(_, project)| !project.state.is_ending());
    let ids = tenants.chain(directories).map(|(id, _)| *id).take(PROJECTS_IN_METRICS_MAX);
    ids.chain([ProjectId::NONE]).map(|id| (id, labels_of(table, id)))
}

/// The labels of a project's series.
pub(crate) fn labels_of(table: &Projects, id: ProjectId) -> Vec<(&'static str, String)> {
    let tenant = table.tenant_of(id);
    let directory = if tenant.is_some_and(|(root, _)| root == id) { String::new() } else { id.to_string() };
    vec![("tenant", tenant.map(|(_, name)| name.to_string()).unwrap_or_default()), ("directory", directory)]
}
