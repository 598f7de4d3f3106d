//! `pando gc [META]`: collects unreferenced data without waiting for the background collector.

use std::process::ExitCode;
use std::time::Duration;

use serde_json::json;

use crate::cluster::lost_staging::give_up;
use crate::cluster::{AdminConnection, ClusterArgs};
use crate::output::human::count;
use crate::output::{self, time};

/// Delete unreferenced data immediately instead of in the background
#[derive(Debug, clap::Args)]
pub struct GcArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Time limit
    #[arg(long, alias = "time-max", value_name = "TIME", value_parser = time::parse_limit)]
    #[arg(default_value = "1h", env = "PANDO_GC_TIMEOUT")]
    timeout: Duration,
    /// Declare a staging directory lost, named as in `pando status`; files whose bytes were only
    /// there become unreadable
    #[arg(long, value_name = "HOST:FOLDER", env = "PANDO_GC_GIVE_UP")]
    give_up: Option<String>,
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
    let collected = connection.watch(connection.meta.collect(args.timeout)).await;
    connection.close().await?;
    let collected = collected?;
    let json = json!({
        "orphans": collected.orphans,
        "dead_segments": collected.dead_segments,
        "leaked_segments": collected.leaked_segments,
        "objects": collected.objects,
    });
    let text = format!(
        "{} checked; deleted {}, {}, {}",
        count(collected.objects, "object"),
        count(collected.orphans, "orphaned inode"),
        count(collected.dead_segments, "dead segment"),
        count(collected.leaked_segments, "leaked segment")
    );
    output::print(as_json, &json, &text)?;
    Ok(ExitCode::SUCCESS)
}
