//! `pando cluster set|maintenance`: the settings of a running cluster.

use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use pando_client::backup_settings::{BackupChange, BackupSettings};
use pando_client::placement::{PlacementChange, PlacementSettings};
use serde_json::{Value, json};

use super::backup_settings::{self, BackupFlags};
use crate::cluster::{AdminConnection, ClusterArgs, UsageError};
use crate::output::{self, Text, human, size, time};

#[derive(Debug, clap::Args)]
pub(super) struct PlacementFlags {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Rebuild the replicas of a node that has not responded for this long, or `off`
    /// [initially: 10m]
    #[arg(long, value_name = "TIME", value_parser = SecondsOrOff::parse, env = "PANDO_CLUSTER_HEAL_AFTER")]
    heal_after: Option<SecondsOrOff>,
    /// Merge shards and spread directories that have had little metadata and load for this long, or
    /// `off` [initially: 1h]
    #[arg(long, value_name = "TIME", value_parser = SecondsOrOff::parse, env = "PANDO_CLUSTER_MERGE_AFTER")]
    merge_after: Option<SecondsOrOff>,
    /// Keep at least this many shards [initially: 1]
    #[arg(long, value_name = "COUNT", env = "PANDO_CLUSTER_SHARDS_MIN")]
    shards_min: Option<u32>,
    /// Split a shard that has more metadata than this [initially: 4G]
    #[arg(long, value_name = "SIZE", value_parser = size::parse, env = "PANDO_CLUSTER_SHARD_SIZE")]
    shard_size: Option<u64>,
    /// Metadata operations per second (IOPS) that one node can serve [initially: 50000]
    #[arg(long, value_name = "COUNT", env = "PANDO_CLUSTER_NODE_OPS")]
    node_ops: Option<u32>,
    /// Amount of metadata that one node can hold [initially: 256G]
    #[arg(long, value_name = "SIZE", value_parser = size::parse, env = "PANDO_CLUSTER_NODE_SIZE")]
    node_size: Option<u64>,
    /// Bytes per second that one node sends to new replicas [initially: 100M]
    #[arg(long, value_name = "RATE", value_parser = size::parse_rate, env = "PANDO_CLUSTER_MOVE_RATE")]
    move_rate: Option<u64>,
    #[command(flatten)]
    backup: BackupFlags,
}

#[derive(Debug, clap::Args)]
pub(super) struct MaintenanceArgs {
    /// Duration of the maintenance, like `2h`; `off` ends it
    #[arg(value_name = "TIME")]
    time: String,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Debug, Clone, Copy)]
struct SecondsOrOff(Option<u32>);

impl SecondsOrOff {
    fn parse(text: &str) -> Result<SecondsOrOff, String> {
        if ["off", "none", "never"].contains(&text.trim().to_ascii_lowercase().as_str()) {
            return Ok(SecondsOrOff(None));
        }
        let seconds = u32::try_from(time::parse(text)?.as_secs()).map_err(|_| "give a time of at most 100 years")?;
        Ok(SecondsOrOff(Some(seconds)))
    }
}

pub(super) async fn set(flags: &PlacementFlags, as_json: bool) -> anyhow::Result<ExitCode> {
    let changes = [
        flags.heal_after.map(|time| PlacementChange::HealAfter(time.0)),
        flags.merge_after.map(|time| PlacementChange::MergeAfter(time.0)),
        flags.shards_min.map(PlacementChange::ShardsMin),
        flags.shard_size.map(PlacementChange::ShardBytes),
        flags.node_ops.map(PlacementChange::NodeOps),
        flags.node_size.map(PlacementChange::NodeBytes),
        flags.move_rate.map(PlacementChange::MoveRate),
    ];
    let backup_change = flags.backup.change()?;
    let connection = AdminConnection::open(&flags.cluster).await?;
    let changed = async {
        let placement = connection.meta.configure_placement(changes.into_iter().flatten().collect());
        anyhow::Ok((connection.watch(placement).await?, configure_backup(&connection, backup_change).await?))
    };
    let changed = changed.await;
    connection.close().await?;
    let (placement, backup) = changed?;
    let mut value = as_value(&placement);
    backup_settings::add_keys(&backup, &mut value);
    output::print(as_json, &value, table(&placement, &backup))?;
    Ok(ExitCode::SUCCESS)
}

async fn configure_backup(connection: &AdminConnection, change: BackupChange) -> anyhow::Result<BackupSettings> {
    let before = *connection.watch(connection.meta.shard_map()).await?.backup;
    if change == BackupChange::default() {
        return Ok(before);
    }
    let after = connection.watch(connection.meta.configure_backup(change)).await?;
    if let Some(cost) = backup_settings::cost(&before, &after) {
        output::report(&cost);
    }
    Ok(after)
}

pub(super) async fn announce_maintenance(args: &MaintenanceArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let (cluster, time) = args.cluster.with_directory(&args.time);
    let time = SecondsOrOff::parse(time).map_err(|why| anyhow::Error::msg(UsageError(format!("TIME: {why}"))))?;
    let settings = configure(&cluster, vec![PlacementChange::Maintenance(time.0)]).await?;
    let text = match maintenance_end(&settings) {
        Some(end) => format!("nodes that are down keep their replicas until {end}"),
        None => "maintenance has ended".into(),
    };
    output::print(as_json, &as_value(&settings), &text)?;
    Ok(ExitCode::SUCCESS)
}

async fn configure(cluster: &ClusterArgs, changes: Vec<PlacementChange>) -> anyhow::Result<PlacementSettings> {
    let connection = AdminConnection::open(cluster).await?;
    let settings = connection.watch(connection.meta.configure_placement(changes)).await;
    connection.close().await?;
    settings
}

fn maintenance_end(settings: &PlacementSettings) -> Option<String> {
    let end = SystemTime::UNIX_EPOCH + Duration::from_secs(settings.maintenance_end?.try_into().ok()?);
    (end > SystemTime::now()).then(|| human::date(end))
}

fn table(settings: &PlacementSettings, backup: &BackupSettings) -> Text {
    let span = |seconds: Option<u32>| seconds.map_or("off".into(), |seconds| human::span(seconds.into()));
    let mut rows = vec![
        ("heal-after", span(settings.heal_after_seconds)),
        ("merge-after", span(settings.merge_after_seconds)),
        ("shards-min", settings.shards_min.to_string()),
        ("shard-size", size::show(settings.shard_bytes)),
        ("node-ops", settings.node_ops.to_string()),
        ("node-size", size::show(settings.node_bytes)),
        ("move-rate", format!("{}/s", size::show(settings.move_rate))),
        ("maintenance", maintenance_end(settings).map_or("off".into(), |end| format!("until {end}"))),
    ];
    rows.extend(backup_settings::rows(backup));
    output::table(&rows)
}

fn as_value(settings: &PlacementSettings) -> Value {
    json!({
        "heal_after_seconds": settings.heal_after_seconds,
        "merge_after_seconds": settings.merge_after_seconds,
        "shards_min": settings.shards_min,
        "shard_size": settings.shard_bytes,
        "node_ops": settings.node_ops,
        "node_size": settings.node_bytes,
        "move_rate": settings.move_rate,
        "maintenance_until": maintenance_end(settings),
    })
}
