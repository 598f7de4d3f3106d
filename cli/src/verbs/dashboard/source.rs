//! Reads a cluster for the dashboard, as the JSON of the verbs that show the same.
//!
//! Invariants: nothing is changed, and no session is opened. The status needs one node that
//! answers.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join_all};
use pando_client::mount_summary::MountSummary;
use pando_client::project::{Amount, Limit, ProjectReport};
use pando_client::report::{self, FullReport};
use pando_client::{FsError, Meta, Pool, RetryPolicy, ShardId, Tls};
use pando_dashboard::{DashboardSource, Reading, Topic};
use pando_workflows::project::ListedProject;
use pando_workflows::space::{self, SpaceEntry};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::cluster::advice::merge_repeats;
use crate::output::{self, projects};
use crate::verbs::status;
use crate::verbs::top::cluster::{ActivityReport, PROJECTS_ON_SCREEN, Paths};

const QUOTAS_SHOWN: usize = 6;
/// Smaller tiles could not be seen.
const TILES_MAX: usize = 60;
/// The list of all sessions is long, so it is read at most this often.
const HOSTS_INTERVAL: Duration = Duration::from_secs(30);
/// The paths of the busiest directories are looked up again after this time, in case of a rename.
const PATHS_VALID_TIME: Duration = Duration::from_secs(60);

pub struct ClusterSource {
    /// As the user gave them.
    addresses: String,
    tls: Option<Tls>,
    pool: Pool,
    meta: tokio::sync::Mutex<Option<Meta>>,
    /// The nodes of shard 0 in the last report. They answer if the named ones are down.
    learnt_addresses: Mutex<Vec<String>>,
    paths: Mutex<Option<(Instant, Paths)>>,
    /// By session.
    hosts: tokio::sync::Mutex<Option<(Instant, HashMap<u64, String>)>>,
}

impl DashboardSource for ClusterSource {
    fn read(&self, topic: Topic) -> BoxFuture<'_, Reading> {
        Box::pin(async move {
            let read = match topic {
                Topic::Status => return self.status().await,
                Topic::Mounts => self.mounts().await,
                Topic::Load => self.load().await,
                Topic::Quotas => self.quotas().await,
            };
            read.map_err(|error| error.detail)
        })
    }

    fn space(&self, path: PathBuf) -> BoxFuture<'_, Reading> {
        Box::pin(async move { self.measure(&path).await.map_err(|error| error.detail) })
    }
}

impl ClusterSource {
    pub fn new(addresses: String, tls: Option<Tls>) -> ClusterSource {
        ClusterSource {
            addresses,
            pool: Pool::new().with_tls(tls.clone()),
            tls,
            meta: tokio::sync::Mutex::default(),
            learnt_addresses: Mutex::default(),
            paths: Mutex::default(),
            hosts: tokio::sync::Mutex::default(),
        }
    }

    fn all_addresses(&self) -> String {
        let mut addresses = self.learnt_addresses.lock().clone();
        addresses.push(self.addresses.clone());
        addresses.join(",")
    }

    async fn meta(&self) -> Result<Meta, FsError> {
        let mut connection = self.meta.lock().await;
        if let Some(meta) = connection.as_ref().filter(|meta| !meta.is_shut_out()) {
            return Ok(meta.clone());
        }
        let pool = Pool::new().with_tls(self.tls.clone());
        let meta = Meta::connect_by(pool, &self.all_addresses(), RetryPolicy::default()).await?;
        Ok(connection.insert(meta).clone())
    }

    async fn status(&self) -> Reading {
        let report = report::ask_full(&self.pool, &self.all_addresses()).await;
        let report = report.map_err(|error| merge_repeats(&error.to_string()))?;
        *self.learnt_addresses.lock() = root_addresses(&report);
        let mut value = status::as_value(&self.addresses, &report);
        let leader =
            |shard: &pando_client::Shard| json!({ "id": shard.id.0, "leader": shard.leader.map(|node| node.0) });
        value["shard_leaders"] = report.shard_map.shards.iter().map(leader).collect();
        value["replicas"] = report.shard_map.replicas.into();
        Ok(value)
    }

    async fn mounts(&self) -> Result<Value, FsError> {
        let overview = self.meta().await?.mount_overview().await?;
        let slowest = overview.slowest.iter().map(|mount| {
            let mut value = summary_value(mount.summary);
            value["session"] = mount.session.to_string().into();
            value["host"] = mount.host.as_str().into();
            value["tenant"] = json!(mount.tenant);
            value
        });
        let slowest: Value = slowest.collect();
        Ok(json!({ "busy_mounts": overview.busy_mounts, "sum": summary_value(overview.sum), "slowest": slowest }))
    }

    async fn load(&self) -> Result<Value, FsError> {
        let meta = &self.meta().await?;
        let activity = meta.activity().await?;
        let operations: u64 = activity.sample.projects.values().map(|activity| activity.operations).sum();
        let evicted: Value = activity.table.withdrawn.sessions.iter().map(ToString::to_string).collect();
        let mut report = ActivityReport::default();
        report.add(activity);
        let known = self.paths.lock().take().filter(|(time, _)| time.elapsed() < PATHS_VALID_TIME);
        let (time, known) = known.unwrap_or_else(|| (Instant::now(), Paths::new()));
        report.find_paths(meta, &known, PROJECTS_ON_SCREEN).await;

        let mut value = report.json(PROJECTS_ON_SCREEN);
        value["operations"] = (operations as f64 / report.seconds).into();
        value["evicted"] = evicted;
        *self.paths.lock() = Some((time, report.paths));
        for client in value["clients"].as_array_mut().into_iter().flatten() {
            if let Some(session) = client["session"].as_u64() {
                client["host"] = self.host_of(meta, session).await?.into();
                // A browser rounds integers above 2^53.
                client["session"] = session.to_string().into();
            }
        }
        Ok(value)
    }

    async fn host_of(&self, meta: &Meta, session: u64) -> Result<Option<String>, FsError> {
        let mut hosts = self.hosts.lock().await;
        let is_usable =
            |(time, known): &(Instant, HashMap<_, _>)| known.contains_key(&session) || time.elapsed() < HOSTS_INTERVAL;
        if !hosts.as_ref().is_some_and(is_usable) {
            let sessions = meta.sessions().await?.into_iter();
            *hosts = Some((Instant::now(), sessions.filter_map(|one| Some((one.id.0, one.peer?.host))).collect()));
        }
        Ok(hosts.as_ref().and_then(|(_, known)| known.get(&session).cloned()))
    }

    async fn quotas(&self) -> Result<Value, FsError> {
        let meta = &self.meta().await?;
        let mut reports = meta.list_projects().await?;
        reports.retain(|report| report.project.quota.is_set());
        let count = reports.len();
        reports.sort_by(|one, other| fullest_limit(other).1.total_cmp(&fullest_limit(one).1));
        reports.truncate(QUOTAS_SHOWN);
        let describe = async |report: ProjectReport| {
            let (kind, _) = fullest_limit(&report);
            let path = meta.path_of(report.id.directory()).await.ok();
            let mut value = projects::quota_value(&ListedProject { path, report });
            value["fullest"] = kind.into();
            value
        };
        Ok(json!({ "count": count, "fullest": join_all(reports.into_iter().map(describe)).await }))
    }

    async fn measure(&self, path: &Path) -> Result<Value, FsError> {
        let space = space::measure(&self.meta().await?, path).await?;
        let is_complete = |entries: &[SpaceEntry]| entries.iter().all(|entry| entry.is_complete);
        let (shown, others) = space.entries.split_at(space.entries.len().min(TILES_MAX));
        let tile = |entry: &SpaceEntry| {
            let mut value = projects::amount_value(entry.amount);
            value["directory"] = entry.is_directory.into();
            value["complete"] = entry.is_complete.into();
            output::with_name(value, "name", OsStr::from_bytes(entry.name.as_bytes()))
        };
        let mut rest = Value::Null;
        if !others.is_empty() {
            let mut sum = Amount::ZERO;
            others.iter().for_each(|entry| sum += entry.amount);
            rest = projects::amount_value(sum);
            rest["count"] = others.len().into();
            rest["complete"] = (space.has_all_entries && is_complete(others)).into();
        }
        let complete = space.has_all_entries && is_complete(&space.entries);
        Ok(json!({ "entries": shown.iter().map(tile).collect::<Value>(), "rest": rest, "complete": complete }))
    }
}

fn root_addresses(report: &FullReport) -> Vec<String> {
    let map = &report.shard_map;
    let replicas = map.shard(ShardId(0)).into_iter().flat_map(|shard| &shard.replicas);
    replicas.filter_map(|node| map.address_of(*node)).map(str::to_owned).collect()
}

/// All figures but the last three are per second.
fn summary_value(MountSummary { work, io_errors, without_store, staged_bytes }: MountSummary) -> Value {
    let seconds = |microseconds: u64| microseconds as f64 / 1e6;
    json!({
        "operations": work.milli_operations as f64 / 1000.0,
        "read_bytes": work.read_bytes,
        "written_bytes": work.written_bytes,
        "waits": {
            "metadata": seconds(work.metadata_us),
            "store": seconds(work.store_us),
            "memory": seconds(work.memory_us),
            "limits": seconds(work.limit_us),
            "cache": seconds(work.cache_us),
        },
        "io_errors": io_errors,
        "without_store": without_store,
        "staged_bytes": staged_bytes,
    })
}

/// Which of a quota's two limits is nearer, and the part of it that is used.
fn fullest_limit(report: &ProjectReport) -> (&'static str, f64) {
    let share =
        |used: u64, limit: Limit| limit.hard.or(limit.soft).map_or(-1.0, |limit| used as f64 / limit.max(1) as f64);
    let bytes = share(report.used.bytes, report.project.quota.bytes);
    let inodes = share(report.used.inodes, report.project.quota.inodes);
    if bytes >= inodes { ("bytes", bytes) } else { ("inodes", inodes) }
}
