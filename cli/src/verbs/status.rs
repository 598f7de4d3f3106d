//! `pando status [META]`: a cluster's state and health in one screen.
//!
//! Invariant: a figure that is not known is left out of the text and is `null` in JSON, never 0.

use std::process::ExitCode;

use pando_client::Release;
use pando_client::report::FullReport;
use serde_json::{Value, json};

use crate::cluster::ClusterArgs;
use crate::cluster::mount_relay::ClusterRoute;
use crate::output::human::count;
use crate::output::{self, backup, nodes, size};

/// The exit code of `--check` for a cluster that works and has problems.
const PROBLEMS: u8 = 3;

/// Show the state of a running cluster
#[derive(Debug, clap::Args)]
pub struct StatusArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Exit with 3 if the cluster works but has problems; 0 is healthy, 1 is unavailable
    #[arg(long, env = "PANDO_STATUS_CHECK")]
    check: bool,
}

pub async fn run(args: &StatusArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let answer = match args.cluster.route()? {
        ClusterRoute::Direct(cluster) => cluster.report().await,
        ClusterRoute::Mount(relay) => relay.report(),
    };
    let (address, report) = answer.inspect_err(|_| args.cluster.named_path().into_iter().for_each(report_waits))?;
    report_waiting_mounts(&report.mount.cluster);
    let mut value = as_value(&address, &report);
    let mut text = as_text(&address, &report);
    let (lines, values): (Vec<String>, Vec<Value>) = restarted_mounts(&report.mount.cluster).into_iter().unzip();
    lines.iter().for_each(|line| text.push(line));
    value["restarted_mounts"] = values.into();
    output::print(as_json, &value, text)?;
    Ok(match health(&report) {
        "unavailable" => ExitCode::FAILURE,
        "problems" if args.check => ExitCode::from(PROBLEMS),
        _ => ExitCode::SUCCESS,
    })
}

/// This host's mounts of the cluster that have had more than one worker, as text and as JSON.
#[cfg(feature = "mount")]
fn restarted_mounts(cluster: &str) -> Vec<(String, Value)> {
    use pando_mount_keeper::keeper::control::{self, KeeperSummary};

    let describe = |KeeperSummary { point, crashes, replacements, last_crash, .. }| {
        let point = std::path::Path::new(&point);
        let restarts = count(crashes + replacements, "restart");
        let mut line = format!("the mount at {} has had {restarts}, {crashes} of them after a crash", point.display());
        if let Some(reason) = &last_crash {
            line += &format!("; the last worker that crashed {reason}");
        }
        let value = json!({ "crashes": crashes, "replacements": replacements, "last_crash": last_crash });
        (line, output::with_name(value, "mountpoint", point))
    };
    let own = control::summaries().into_iter().filter(|summary| summary.cluster == cluster);
    own.filter(|summary| summary.crashes + summary.replacements > 0).map(describe).collect()
}

#[cfg(not(feature = "mount"))]
fn restarted_mounts(_cluster: &str) -> Vec<(String, Value)> {
    Vec::new()
}

/// Names this host's mounts whose calls wait. They may be unable to tell the servers.
#[cfg(feature = "mount")]
fn report_waiting_mounts(cluster: &str) {
    let mounts = pando_mount_keeper::keeper::control::summaries().into_iter();
    for mount in mounts.filter(|mount| mount.cluster == cluster) {
        report_waits(std::path::Path::new(&mount.point));
    }
}

#[cfg(not(feature = "mount"))]
fn report_waiting_mounts(_cluster: &str) {}

fn report_waits(point: &std::path::Path) {
    for wait in pando_workflows::mount_status::waits(point) {
        output::report(&format!("on {}, {wait}", point.display()));
    }
}

fn health(report: &FullReport) -> &'static str {
    if report.outage.is_some() || report.root.is_none() {
        "unavailable"
    } else if report.problems.is_empty() {
        "ok"
    } else {
        "problems"
    }
}

pub(super) fn as_value(address: &str, report: &FullReport) -> Value {
    let (root, figures) = (report.root.as_ref(), report.is_complete().then_some(report.figures));
    let mount = |(release, count): (&Release, &u64)| json!({ "version": release.to_string(), "count": count });
    let mounts = root.map(|_| report.client_releases.iter().map(mount));
    json!({
        "address": address,
        "reported_by": report.reporter.0,
        "version": report.versions.get(&report.reporter),
        "level": report.level.0,
        "level_available": report.level_available().map(|level| level.0),
        "mounts": mounts.map(Iterator::collect::<Vec<_>>),
        "cluster": report.mount.cluster,
        "object_store": report.mount.object_store,
        "inodes": figures.map(|all| all.totals.inodes),
        "bytes": figures.map(|all| all.totals.bytes),
        "snapshots_only": {
            "inodes": figures.map(|all| all.snapshots_only.inodes),
            "bytes": figures.map(|all| all.snapshots_only.bytes),
            "trim_rate": root.map(|root| root.trim_rate),
        },
        "backup": backup::as_value(report),
        "sessions": root.map(|root| root.sessions),
        "applied": root.map(|root| root.applied),
        "map_epoch": report.shard_map.epoch.0,
        "shards": report.shard_map.shards.len(),
        "leader": root.map(|root| root.leader.0),
        "nodes": nodes::as_values(report),
        "staged": root.map(|root| &root.staged),
        "damaged_files": report.damaged_files,
        "health": health(report),
        "problems": report.problems,
        "problem_codes": report.coded_problems().codes(),
    })
}

fn as_text(address: &str, report: &FullReport) -> output::Text {
    let (root, figures) = (report.root.as_ref(), report.is_complete().then_some(report.figures));
    let health = match health(report) {
        "problems" => count(report.problems.len() as u64, "problem"),
        "unavailable" => format!("unavailable, as node {} sees it", report.reporter),
        word => word.to_owned(),
    };
    let snapshots_only = figures.zip(root).map(|(all, root)| {
        let (bytes, files) = (size::show(all.snapshots_only.bytes), count(all.snapshots_only.inodes, "deleted file"));
        format!("{bytes}, {files}; freed at {} records/s once nothing needs them", root.trim_rate)
    });
    let rows = [
        ("health", Some(health)),
        ("address", Some(address.to_owned())),
        ("version", report.versions.get(&report.reporter).cloned()),
        ("feature level", Some(level(report))),
        ("cluster", Some(report.mount.cluster.clone())),
        ("object store", Some(report.mount.object_store.clone())),
        ("inodes", figures.map(|all| all.totals.inodes.to_string())),
        ("data", figures.map(|all| size::show(all.totals.bytes))),
        ("only in snapshots", snapshots_only),
        ("sessions", root.map(|root| root.sessions.to_string())),
        ("mounts", mounts(report)),
        ("log applied", root.map(|root| root.applied.to_string())),
        ("nodes", Some(report.nodes.len().to_string())),
        ("shards", Some(report.shard_map.shards.len().to_string())),
        ("backup", backup::as_line(report)),
        (
            "damaged files",
            report.damaged_files.filter(|count| *count > 0).map(|count| format!("{count}; `pando damaged` lists them")),
        ),
    ];
    let known: Vec<_> = rows.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
    let mut text = output::table(&known);
    if report.nodes.len() > 1 {
        text.push("");
        text.push(nodes::as_table(report));
    }
    for location in root.iter().flat_map(|root| &root.staged) {
        text.push(&format!("bytes of files are only on {location}"));
    }
    for problem in report.coded_problems().0 {
        text.push(&format!("! {} [{}]", problem.text, problem.kind.code()));
    }
    text
}

fn level(report: &FullReport) -> String {
    match report.level_available().filter(|available| *available > report.level) {
        Some(available) => format!("{}; `pando cluster upgrade` raises it to {available}", report.level),
        None => report.level.to_string(),
    }
}

/// The number of mounts of each version, if there are any.
fn mounts(report: &FullReport) -> Option<String> {
    let counts: Vec<_> =
        report.client_releases.iter().map(|(release, count)| format!("{count} of {release}")).collect();
    (!counts.is_empty()).then(|| counts.join(", "))
}
