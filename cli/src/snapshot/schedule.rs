//! `pando snapshot schedule`: sets, ends and lists the snapshot schedules of a directory.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, anyhow, bail, ensure};
use pando_client::{FileName, Meta, Schedule as Stored, Timestamp};
use serde_json::json;

use super::snapshots;
use crate::output;
use crate::place::{Place, must_be_writable};
use crate::tls::Certificates;

/// Snapshots that are kept unless something else is said.
const KEEP: u32 = 24;

#[derive(Debug, clap::Args)]
pub struct Schedule {
    /// A directory in a mount
    directory: PathBuf,
    /// Interval between snapshots, like 15m, 1h or 1day
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, env = "PANDO_SNAPSHOT_EVERY")]
    every: Option<Duration>,
    /// Number of snapshots to keep; older ones are deleted [default: 24, or the current value]
    #[arg(long, value_name = "N", requires = "every", value_parser = clap::value_parser!(u32).range(1..=4096), env = "PANDO_SNAPSHOT_KEEP")]
    keep: Option<u32>,
    /// Name of the schedule and prefix of its snapshots; a directory may have several schedules
    #[arg(long, value_name = "NAME", default_value = "scheduled", env = "PANDO_SNAPSHOT_NAME")]
    name: String,
    /// End the schedule, and keep its snapshots
    #[arg(long, conflicts_with = "every", env = "PANDO_SNAPSHOT_END")]
    end: bool,
    #[command(flatten)]
    certificates: Certificates,
}

pub async fn run(args: &Schedule, as_json: bool) -> anyhow::Result<()> {
    let directory = args.directory.canonicalize().with_context(|| args.directory.display().to_string())?;
    let top = Place::find(&directory, &args.certificates).await?;
    let done = match (args.every, args.end) {
        (Some(every), _) => set(&top, &directory, args.name.as_bytes(), every, args.keep).await,
        (None, true) => end(&top, &directory, args.name.as_bytes()).await,
        (None, false) => Ok(()),
    };
    let schedules = of(&top.meta, &top).await;
    top.meta.close().await;
    done?;
    let schedules = schedules?;
    let rows = schedules.iter().map(|schedule| {
        let every = humantime::format_duration(Duration::from_secs(schedule.every.into())).to_string();
        [schedule.name.to_string(), every, schedule.keep.to_string()]
    });
    let rows: Vec<[String; 3]> = [["schedule", "every", "kept"].map(str::to_owned)].into_iter().chain(rows).collect();
    let values = schedules
        .iter()
        .map(|schedule| json!({ "name": schedule.name.to_string(), "every": schedule.every, "keep": schedule.keep }));
    output::print(as_json, &json!({ "schedules": values.collect::<Vec<_>>() }), output::columns(&rows))
}

/// The schedules of a directory.
pub async fn of(meta: &Meta, top: &Place) -> anyhow::Result<Vec<Stored>> {
    let mut schedules = meta.schedules().await.map_err(|e| anyhow!(e))?;
    schedules.retain(|schedule| schedule.directory == top.inode);
    Ok(schedules)
}

/// Begins a schedule, or changes it. The first snapshot is made at once: as long as a directory has
/// a schedule it has one, and is not removed.
pub async fn set(top: &Place, directory: &Path, name: &[u8], every: Duration, keep: Option<u32>) -> anyhow::Result<()> {
    must_be_writable(directory)?;
    let every = u32::try_from(every.as_secs()).ok().filter(|seconds| *seconds > 0);
    let every = every.context("a snapshot is made once a second at most; say how often with --every, like 1h")?;
    let name = FileName::new(name).map_err(|_| anyhow!("a schedule cannot be called {}", name.escape_ascii()))?;
    let known = of(&top.meta, top).await?.into_iter().find(|known| known.name == name);
    let keep = keep.or(known.as_ref().map(|known| known.keep)).unwrap_or(KEEP);
    let schedule = Stored { directory: top.inode, name, every, keep };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let first = schedule.name_at(Timestamp(now.as_nanos() as i64)).context("that name is too long")?;
    let path = snapshots(directory)?.join(OsStr::from_bytes(first.as_bytes()));
    if known.is_none() {
        super::make(&path).with_context(|| format!("cannot create {}", path.display()))?;
    }
    let set = top.meta.schedule(schedule).await;
    if set.is_err() && known.is_none() {
        fs::remove_dir(&path)?;
    }
    set.context("the schedule is refused; its name may have 200 bytes, and a cluster 1,024 schedules")
}

/// Ends a schedule.
pub async fn end(top: &Place, directory: &Path, name: &[u8]) -> anyhow::Result<()> {
    must_be_writable(directory)?;
    let known = of(&top.meta, top).await?.into_iter().find(|schedule| schedule.name.as_bytes() == name);
    let Some(schedule) = known else {
        bail!("there is no schedule {}; without flags this shows those that there are", name.escape_ascii())
    };
    ensure!(schedule.keep > 0, "it has ended already");
    top.meta.schedule(Stored { keep: 0, ..schedule }).await.map_err(|e| anyhow!(e))
}
