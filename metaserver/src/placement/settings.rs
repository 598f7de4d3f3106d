//! Changes the settings by which the cluster heals, grows and shrinks.

use pando_types::limits::SHARDS_MAX;
use pando_types::placement::{PlacementChange, PlacementSettings};
use pando_types::shard_map::ShardMap;
use pando_types::{Errno, FeatureLevel, FsError, ShardId, Timestamp};

use super::map::{change_map, refused};
use crate::node::LocalNode;

/// A shorter silence may be an election, or one late answer.
const HEAL_SECONDS_MIN: u32 = 3;
/// The size of one chunk of an image. A smaller size or rate is probably a missing unit.
const BYTES_MIN: u64 = 1 << 20;
const NODE_OPS_MIN: u32 = 16;

pub(super) fn require_level(node: &LocalNode, action: &str) -> Result<(), FsError> {
    let level = node.cluster.level.present();
    if level < FeatureLevel::ELASTICITY {
        return Err(refused(Errno::EOPNOTSUPP, &FeatureLevel::ELASTICITY.needed_for(action, level)));
    }
    Ok(())
}

/// Applies all changes or none, on the leader of shard 0.
pub(crate) async fn configure(node: &LocalNode, changes: Vec<PlacementChange>) -> Result<ShardMap, FsError> {
    let root = node.leading_replica(ShardId(0))?;
    require_level(node, "this setting")?;
    change_map(node, &root, |map| {
        let settings = &mut map.placement.settings;
        let before = *settings;
        for change in &changes {
            apply(settings, *change, node.cluster.clock.now());
        }
        check(settings).map_err(|why| refused(Errno::EINVAL, &why))?;
        Ok(*settings != before)
    })
    .await
}

fn apply(settings: &mut PlacementSettings, change: PlacementChange, now: Timestamp) {
    match change {
        PlacementChange::HealAfter(seconds) => settings.heal_after_seconds = seconds,
        PlacementChange::Maintenance(seconds) => {
            settings.maintenance_end = seconds.map(|seconds| now.0 / 1_000_000_000 + i64::from(seconds));
        }
        PlacementChange::MergeAfter(seconds) => settings.merge_after_seconds = seconds,
        PlacementChange::ShardsMin(count) => settings.shards_min = count,
        PlacementChange::ShardBytes(bytes) => settings.shard_bytes = bytes,
        PlacementChange::NodeOps(ops) => settings.node_ops = ops,
        PlacementChange::NodeBytes(bytes) => settings.node_bytes = bytes,
        PlacementChange::MoveRate(rate) => settings.move_rate = rate,
    }
}

fn check(settings: &PlacementSettings) -> Result<(), String> {
    if settings.heal_after_seconds.is_some_and(|seconds| seconds < HEAL_SECONDS_MIN) {
        return Err(format!("--heal-after must be at least {HEAL_SECONDS_MIN}s, or off"));
    }
    if settings.merge_after_seconds == Some(0) {
        return Err("--merge-after must be at least 1s, or off".into());
    }
    if !(1..=SHARDS_MAX / 4).contains(&(settings.shards_min as usize)) {
        return Err(format!("--shards-min must be from 1 to {}", SHARDS_MAX / 4));
    }
    if settings.node_ops < NODE_OPS_MIN {
        return Err(format!("--node-ops must be at least {NODE_OPS_MIN}"));
    }
    let sizes =
        [("shard-size", settings.shard_bytes), ("node-size", settings.node_bytes), ("move-rate", settings.move_rate)];
    match sizes.into_iter().find(|(_, bytes)| *bytes < BYTES_MIN) {
        Some((flag, _)) => Err(format!("--{flag} must be at least 1M")),
        None => Ok(()),
    }
}
