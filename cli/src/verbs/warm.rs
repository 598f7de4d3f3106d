//! `pando warm PATH`: reads files into the caches of a mount.

use std::path::PathBuf;
use std::process::ExitCode;

use pando_workflows::warm::{WarmSelection, warm, warm_group};

use crate::cluster::location::MetaFlag;
use crate::output::{file_walk, human, size, time};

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
    /// Let the members of the mount's cache group fetch the files; no data is sent to this process
    #[arg(long, env = "PANDO_WARM_GROUP")]
    group: bool,
    /// Pin the files in the cache group for this long, so that other reads do not evict them;
    /// without a value, 7d
    #[arg(long, value_name = "TIME", value_parser = pin_seconds, requires = "group", num_args = 0..=1,
        require_equals = true, default_missing_value = "7d", env = "PANDO_WARM_PIN")]
    pin: Option<u32>,
    /// Only unpin the files
    #[arg(long, requires = "group", conflicts_with = "pin", env = "PANDO_WARM_UNPIN")]
    unpin: bool,
    #[command(flatten)]
    meta: MetaFlag,
}

fn pin_seconds(text: &str) -> Result<u32, String> {
    let seconds = time::parse(text)?.as_secs().try_into().unwrap_or(u32::MAX);
    if seconds == 0 { Err("give at least 1s, or --unpin".into()) } else { Ok(seconds) }
}

pub fn run(args: &WarmArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let path = args.meta.in_mount(&args.path)?;
    let mut stdin = std::io::stdin();
    let selection = match &args.list {
        None => WarmSelection::Tree,
        Some(list) if list.as_os_str() == "-" => WarmSelection::ListReader(&mut stdin),
        Some(list) => WarmSelection::ListFile(list),
    };
    let threads = args.threads.into();
    let pin_seconds = if args.unpin { Some(0) } else { args.pin };
    let counts = file_walk::with_progress(|on_event| {
        if args.group {
            warm_group(&path, selection, threads, pin_seconds, on_event)
        } else {
            warm(&path, selection, threads, on_event)
        }
    })?;
    let done = match pin_seconds {
        Some(0) => "unpinned",
        Some(_) => "pinned in the group",
        None if args.group => "in the group",
        None => "read",
    };
    let text = format!("{} {done}, {}", human::count(counts.files, "file"), size::show(counts.bytes));
    file_walk::print(as_json, counts, &text)
}
