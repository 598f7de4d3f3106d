//! `pando flush PATH`: waits until staged files are in the object store.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use pando_workflows::flush::flush;

use crate::output::{file_walk, human, size};

/// Wait until staged files are in the object store
#[derive(Debug, clap::Args)]
pub struct FlushArgs {
    /// A file or a tree in a mount
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// Time limit in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 3600, env = "PANDO_FLUSH_TIMEOUT")]
    timeout: u32,
}

pub fn run(args: &FlushArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let timeout = Duration::from_secs(args.timeout.into());
    let counts = file_walk::with_progress(|on_event| flush(&args.path, timeout, on_event))?;
    let files = human::count_as(counts.files, "file is", "files are");
    file_walk::print(as_json, counts, &format!("{files} in the store, {}", size::show(counts.bytes)))
}
