//! `pando flush PATH`: waits until staged files are in the object store.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde_json::json;

use crate::place::must_be_mounted;
use crate::reading::{Act, complain, for_tree};
use crate::{human, output, size};

/// Files that are looked at at once.
const THREADS: usize = 16;

/// Wait until staged files are in the object store
#[derive(Debug, clap::Args)]
pub struct Flush {
    /// A file or a tree in a mount
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// Time limit in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 3600, env = "PANDO_FLUSH_TIMEOUT")]
    timeout: u32,
}

pub fn run(args: &Flush, as_json: bool) -> anyhow::Result<ExitCode> {
    must_be_mounted(&args.path)?;
    let until = Instant::now() + Duration::from_secs(args.timeout.into());
    let total = for_tree(Act::AwaitStored(until), THREADS, &args.path);
    let total = total.with_context(|| format!("cannot list {}", args.path.display()))?;
    complain(&total);
    let json = json!({ "files": total.files, "bytes": total.bytes, "failed": total.failed });
    let files = human::count_as(total.files, "file is", "files are");
    output::print(as_json, &json, &format!("{files} in the store, {}", size::show(total.bytes)))?;
    Ok(if total.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
