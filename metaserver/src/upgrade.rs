//! `pando cluster upgrade`: raises the feature level once every node's program knows a higher one.
//!
//! Runs on the leader of shard 0. Not here: how the level spreads (`cluster/level.rs`).
//! Invariants: a refusal changes nothing. After the check, an interrupted raise still reaches all
//! nodes, and may be repeated.

use pando_types::report::FullReport;
use pando_types::{Errno, FeatureLevel, FsError, ShardId};

use crate::node::LocalNode;
use crate::placement::map::refused;
use crate::status;

/// Returns the new level, after every node has recorded it.
pub(crate) async fn raise_level(node: &LocalNode) -> Result<FeatureLevel, FsError> {
    let root = node.leading_replica(ShardId(0))?;
    // Confirms that this node leads, and so has the newest list of nodes.
    root.read(|_| Ok(())).await?;
    let level = next_level(&status::collect(node).await?).map_err(|why| refused(Errno::EBUSY, &why))?;
    node.cluster.level.raise(level)?;
    root.enter_level(level).await.map_err(|error| FsError::unavailable(error.to_string()))?;
    // Asking a node for its report raises it. The other shards rise with their next entries.
    let report = status::collect(node).await?;
    match report.nodes.iter().find(|other| report.levels.get(&other.id).is_none_or(|levels| levels.present < level)) {
        Some(other) => Err(FsError::unavailable(format!("node {} has not recorded level {level} yet", other.id))),
        None => Ok(level),
    }
}

/// The highest level that all nodes know, or a sentence that names the node that is in the way.
fn next_level(report: &FullReport) -> Result<FeatureLevel, String> {
    let present = report.level;
    if let Some(other) = report.nodes.iter().find(|other| !report.levels.contains_key(&other.id)) {
        let id = other.id;
        let fault = match report.incompatible.contains(&id) {
            true => "runs a version that cannot take part; upgrade Pando there".to_owned(),
            false => format!("does not report its version; start it, or `pando node remove {id}`"),
        };
        return Err(format!("the feature level stays {present}, because node {id} {fault}"));
    }
    let highest = report.levels.values().map(|levels| levels.max).max().unwrap_or(present);
    match report.levels.iter().min_by_key(|(_, levels)| levels.max) {
        Some((id, levels)) if levels.max <= present && levels.max < highest => Err(format!(
            "the feature level stays {present}, because node {id} runs Pando {}, which does not know level {}; \
             upgrade Pando there",
            report.versions.get(id).map_or("", String::as_str),
            present.0 + 1,
        )),
        lowest => Ok(lowest.map_or(present, |(_, levels)| levels.max)),
    }
}
