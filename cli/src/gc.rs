//! `pando gc [META]`: collects unreferenced data without waiting for the background collector.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::address::{Connection, Which};
use crate::human::count;
use crate::{escape, output};

/// A mount tells the servers within 2 s if they do not know what it has.
const OBJECTION_TIME: Duration = Duration::from_secs(5);

/// Delete unreferenced data immediately instead of in the background
#[derive(Debug, clap::Args)]
pub struct Gc {
    #[command(flatten)]
    which: Which,
    /// Time limit in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 3600, env = "PANDO_GC_TIMEOUT")]
    timeout: u64,
    /// Give up the staged data of a lost machine, named as in `pando status`; files that need this
    /// data become unreadable
    #[arg(long, value_name = "HOST:FOLDER", env = "PANDO_GC_GIVE_UP")]
    give_up: Option<String>,
}

pub async fn run(args: &Gc, as_json: bool) -> anyhow::Result<ExitCode> {
    let connection = Connection::open_or_start(&args.which).await?;
    if let Some(place) = &args.give_up {
        let given_up = give_up(&connection, place).await;
        if let Err(error) = given_up {
            connection.close().await?;
            return Err(error);
        }
    }
    let collected = connection.watch(connection.meta.collect(Duration::from_secs(args.timeout))).await;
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

async fn give_up(connection: &Connection, place: &str) -> anyhow::Result<()> {
    let staged = connection.watch(connection.meta.staged()).await?;
    let lost: Vec<_> = staged.into_iter().filter(|(_, at)| escape::line(at) == escape::line(place)).collect();
    anyhow::ensure!(!lost.is_empty(), "no data is staged on {place}; `pando status` lists the locations");
    for (session, _) in lost {
        connection.watch(connection.meta.stage(session, None)).await?;
    }
    let until = Instant::now() + OBJECTION_TIME;
    while Instant::now() < until {
        tokio::time::sleep(OBJECTION_TIME / 10).await;
        let staged = connection.watch(connection.meta.staged()).await?;
        let is_back = staged.iter().any(|(_, at)| escape::line(at) == escape::line(place));
        anyhow::ensure!(!is_back, "the mount that uses {place} is alive and uploading; nothing was given up");
    }
    Ok(())
}
