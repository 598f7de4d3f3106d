//! `pando top DIR`: what a mount does, and how short its host's memory is.
//!
//! The mount tells it as an extended attribute of any of its files, in the text format that Prometheus reads; a file for its textfile
//! collector is made by `getfattr --only-values -n pando.metrics DIR`.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use serde_json::json;

use crate::{output, size};

/// More than the numbers take.
const TEXT_BYTES_MAX: usize = 64 << 10;

/// Show what a mount does, again and again on a terminal
#[derive(Debug, clap::Args)]
pub struct Top {
    /// A mount, or anything in it
    #[arg(value_name = "DIR", env = "PANDO_MOUNTPOINT")]
    path: PathBuf,
    /// Seconds between two looks
    #[arg(long, value_name = "SECONDS", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..), env = "PANDO_TOP_INTERVAL")]
    interval: u32,
}

/// By name, without the `pando_` before each.
type Numbers = BTreeMap<String, u64>;

/// Runs the verb.
pub fn run(args: &Top, as_json: bool) -> anyhow::Result<ExitCode> {
    let (mut before, mut looked) = (look(&args.path)?, Instant::now());
    if as_json {
        output::print(true, &json!(before), "")?;
        return Ok(ExitCode::SUCCESS);
    }
    loop {
        std::thread::sleep(Duration::from_secs(args.interval.into()));
        let (now, at) = (look(&args.path)?, Instant::now());
        let text = show(&before, &now, at - looked);
        if !io::stdout().is_terminal() {
            output::print(false, &json!(null), text)?;
            return Ok(ExitCode::SUCCESS);
        }
        output::print_screen(&text)?;
        (before, looked) = (now, at);
    }
}

fn look(path: &Path) -> anyhow::Result<Numbers> {
    let mut text = vec![0; TEXT_BYTES_MAX];
    let length = match rustix::fs::getxattr(path, "pando.metrics", &mut text) {
        Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NODATA) => {
            return Err(anyhow!("{} is not in a mount of Pando", path.display()));
        }
        found => found.with_context(|| format!("cannot ask the mount at {}", path.display()))?,
    };
    let text = String::from_utf8_lossy(&text[..length]);
    let lines = text.lines().filter_map(|line| line.strip_prefix("pando_")?.split_once(' '));
    Ok(lines.filter_map(|(name, value)| Some((name.to_owned(), value.parse().ok()?))).collect())
}

fn show(before: &Numbers, now: &Numbers, time: Duration) -> output::Text {
    let number = |name: &str| now.get(name).copied().unwrap_or(0);
    let bytes = |name: &str| size::show(number(name));
    let rate = |name: &str| {
        let more = number(name).saturating_sub(before.get(name).copied().unwrap_or(0));
        format!("{}/s", size::show((more as f64 / time.as_secs_f64()) as u64))
    };
    let level = ["there is enough", "it gets short", "others wait for it", "somebody is about to be killed"];
    let group = match number("group_limit_bytes") {
        0 => "no limit".into(),
        limit => format!("{} of {}", bytes("group_used_bytes"), size::show(limit)),
    };
    output::table(&[
        ("programs read", rate("read_bytes_total")),
        ("programs write", rate("written_bytes_total")),
        ("the store sends", rate("fetched_bytes_total")),
        ("the store takes", rate("stored_bytes_total")),
        ("on the staging disk", bytes("staging_bytes")),
        ("open files", format!("{}, {} with unsaved bytes", number("open_files"), number("uncommitted_files"))),
        ("buffers", format!("{} of {}", bytes("buffer_bytes"), bytes("buffer_limit_bytes"))),
        ("the host's memory", level[(number("memory_level") as usize).min(3)].into()),
        ("free for programs", bytes("host_available_bytes")),
        ("the control group", group),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_only_grows_is_shown_by_the_second() {
        let numbers = |read| Numbers::from([("read_bytes_total".into(), read), ("memory_level".into(), 2)]);
        let text = show(&numbers(1 << 20), &numbers(5 << 20), Duration::from_secs(2));
        let text = text.as_str();
        assert!(text.contains("programs read        2.0 MiB/s") && text.contains("others wait"), "{text}");
        assert!(look(Path::new("/proc")).unwrap_err().to_string().contains("not in a mount"));
    }
}
