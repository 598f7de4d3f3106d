//! Prints the state of a cluster's backup.

use pando_client::FeatureLevel;
use pando_client::backup_settings::BackupKeep;
use pando_client::report::FullReport;
use serde_json::{Value, json};

use super::human::{age_seconds, count, span, timestamp};
use super::size;

/// Null for a tenant, and below the feature level of backups.
pub fn as_value(report: &FullReport) -> Value {
    let Some(figures) = report.backup else { return Value::Null };
    let settings = &report.shard_map.backup;
    let newest = figures.points.and_then(|points| points.newest);
    json!({
        "enabled": settings.keep != BackupKeep::Off,
        "store": settings.store.as_ref().map_or(&report.mount.object_store, |store| &store.url),
        "keep_seconds": settings.keep.time().as_secs(),
        "points": figures.points.map(|points| points.count),
        "oldest": figures.points.and_then(|points| points.oldest).map(timestamp),
        "newest": newest.map(timestamp),
        "age_seconds": newest.map(age_seconds),
        "held_bytes": held_bytes(report),
        "accepted": !settings.is_unaccepted,
        "scrub_rate": settings.scrub_rate,
    })
}

/// The deleted bytes that restore points hold, if all shards have reported.
pub fn held_bytes(report: &FullReport) -> Option<u64> {
    if report.is_complete() { Some(report.backup?.held_bytes) } else { None }
}

pub fn as_line(report: &FullReport) -> Option<String> {
    if report.level < FeatureLevel::BACKUPS {
        return Some("none before `pando cluster upgrade`".into());
    }
    let figures = report.backup?;
    let keep = report.shard_map.backup.keep;
    if keep == BackupKeep::Off {
        return Some("off".into());
    }
    let Some(newest) = figures.points?.newest else { return Some("no restore point yet".into()) };
    let points = count(figures.points?.count, "restore point");
    let mut line = format!("{} ago; {points}, kept for {}", span(age_seconds(newest)), span(keep.time().as_secs()));
    if let Some(store) = &report.shard_map.backup.store {
        line += &format!(" in {}", store.url);
    }
    if let Some(bytes) = held_bytes(report) {
        line += &format!("; {} of deleted files held", size::show(bytes));
    }
    Some(line)
}

/// What a server says when it has founded a cluster.
#[cfg(feature = "server")]
pub fn token_notice(file: &std::path::Path) -> String {
    format!(
        "this is a new cluster; keep a copy of {} on another machine, because only this token opens its backup",
        super::escape::shell(file)
    )
}
