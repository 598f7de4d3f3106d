//! `pando gc [META]`: collects unreferenced data without waiting for the background collector.

use std::process::ExitCode;
use std::time::Duration;

use pando_client::backup::BackupFigures;
use serde_json::json;

use crate::cluster::lost_staging::give_up;
use crate::cluster::{AdminConnection, ClusterArgs};
use crate::output::human::count;
use crate::output::{self, size, time};

/// Delete unreferenced data immediately instead of in the background
#[derive(Debug, clap::Args)]
pub struct GcArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Time limit
    #[arg(long, alias = "time-max", value_name = "TIME", value_parser = time::parse_limit)]
    #[arg(default_value = "1h", env = "PANDO_GC_TIMEOUT")]
    timeout: Duration,
    /// Declare a staging directory lost, using its name in `pando status`; files whose data was
    /// only there become unreadable
    #[arg(long, value_name = "HOST:FOLDER", env = "PANDO_GC_GIVE_UP")]
    give_up: Option<String>,
    /// Also delete the unsaved data and unlinked files of mounts whose sessions have expired; a
    /// mount that is only cut off loses them
    #[arg(long)]
    include_silent_mounts: bool,
}

pub async fn run(args: &GcArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let connection = AdminConnection::open_or_start(&args.cluster).await?;
    if let Some(location) = &args.give_up {
        let given_up = give_up(&connection, location).await;
        if let Err(error) = given_up {
            connection.close().await?;
            return Err(error);
        }
    }
    let collect = async {
        if args.include_silent_mounts {
            connection.meta.forget_silent_clients().await?;
        }
        connection.meta.collect(args.timeout).await
    };
    let before = backup_figures(&connection).await;
    let collected = connection.watch(collect).await;
    let after = backup_figures(&connection).await;
    connection.close().await?;
    let collected = collected?;
    let given_up =
        after.points.unwrap_or_default().collected.saturating_sub(before.points.unwrap_or_default().collected);
    let json = json!({
        "orphans": collected.orphans,
        "dead_segments": collected.dead_segments,
        "leaked_segments": collected.leaked_segments,
        "objects": collected.objects,
        "restore_points_given_up": given_up,
        "held_bytes": after.held_bytes,
    });
    let text = format!(
        "{} checked; deleted {}, {}, {}",
        count(collected.objects, "object"),
        count(collected.orphans, "orphaned inode"),
        count(collected.dead_segments, "dead segment"),
        count(collected.leaked_segments, "leaked segment")
    );
    let mut text = output::Text::from_iter([text]);
    if given_up > 0 {
        text.push(&format!(
            "gave up {} that held deleted bytes; set `backup_keep` to prevent that",
            count(given_up, "restore point")
        ));
    }
    if after.held_bytes > 0 {
        text.push(&format!(
            "{} stay for restore points: they have a keep time, are being read, wait for the upload of staged data, \
             or no newer one can be made",
            size::show(after.held_bytes)
        ));
    }
    output::print(as_json, &json, text)?;
    Ok(ExitCode::SUCCESS)
}

async fn backup_figures(connection: &AdminConnection) -> BackupFigures {
    connection.meta.full_report().await.ok().and_then(|report| report.backup).unwrap_or_default()
}
