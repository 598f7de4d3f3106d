//! Reads the `pando.*` attributes that describe a mount, also while its servers are down.
//!
//! The functions take the mount point, because looking up a name inside a mount needs a server.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use pando_types::pando_attributes::{FileOrigin, OUTAGE, PandoAttribute, WAITS};
use serde_json::Number;

use crate::attributes;

/// A mount answers from its memory; one that takes longer is stopped or stuck.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(3);

/// Metric values by name, without the `pando_` prefix and without histogram buckets.
pub type MetricSample = BTreeMap<String, Number>;

/// The origin of a mount, which has the addresses of its cluster.
pub fn origin(point: &Path) -> io::Result<FileOrigin> {
    FileOrigin::parse(&read(point, PandoAttribute::Origin)?).map_err(io::Error::other)
}

pub fn metrics(point: &Path) -> io::Result<MetricSample> {
    let text = read(point, PandoAttribute::Metrics)?;
    let text = String::from_utf8_lossy(&text);
    let lines = text.lines().filter_map(|line| line.strip_prefix("pando_")?.split_once(' '));
    let lines = lines.filter(|(name, _)| !name.contains("_bucket{"));
    Ok(lines.filter_map(|(name, value)| Some((name.to_owned(), value.parse().ok()?))).collect())
}

/// A value of a sample, or 0 if the mount lacks that series.
pub fn figure(sample: &MetricSample, name: &str) -> f64 {
    sample.get(name).and_then(Number::as_f64).unwrap_or(0.0)
}

/// Why calls on a mount wait, if a shard is down.
pub fn outage(point: &Path) -> Option<String> {
    String::from_utf8(read_name(point, OUTAGE).ok()?).ok().filter(|cause| !cause.is_empty())
}

/// A sentence for each thing that calls on a mount wait for.
pub fn waits(point: &Path) -> Vec<String> {
    String::from_utf8_lossy(&read_name(point, WAITS).unwrap_or_default()).lines().map(str::to_owned).collect()
}

fn read(point: &Path, attribute: PandoAttribute) -> io::Result<Vec<u8>> {
    read_name(point, attribute.system_name().unwrap_or(attribute.name()))
}

fn read_name(point: &Path, name: &'static str) -> io::Result<Vec<u8>> {
    let point = point.to_owned();
    let (sender, answer) = mpsc::sync_channel(1);
    std::thread::Builder::new().spawn(move || sender.send(attributes::read(&point, name)).ok())?;
    answer.recv_timeout(ANSWER_TIME_MAX).map_err(|_| io::Error::other("its process does not answer"))?
}
