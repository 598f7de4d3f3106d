//! `pando flush PATH`: waits until staged files are in the object store.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use pando_workflows::flush::flush;

use crate::cluster::location::MetaFlag;
use crate::output::{file_walk, human, size, time};

/// Wait until staged files are in the object store
#[derive(Debug, clap::Args)]
pub struct FlushArgs {
    /// A file or a tree in a mount
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// Time limit
    #[arg(long, alias = "time-max", value_name = "TIME", value_parser = time::parse_limit)]
    #[arg(default_value = "1h", env = "PANDO_FLUSH_TIMEOUT")]
    timeout: Duration,
    #[command(flatten)]
    meta: MetaFlag,
}

pub fn run(args: &FlushArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let path = args.meta.in_mount(&args.path)?;
    let counts = file_walk::with_progress(|on_event| flush(&path, args.timeout, on_event))?;
    let files = human::count_as(counts.files, "file is", "files are");
    file_walk::print(as_json, counts, &format!("{files} in the store, {}", size::show(counts.bytes)))
}
