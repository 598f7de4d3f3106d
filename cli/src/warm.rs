//! `pando warm PATH`: reads a tree ahead, so that it is near when a job needs it.
//!
//! What is read stays in the mount's local cache (`pando mount --local-cache`), and in the kernel's as long as there is memory.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::SyncSender;

use anyhow::Context;
use serde_json::json;

use crate::limits::LIST_LINE_BYTES_MAX;
use crate::place::must_be_mounted;
use crate::reading::{Act, complain, for_all, walk};
use crate::{output, size};

/// Read files ahead, so that they are in the mount's caches when a job needs them
#[derive(Debug, clap::Args)]
pub struct Warm {
    /// A file or a tree in a mount
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// Read the files that this one names, one a line and relative to PATH, in their order; `-` reads standard input
    #[arg(long, value_name = "FILE", env = "PANDO_WARM_LIST")]
    list: Option<PathBuf>,
    /// Files that are read at once
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=1024), env = "PANDO_WARM_THREADS")]
    threads: u16,
}

/// Runs the verb.
pub fn run(args: &Warm, as_json: bool) -> anyhow::Result<ExitCode> {
    must_be_mounted(&args.path)?;
    let threads = args.threads.into();
    let total = match &args.list {
        None => for_all(Act::Read { may_be_gone: true }, threads, |found| walk(&args.path, found))
            .with_context(|| format!("cannot read {}", args.path.display()))?,
        Some(list) => {
            let named = || format!("cannot read the list {}", list.display());
            let lines: Box<dyn BufRead + Send> = match list.as_os_str() == "-" {
                true => Box::new(BufReader::new(io::stdin())),
                false => Box::new(BufReader::new(File::open(list).with_context(named)?)),
            };
            for_all(Act::Read { may_be_gone: false }, threads, |found| send_list(lines, &args.path, found))
                .with_context(named)?
        }
    };
    complain(&total);
    let json = json!({ "files": total.files, "bytes": total.bytes, "failed": total.failed });
    output::print(as_json, &json, &format!("{} files read, {}", total.files, size::show(total.bytes)))?;
    Ok(if total.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Sends the path below `top` that each line names.
fn send_list(mut lines: impl BufRead, top: &Path, found: &SyncSender<PathBuf>) -> io::Result<()> {
    let mut line = Vec::new();
    for number in 1u64.. {
        line.clear();
        if lines.by_ref().take(LIST_LINE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut line)? == 0 {
            break;
        }
        let name = line.strip_suffix(b"\n").unwrap_or(&line);
        if name.len() > LIST_LINE_BYTES_MAX {
            let why = format!("line {number} is longer than {LIST_LINE_BYTES_MAX} bytes; give one path a line");
            return Err(io::Error::other(why));
        }
        if !matches!(name, b"" | b"\r") && found.send(listed_path(top, name)).is_err() {
            break;
        }
    }
    Ok(())
}

/// Drops the byte order mark and carriage return of a list from Windows, unless a file has them
/// in its name.
fn listed_path(top: &Path, line: &[u8]) -> PathBuf {
    let plain = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line);
    let plain = plain.strip_suffix(b"\r").unwrap_or(plain);
    let exact = top.join(OsStr::from_bytes(line));
    if plain == line || exact.exists() { exact } else { top.join(OsStr::from_bytes(plain)) }
}
