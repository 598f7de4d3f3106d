//! Reads the `pando.*` attributes that describe a mount, also while its servers are down.
//!
//! Invariant: no name inside a mount is looked up, because that needs a server.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, bail};
use pando_client::pando_attributes::{FileOrigin, OUTAGE, PandoAttribute};
use pando_workflows::attributes;
use serde_json::Number;

/// A mount answers from its memory; one that takes longer is stopped or stuck.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(3);

/// Metric values by name, without the `pando_` prefix and without histogram buckets.
pub type MetricSample = BTreeMap<String, Number>;

/// The origin of the mount that contains `path`, which has the addresses of its cluster.
pub fn origin(path: &Path) -> io::Result<FileOrigin> {
    FileOrigin::parse(&read(path, PandoAttribute::Origin)?).map_err(io::Error::other)
}

/// The metrics of the mount that contains `path`.
pub fn metrics(path: &Path) -> anyhow::Result<MetricSample> {
    let text = match read(path, PandoAttribute::Metrics) {
        Err(error) if attributes::is_absent(&error) => bail!("{} is not in a mount of Pando", path.display()),
        result => result.with_context(|| format!("cannot ask the mount at {}", path.display()))?,
    };
    let text = String::from_utf8_lossy(&text);
    let lines = text.lines().filter_map(|line| line.strip_prefix("pando_")?.split_once(' '));
    let lines = lines.filter(|(name, _)| !name.contains("_bucket{"));
    Ok(lines.filter_map(|(name, value)| Some((name.to_owned(), value.parse().ok()?))).collect())
}

/// A value of a sample, or 0 if the mount lacks that series.
pub fn figure(sample: &MetricSample, name: &str) -> f64 {
    sample.get(name).and_then(Number::as_f64).unwrap_or(0.0)
}

/// Why calls on the mount that contains `path` wait, if a shard is down.
pub fn outage(path: &Path) -> Option<String> {
    String::from_utf8(read_name(path, OUTAGE).ok()?).ok().filter(|cause| !cause.is_empty())
}

fn read(path: &Path, attribute: PandoAttribute) -> io::Result<Vec<u8>> {
    read_name(path, attribute.system_name().unwrap_or(attribute.name()))
}

fn read_name(path: &Path, name: &'static str) -> io::Result<Vec<u8>> {
    let path = enclosing(path).map_or_else(|| path.to_owned(), |(point, _)| point);
    let (sender, answer) = mpsc::sync_channel(1);
    std::thread::Builder::new().spawn(move || sender.send(attributes::read(&path, name)).ok())?;
    answer.recv_timeout(ANSWER_TIME_MAX).map_err(|_| io::Error::other("its process does not answer"))?
}

/// Mount point and source of the Pando mount that contains `path`. Reads only the mount table.
#[cfg(feature = "mount")]
pub fn enclosing(path: &Path) -> Option<(PathBuf, String)> {
    pando_client_fuse::mount_table::enclosing(path).map(|mount| (mount.point, mount.source))
}

/// Mount point and source of all Pando mounts.
#[cfg(feature = "mount")]
pub fn all() -> Vec<(PathBuf, String)> {
    let table = pando_client_fuse::mount_table::table_of("self").unwrap_or_default();
    table.into_iter().filter(|mount| mount.is_pando()).map(|mount| (mount.point, mount.source)).collect()
}

#[cfg(not(feature = "mount"))]
pub fn all() -> Vec<(PathBuf, String)> {
    Vec::new()
}

#[cfg(not(feature = "mount"))]
pub fn enclosing(_: &Path) -> Option<(PathBuf, String)> {
    None
}
