//! `pando top DIR`: the activity of a mount and the memory pressure on its host.
//!
//! The numbers come from the attribute `pando.metrics`, in the Prometheus text format. Not here:
//! `pando top --cluster` (`top/cluster.rs`).

use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use pando_tasks::Dependency;
use pando_workflows::mount_status::{MetricSample, figure};
use serde_json::{Number, json};

use crate::cluster::ClusterArgs;
use crate::cluster::location::{FileLocation, MetaFlag};
use crate::mount_attribute::metrics;
use crate::output::{self, size, time};
use crate::runtime::block_on;
use crate::tls::TlsFlag;

pub(super) mod cluster;

/// Show the activity of a mount or a cluster; refreshes continuously on a terminal
#[derive(Debug, clap::Args)]
pub struct TopArgs {
    /// A mount point, or any path in a mount; HOST:PORT of metadata servers implies --cluster
    #[arg(value_name = "DIR", env = "PANDO_MOUNTPOINT", required_unless_present_any = ["cluster", "meta_flag"])]
    path: Option<PathBuf>,
    /// Show who uses the whole cluster: tenants, directories with limits, the busiest clients
    #[arg(long, env = "PANDO_TOP_CLUSTER")]
    cluster: bool,
    /// With --cluster and no DIR: the data directory [default: ~/.local/share/pando]
    #[arg(long, value_name = "DIR", env = "PANDO_DATA")]
    data: Option<PathBuf>,
    #[command(flatten)]
    certificates: TlsFlag,
    /// Time between samples, in whole seconds
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = seconds, env = "PANDO_TOP_INTERVAL")]
    interval: u32,
    #[command(flatten)]
    meta: MetaFlag,
}

/// The servers count for a second at a time.
fn seconds(text: &str) -> Result<u32, String> {
    let interval = time::parse(text)?;
    if interval.is_zero() || interval.subsec_nanos() != 0 {
        return Err("give a whole number of seconds, at least 1".into());
    }
    u32::try_from(interval.as_secs()).map_err(|_| "give a shorter time".into())
}

pub fn run(args: &TopArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let location = match &args.path {
        Some(path) => Some(args.meta.locate(path)?),
        None => args.meta.value().map(FileLocation::of_meta),
    };
    let path = &match location {
        Some(FileLocation::Local(path)) if !args.cluster => path,
        Some(FileLocation::Local(path)) => return show_cluster(args, Some(path.to_string_lossy().into()), as_json),
        Some(FileLocation::Cluster(named)) => return show_cluster(args, Some(named.addresses), as_json),
        None => return show_cluster(args, std::env::var("PANDO_META").ok(), as_json),
    };
    let (mut before, mut sampled_at) = (metrics(path)?, Instant::now());
    if as_json {
        output::print(true, &json!(before), "")?;
        return Ok(ExitCode::SUCCESS);
    }
    loop {
        std::thread::sleep(Duration::from_secs(args.interval.into()));
        let (now, at) = (metrics(path)?, Instant::now());
        let text = show(&before, &now, at - sampled_at);
        if !io::stdout().is_terminal() {
            output::print(false, &json!(null), text)?;
            return Ok(ExitCode::SUCCESS);
        }
        output::print_screen(&text)?;
        (before, sampled_at) = (now, at);
    }
}

fn show_cluster(args: &TopArgs, meta: Option<String>, as_json: bool) -> anyhow::Result<ExitCode> {
    let selected = ClusterArgs::new(meta, args.data.clone(), args.certificates.clone());
    block_on(cluster::run(&selected, args.interval, as_json))
}

/// Two samples and the time between them.
struct Interval<'a> {
    before: &'a MetricSample,
    now: &'a MetricSample,
    seconds: f64,
}

impl Interval<'_> {
    /// The increase per second of all series whose names begin with `prefix`.
    fn rate(&self, prefix: &str) -> f64 {
        let sum = |numbers: &MetricSample| {
            let series = numbers.iter().filter(|(name, _)| name.starts_with(prefix));
            series.filter_map(|(_, value)| value.as_f64()).fold(0.0, |sum, value| sum + value)
        };
        (sum(self.now) - sum(self.before)).max(0.0) / self.seconds
    }

    /// Rate and mean duration from a histogram.
    fn calls(&self, histogram: &str) -> String {
        let (calls, seconds) = (self.rate(&format!("{histogram}_count")), self.rate(&format!("{histogram}_sum")));
        if calls > 0.0 { format!("{calls:.0}/s, {:.2} ms each", 1000.0 * seconds / calls) } else { "0/s".into() }
    }

    fn most_frequent(&self) -> String {
        let kinds = self.now.keys().filter_map(|name| {
            let kind = name.strip_prefix("operation_seconds_count")?.split('"').nth(1)?;
            Some((self.rate(name).round() as u64, kind))
        });
        let mut kinds: Vec<_> = kinds.filter(|(rate, _)| *rate > 0).collect();
        kinds.sort_unstable();
        kinds.iter().rev().take(3).map(|(rate, kind)| format!("{kind} {rate}/s")).collect::<Vec<_>>().join(", ")
    }
}

fn outages(now: &MetricSample) -> impl Iterator<Item = (&'static str, String)> {
    Dependency::ALL.into_iter().filter_map(|dependency| {
        let seconds = figure(now, &format!("{}_outage_seconds", dependency.name()));
        (seconds > 0.0).then(|| ("calls wait for", format!("{dependency}, for {seconds:.0} s")))
    })
}

fn show(before: &MetricSample, now: &MetricSample, time: Duration) -> output::Text {
    let number = |name: &str| now.get(name).and_then(Number::as_u64).unwrap_or(0);
    let bytes = |name: &str| size::show(number(name));
    let interval = Interval { before, now, seconds: time.as_secs_f64() };
    let rate = |name: &str| format!("{}/s", size::show(interval.rate(name) as u64));
    let errors = |name: &str| format!("{:.0}/s, {} in total", interval.rate(name), number(name));
    let (hits, misses) = (interval.rate("local_cache_hits_total"), interval.rate("local_cache_misses_total"));
    let level = ["enough", "low", "processes are stalled", "almost exhausted"];
    let group = match number("group_limit_bytes") {
        0 => "no limit".into(),
        limit => format!("{} of {}", bytes("group_used_bytes"), size::show(limit)),
    };
    let mut rows = vec![
        ("operations", interval.calls("operation_seconds")),
        ("most frequent", interval.most_frequent()),
        ("ended with EIO", errors("io_errors_total")),
        ("metadata calls", interval.calls("metadata_call_seconds")),
        ("metadata retries", errors("metadata_retries_total")),
        ("store calls", interval.calls("store_call_seconds")),
        ("store errors", errors("store_errors_total")),
        ("local cache", format!("{hits:.0} hits/s, {misses:.0} misses/s")),
        ("programs read", rate("read_bytes_total")),
        ("programs write", rate("written_bytes_total")),
        ("read from store", rate("fetched_bytes_total")),
        ("written to store", rate("stored_bytes_total")),
        ("on the staging disk", bytes("staging_bytes")),
        ("open files", format!("{}, {} with unsaved bytes", number("open_files"), number("uncommitted_files"))),
        ("buffers", format!("{} of {}", bytes("buffer_bytes"), bytes("buffer_limit_bytes"))),
        ("read-ahead", bytes("read_ahead_bytes")),
        ("host memory", level[(number("memory_level") as usize).min(3)].into()),
        ("free for programs", bytes("host_available_bytes")),
        ("control group", group),
    ];
    if now.contains_key("fuse_threads") {
        let [threads, arenas] = ["fuse_threads", "malloc_arenas"].map(number);
        rows.push(("threads", format!("{threads} for FUSE, with {arenas} malloc arenas")));
        let [kernel, bucket] = ["background_requests_limit", "bucket_requests_limit"].map(number);
        rows.push(("request limits", format!("{kernel} read-aheads, {bucket} to a bucket")));
        rows.push(("checksum cache", bytes("checksum_cache_bytes_limit")));
    }
    rows.extend(outages(now));
    if now.contains_key("cache_group_members") {
        let [members, failed] = ["cache_group_members", "cache_group_failed_members"].map(number);
        let per_byte = |missed: f64, read: f64| if read > 0.0 { missed / read } else { 0.0 };
        let lately = per_byte(interval.rate("cache_group_missed_bytes_total"), interval.rate("read_bytes_total"));
        let total = per_byte(number("cache_group_missed_bytes_total") as f64, number("read_bytes_total") as f64);
        rows.extend([
            (
                "cache group",
                format!(
                    "{}, {failed} silent, {}",
                    output::human::count(members, "member"),
                    bytes("cache_group_capacity_bytes")
                ),
            ),
            (
                "held for the group",
                format!("{}, {} pinned", bytes("cache_group_held_bytes"), bytes("cache_group_pinned_bytes")),
            ),
            ("hits in own pieces", rate("cache_group_own_bytes_total")),
            ("hits at other members", rate("cache_group_peer_bytes_total")),
            ("missed in the group", rate("cache_group_missed_bytes_total")),
            ("store bytes per byte", format!("{lately:.2}, {total:.2} in total")),
            ("sent to members", rate("cache_group_sent_bytes_total")),
        ]);
    }
    output::table(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_shown_as_rates() {
        let numbers = |read: u64| {
            let series = [
                ("read_bytes_total", read),
                ("memory_level", 2),
                ("operation_seconds_count{operation=\"open\"}", 250 * (read >> 20)),
                ("operation_seconds_count{operation=\"read\"}", 750 * (read >> 20)),
                ("operation_seconds_sum{operation=\"read\"}", read >> 20),
            ];
            MetricSample::from(series.map(|(name, value)| (name.to_owned(), value.into())))
        };
        let text = show(&numbers(1 << 20), &numbers(5 << 20), Duration::from_secs(2));
        let text = text.as_str();
        assert!(text.contains("programs read        2.0 MiB/s") && text.contains("stalled"), "{text}");
        assert!(text.contains("2000/s, 1.00 ms each") && text.contains("read 1500/s, open 500/s"), "{text}");
        assert!(metrics("/proc".as_ref()).unwrap_err().to_string().contains("not in a mount"));
    }
}
