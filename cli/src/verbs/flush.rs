//! `pando flush PATH`: waits until staged files are in the object store.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::ensure;
use pando_workflows::flush::flush;
use pando_workflows::mount_status::figure;
use serde_json::json;

use crate::cluster::location::MetaFlag;
use crate::mount_attribute;
use crate::output::{self, file_walk, human, size, time};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Wait until staged files are in the object store
#[derive(Debug, clap::Args)]
pub struct FlushArgs {
    /// A file or a tree in a mount
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// Time limit
    #[arg(long, alias = "time-max", value_name = "TIME", value_parser = time::parse_limit)]
    #[arg(default_value = "1h", env = "PANDO_FLUSH_TIMEOUT")]
    pub timeout: Duration,
    /// Wait for all data that the mount of PATH has staged so far, without listing any files
    #[arg(long, env = "PANDO_FLUSH_THIS_MOUNT")]
    this_mount: bool,
    #[command(flatten)]
    meta: MetaFlag,
}

pub fn run(args: &FlushArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let path = args.meta.in_mount(&args.path)?;
    if args.this_mount {
        let waited = wait_for_mount(&path, args.timeout)?;
        let json = json!({ "waited_seconds": waited.as_secs_f64() });
        output::print(as_json, &json, "the store has all that this mount had staged")?;
        return Ok(ExitCode::SUCCESS);
    }
    let counts = file_walk::with_progress(|on_event| flush(&path, args.timeout, on_event))?;
    let files = human::count_as(counts.files, "file is", "files are");
    file_walk::print(as_json, counts, &format!("{files} in the store, {}", size::show(counts.bytes)))
}

/// Bytes that are staged later are younger than the wait, so other writers do not prolong it.
fn wait_for_mount(path: &Path, timeout: Duration) -> anyhow::Result<Duration> {
    let begun = Instant::now();
    let mut waited = Duration::ZERO;
    let mut sample = mount_attribute::metrics(path)?;
    ensure!(
        sample.contains_key("staging_oldest_seconds") || figure(&sample, "staging_bytes") == 0.0,
        "this mount is too old for --this-mount; leave the flag out, or run `pando mount --replace`"
    );
    loop {
        ensure!(
            figure(&sample, "staging_lost_segments_total") == 0.0,
            "segments are missing or damaged on the staging disk; without --this-mount, `pando flush` names the files \
             that have lost bytes, and `pando mount --replace` ends this error"
        );
        if figure(&sample, "staging_oldest_seconds") <= waited.as_secs_f64() {
            return Ok(waited);
        }
        ensure!(waited < timeout, "bytes are still only on the staging disk; the mount's log says why");
        std::thread::sleep(POLL_INTERVAL);
        waited = begun.elapsed();
        sample = mount_attribute::metrics(path)?;
    }
}
