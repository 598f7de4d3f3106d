//! `pando warm PATH`: reads files into the caches of a mount.

use std::path::PathBuf;
use std::process::ExitCode;

use pando_workflows::warm::{WarmSelection, warm};

use crate::cluster::location::MetaFlag;
use crate::output::{file_walk, human, size};

/// Read files into the mount's caches before a job needs them
#[derive(Debug, clap::Args)]
pub struct WarmArgs {
    /// A file or a tree in a mount
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// Read only the files listed in FILE, in order: one path below PATH per line, and `#` before a
    /// comment; `-` is standard input
    #[arg(long, value_name = "FILE", env = "PANDO_WARM_LIST")]
    list: Option<PathBuf>,
    /// Number of files to read in parallel
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=1024), env = "PANDO_WARM_THREADS")]
    threads: u16,
    #[command(flatten)]
    meta: MetaFlag,
}

pub fn run(args: &WarmArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let path = args.meta.in_mount(&args.path)?;
    let mut stdin = std::io::stdin();
    let selection = match &args.list {
        None => WarmSelection::Tree,
        Some(list) if list.as_os_str() == "-" => WarmSelection::ListReader(&mut stdin),
        Some(list) => WarmSelection::ListFile(list),
    };
    let counts = file_walk::with_progress(|on_event| warm(&path, selection, args.threads.into(), on_event))?;
    let text = format!("{} read, {}", human::count(counts.files, "file"), size::show(counts.bytes));
    file_walk::print(as_json, counts, &text)
}
