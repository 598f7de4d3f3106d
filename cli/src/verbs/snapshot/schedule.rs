//! `pando snapshot schedule`: sets, ends and lists the snapshot schedules of a directory.

use std::path::PathBuf;
use std::time::Duration;

use pando_workflows::schedule;
use serde_json::json;

use crate::cluster::location::MetaFlag;
use crate::cluster::mount_relay::certificates_for;
use crate::output::{self, time};
use crate::tls::TlsFlag;

#[derive(Debug, clap::Args)]
pub struct ScheduleArgs {
    /// A directory in a mount
    directory: PathBuf,
    /// Interval between snapshots, like 15m, 1h or 1day
    #[arg(long, value_name = "TIME", value_parser = time::parse, env = "PANDO_SNAPSHOT_EVERY")]
    every: Option<Duration>,
    /// Number of snapshots to keep; older ones are deleted [default: 24, or the current value]
    #[arg(long, value_name = "N", requires = "every", value_parser = clap::value_parser!(u32).range(1..=4096), env = "PANDO_SNAPSHOT_KEEP")]
    keep: Option<u32>,
    /// Name of the schedule and prefix of its snapshots; a directory may have several schedules
    #[arg(long, value_name = "NAME", default_value = "scheduled", env = "PANDO_SNAPSHOT_NAME")]
    name: String,
    /// End the schedule, and keep its snapshots
    #[arg(long, aliases = ["delete", "remove"], conflicts_with = "every", env = "PANDO_SNAPSHOT_END")]
    end: bool,
    #[command(flatten)]
    certificates: TlsFlag,
}

pub async fn run(args: &ScheduleArgs, meta: &MetaFlag, as_json: bool) -> anyhow::Result<()> {
    let directory = meta.in_mount(&args.directory)?;
    let tls = certificates_for(&directory, &args.certificates).read()?;
    let schedules = match (args.every, args.end) {
        (Some(every), _) => schedule::set(&directory, &args.name, every, args.keep, tls.as_ref()).await?,
        (None, true) => schedule::end(&directory, &args.name, tls.as_ref()).await?,
        (None, false) => schedule::list(&directory, tls.as_ref()).await?,
    };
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
