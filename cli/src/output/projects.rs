//! Quotas and QoS policies as tables and as JSON, for `pando quota` and `pando qos`.

use std::time::{SystemTime, UNIX_EPOCH};

use pando_client::project::{Amount, Limit, ProjectReport, QosPolicy};
use pando_workflows::project::{DirectoryProjects, ListedProject};
use serde_json::{Value, json};

use crate::output::{self, Text, escape, human, size};

/// The path of a project's root, for a table.
pub fn name(project: &ListedProject) -> String {
    project.path.as_ref().map_or_else(|| format!("(inode {})", project.report.id), escape::name)
}

/// Adds the keys that identify a project to a JSON object.
pub fn with_identity(mut object: Value, ListedProject { path, report }: &ListedProject) -> Value {
    // Ids are text: many JSON readers round integers above 2^53.
    object["inode"] = report.id.to_string().into();
    object["tenant"] = json!(report.project.tenant.as_ref().map(ToString::to_string));
    object["directory"] = Value::Null;
    path.iter().fold(object, |object, path| output::with_name(object, "directory", path))
}

pub fn amount_value(amount: Amount) -> Value {
    json!({ "bytes": amount.bytes, "inodes": amount.inodes })
}

/// The settings of one kind that apply to a directory: `{"directory", KEY, "inherited"}`.
pub fn applying_value(found: &DirectoryProjects, key: &str, value: fn(&ListedProject) -> Value) -> Value {
    let object =
        json!({ key: found.own.as_ref().map(value), "inherited": found.above.iter().map(value).collect::<Value>() });
    output::with_name(object, "directory", &found.path)
}

/// Whether a project is a tree on its way into another project.
pub fn is_moving(report: &ProjectReport) -> bool {
    report.project.moving.is_some() || !report.project.has_settings()
}

pub fn quota_value(project: &ListedProject) -> Value {
    let (report, quota) = (&project.report, project.report.project.quota);
    let limit = |used: u64, limit: Limit| {
        json!({
            "used": used,
            "soft": limit.soft,
            "hard": limit.hard,
            "above_soft": limit.soft.is_some_and(|soft| used > soft),
            "grace_left_seconds": grace_left_seconds(limit, quota.grace_seconds),
        })
    };
    let object = json!({
        "bytes": limit(report.used.bytes, quota.bytes),
        "inodes": limit(report.used.inodes, quota.inodes),
        "grace_seconds": quota.is_set().then_some(quota.grace_seconds),
        "counting": report.project.state.is_counting(),
        "moving": is_moving(report),
    });
    with_identity(object, project)
}

/// The time until a soft limit is hard, once the servers have seen it passed.
fn grace_left_seconds(limit: Limit, grace_seconds: u64) -> Option<u64> {
    let excess = limit.excess?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let passed = now.saturating_sub(excess.since.0.max(0).unsigned_abs() / 1_000_000_000);
    Some(if excess.is_expired { 0 } else { grace_seconds.saturating_sub(passed) })
}

/// A row for each project, and below them a line for each thing that needs attention.
pub fn quota_table<'a>(projects: impl Iterator<Item = &'a ListedProject>) -> Text {
    let mut rows = vec![["bytes", "soft", "hard", "inodes", "soft", "hard", "directory"].map(str::to_owned)];
    let mut notes = Vec::new();
    for project in projects {
        let (used, quota) = (project.report.used, project.report.project.quota);
        let (bytes, inodes) =
            (|limit| or_dash(limit, size::show), |limit| or_dash(limit, |count: u64| count.to_string()));
        rows.push([
            size::show(used.bytes),
            bytes(quota.bytes.soft),
            bytes(quota.bytes.hard),
            used.inodes.to_string(),
            inodes(quota.inodes.soft),
            inodes(quota.inodes.hard),
            name_with_tenant(project),
        ]);
        notes.extend(quota_notes(&project.report).map(|note| format!("{} {note}", name(project))));
    }
    let mut text = output::columns(&rows);
    text.push(notes.iter().collect::<Text>());
    text
}

fn quota_notes(report: &ProjectReport) -> impl Iterator<Item = String> {
    let (used, quota, inodes) = (report.used, report.project.quota, human::count(report.used.inodes, "inode"));
    let progress = match (is_moving(report), report.project.state.is_counting()) {
        (true, _) => Some(format!("is being moved to another quota or tenant: {inodes} counted so far")),
        (false, true) => Some(format!("is being counted: {inodes} so far")),
        (false, false) => None,
    };
    let excess = move |(unit, used, limit): (&str, u64, Limit)| {
        let left = grace_left_seconds(limit, quota.grace_seconds).unwrap_or(quota.grace_seconds);
        if limit.in_force().is_some_and(|limit| used > limit) {
            let kind = if limit.in_force() == limit.hard { "hard" } else { "soft" };
            return Some(format!("is above its {kind} limit on {unit}: growth is refused, deleting is not"));
        }
        let is_above = limit.soft.is_some_and(|soft| used > soft);
        is_above.then(|| format!("is above its soft limit on {unit}: {} of grace left", human::span(left)))
    };
    let limits = [("bytes", used.bytes, quota.bytes), ("inodes", used.inodes, quota.inodes)];
    progress.into_iter().chain(limits.into_iter().filter_map(excess))
}

pub fn qos_value(project: &ListedProject) -> Value {
    let QosPolicy { ops, read_bytes, write_bytes, weight, reserve } = project.report.project.qos;
    with_identity(
        json!({ "ops": ops, "read": read_bytes, "write": write_bytes, "weight": weight, "reserve": reserve }),
        project,
    )
}

pub fn qos_table<'a>(projects: impl Iterator<Item = &'a ListedProject>) -> Text {
    let heading = ["ops/s", "read/s", "write/s", "weight", "reserve", "directory"].map(str::to_owned);
    let rows = projects.map(|project| {
        let QosPolicy { ops, read_bytes, write_bytes, weight, reserve } = project.report.project.qos;
        let [ops, weight, reserve] = [ops, weight, reserve].map(|count| or_dash(count, |count| count.to_string()));
        [
            ops,
            or_dash(read_bytes, size::show),
            or_dash(write_bytes, size::show),
            weight,
            reserve,
            name_with_tenant(project),
        ]
    });
    output::columns(&std::iter::once(heading).chain(rows).collect::<Vec<_>>())
}

fn name_with_tenant(project: &ListedProject) -> String {
    let tenant = project.report.project.tenant.as_ref().map(|tenant| format!(" (tenant {tenant})"));
    name(project) + &tenant.unwrap_or_default()
}

fn or_dash<T>(value: Option<T>, show: impl FnOnce(T) -> String) -> String {
    value.map_or_else(|| "-".into(), show)
}
