//! `pando top --cluster [META]`: who uses the cluster, and who waits for it.
//!
//! The servers count for a second at a time; a longer interval adds up several such samples.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use futures::{StreamExt, stream};
use pando_client::limits::ACTIVITY_SAMPLE_MS;
use pando_client::project::{Activity, ActivitySample, ClusterActivity, Project, ProjectId, Traffic, busiest};
use pando_client::{InodeId, Meta};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::cluster::{AdminConnection, ClusterArgs};
use crate::output::{self, Text, escape, size};

/// The clients and the directories that are shown.
const BUSIEST_SHOWN: usize = 10;
/// The tenants and limited directories that a terminal shows; the busiest come first.
pub const PROJECTS_ON_SCREEN: usize = 20;
/// Requests of a project that wait longer than this on average are worth a note.
const NOTABLE_WAIT_US: u64 = 2000;
/// The time for finding one path, and how many are looked up at once.
const PATH_TIME_MAX: Duration = Duration::from_secs(5);
const PATHS_AT_ONCE: usize = 32;

pub type Paths = BTreeMap<InodeId, PathBuf>;

pub(super) async fn run(cluster: &ClusterArgs, samples: u32, as_json: bool) -> anyhow::Result<ExitCode> {
    let connection = AdminConnection::open(cluster).await?;
    let shown = show(&connection, samples, as_json).await;
    connection.close().await?;
    shown.map(|()| ExitCode::SUCCESS)
}

async fn show(connection: &AdminConnection, samples: u32, as_json: bool) -> anyhow::Result<()> {
    let is_live = !as_json && io::stdout().is_terminal();
    let mut paths = Paths::new();
    loop {
        let mut report = ActivityReport::default();
        for _ in 0..samples {
            report.add(connection.watch(connection.meta.activity()).await?);
        }
        let projects_max = if is_live { PROJECTS_ON_SCREEN } else { usize::MAX };
        report.find_paths(&connection.meta, &paths, projects_max).await;
        if !is_live {
            return output::print(as_json, &report.json(projects_max), report.text(projects_max));
        }
        output::print_screen(&report.text(projects_max))?;
        paths = report.paths;
    }
}

/// The sum of consecutive samples.
#[derive(Default)]
pub struct ActivityReport {
    pub seconds: f64,
    sample: ActivitySample,
    traffic: BTreeMap<ProjectId, Traffic>,
    /// The last sample, for its table and its silent nodes.
    last: ClusterActivity,
    pub paths: Paths,
}

/// A tenant, a directory with a QoS policy, or, without `project`, all that is in neither.
struct ProjectRow<'a> {
    id: ProjectId,
    project: Option<&'a Project>,
    activity: Activity,
    traffic: Traffic,
}

impl ProjectRow<'_> {
    /// Why its programs are slow, if the cluster knows.
    fn cause(&self) -> Option<&'static str> {
        let Activity { operations, waited_us, held_back } = self.activity;
        match (waited_us > NOTABLE_WAIT_US * operations, held_back, self.traffic.held_back) {
            (true, 1.., _) => Some("limit on operations"),
            (_, _, 1..) => Some("limit on bytes"),
            (true, 0, 0) => Some("busy shard"),
            (false, _, 0) => None,
        }
    }
}

impl ActivityReport {
    pub fn add(&mut self, mut activity: ClusterActivity) {
        self.seconds += ACTIVITY_SAMPLE_MS as f64 / 1000.0;
        self.sample.merge(std::mem::take(&mut activity.sample));
        for (id, (before, after)) in &activity.traffic {
            let sum = self.traffic.entry(*id).or_default();
            sum.read_bytes += after.read_bytes.saturating_sub(before.read_bytes);
            sum.written_bytes += after.written_bytes.saturating_sub(before.written_bytes);
            sum.waited_us += after.waited_us.saturating_sub(before.waited_us);
            sum.held_back += after.held_back.saturating_sub(before.held_back);
        }
        self.last = activity;
    }

    /// Looks up the paths that the last screen did not have. A directory gets none if it was
    /// removed, or if a tight limit delays the answer.
    pub async fn find_paths(&mut self, meta: &Meta, known: &Paths, projects_max: usize) {
        let rows = self.projects().into_iter().take(projects_max);
        let mut wanted: Vec<InodeId> = rows.filter(|row| row.project.is_some()).map(|row| row.id.directory()).collect();
        wanted.extend(busiest(&self.sample.directories, BUSIEST_SHOWN).into_iter().map(|(directory, _)| directory));
        let find = async |directory: InodeId| match known.get(&directory) {
            Some(path) => Some((directory, path.clone())),
            None => Some((directory, timeout(PATH_TIME_MAX, meta.path_of(directory)).await.ok()?.ok()?)),
        };
        let found: Vec<_> = stream::iter(wanted).map(find).buffer_unordered(PATHS_AT_ONCE).collect().await;
        self.paths = found.into_iter().flatten().collect();
    }

    /// The busiest first. Each row includes the rows inside it.
    fn projects(&self) -> Vec<ProjectRow<'_>> {
        let (table, sums) = (&self.last.table, self.sample.nested_sums(&self.last.table));
        let shown = table.rows.iter().filter(|(_, project)| project.tenant.is_some() || project.qos.is_set());
        let row = |(id, project)| {
            let activity = sums.get(&id).copied().unwrap_or_default();
            ProjectRow { id, project, activity, traffic: self.traffic.get(&id).copied().unwrap_or_default() }
        };
        let mut rows: Vec<ProjectRow<'_>> =
            shown.map(|(id, project)| (*id, Some(project))).chain([(ProjectId::NONE, None)]).map(row).collect();
        rows.sort_by_key(|row| std::cmp::Reverse((row.activity.operations, row.activity.waited_us)));
        rows
    }

    fn tenant(&self, id: ProjectId) -> Option<&str> {
        self.last.table.tenant_of(id).map(|(_, name)| name.as_str())
    }

    fn path(&self, directory: InodeId) -> String {
        self.paths.get(&directory).map_or_else(|| format!("(inode {directory})"), escape::name)
    }

    fn rate(&self, count: u64) -> String {
        format!("{:.0}", count as f64 / self.seconds)
    }

    fn text(&self, projects_max: usize) -> Text {
        let headings =
            ["TENANT", "OPS/S", "LIMIT", "READ/S", "WRITE/S", "WAITED/S", "HELD/S", "SLOWED BY", "DIRECTORY"];
        let mut projects = vec![headings.map(String::from)];
        projects.extend(self.projects().iter().take(projects_max).map(|row| self.project_cells(row)));
        let mut clients = vec![["SESSION", "OPS/S", "WAITED/S", "TENANT"].map(String::from)];
        for ((session, tenant), activity) in busiest(&self.sample.clients, BUSIEST_SHOWN) {
            let (session, tenant) =
                (if session.0 == 0 { "-".into() } else { session.to_string() }, self.tenant(tenant));
            let (operations, waited) = (self.rate(activity.operations), self.waited(activity.waited_us));
            clients.push([session, operations, waited, tenant.unwrap_or("-").into()]);
        }
        let mut directories = vec![["OPS/S", "WAITED/S", "DIRECTORY"].map(String::from)];
        for (directory, activity) in busiest(&self.sample.directories, BUSIEST_SHOWN) {
            directories.push([self.rate(activity.operations), self.waited(activity.waited_us), self.path(directory)]);
        }
        let mut text = output::columns(&projects);
        for table in [output::columns(&clients), output::columns(&directories)] {
            text.push("");
            text.push(table);
        }
        for node in &self.last.silent_nodes {
            text.push(&format!("node {node} gave no figures; `pando status` shows whether it is alive"));
        }
        text
    }

    fn waited(&self, waited_us: u64) -> String {
        format!("{:.0} ms", waited_us as f64 / 1000.0 / self.seconds)
    }

    fn project_cells(&self, row: &ProjectRow<'_>) -> [String; 9] {
        let bytes = |bytes: u64| size::show((bytes as f64 / self.seconds) as u64);
        [
            self.tenant(row.id).unwrap_or("-").into(),
            self.rate(row.activity.operations),
            row.project.and_then(|project| project.qos.ops).map_or("-".into(), |limit| limit.to_string()),
            bytes(row.traffic.read_bytes),
            bytes(row.traffic.written_bytes),
            self.waited(row.activity.waited_us + row.traffic.waited_us),
            self.rate(row.activity.held_back + row.traffic.held_back),
            row.cause().unwrap_or("-").into(),
            if row.project.is_some() { self.path(row.id.directory()) } else { "(all others)".into() },
        ]
    }

    pub fn json(&self, projects_max: usize) -> Value {
        let projects = self.projects().into_iter().take(projects_max).map(|row| {
            let mut value = self.directory_json(row.project.map(|_| row.id.directory()), row.activity);
            value["tenant"] = self.tenant(row.id).into();
            value["ops_limit"] = row.project.and_then(|project| project.qos.ops).into();
            value["read_bytes"] = row.traffic.read_bytes.into();
            value["written_bytes"] = row.traffic.written_bytes.into();
            value["bytes_waited_seconds"] = (row.traffic.waited_us as f64 / 1e6).into();
            value["bytes_held_back"] = row.traffic.held_back.into();
            value["slowed_by"] = row.cause().into();
            value
        });
        let clients = busiest(&self.sample.clients, BUSIEST_SHOWN).into_iter().map(|((session, tenant), activity)| {
            let mut value = activity_json(activity);
            value["session"] = Some(session.0).filter(|id| *id != 0).into();
            value["tenant"] = self.tenant(tenant).into();
            value
        });
        let directories = busiest(&self.sample.directories, BUSIEST_SHOWN).into_iter();
        json!({
            "seconds": self.seconds,
            "projects": projects.collect::<Value>(),
            "clients": clients.collect::<Value>(),
            "directories": directories.map(|(id, activity)| self.directory_json(Some(id), activity)).collect::<Value>(),
            "silent_nodes": self.last.silent_nodes.iter().map(|node| node.0).collect::<Value>(),
        })
    }

    fn directory_json(&self, directory: Option<InodeId>, activity: Activity) -> Value {
        let mut value = activity_json(activity);
        (value["inode"], value["path"]) = (directory.map(|directory| directory.0).into(), Value::Null);
        match directory.and_then(|directory| self.paths.get(&directory)) {
            Some(path) => output::with_name(value, "path", path),
            None => value,
        }
    }
}

fn activity_json(activity: Activity) -> Value {
    json!({
        "operations": activity.operations,
        "waited_seconds": activity.waited_us as f64 / 1e6,
        "held_back": activity.held_back,
    })
}
