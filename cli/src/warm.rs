//! `pando warm PATH`: reads files into the caches of a mount.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use serde_json::json;

use crate::limits::LIST_LINE_BYTES_MAX;
use crate::place::must_be_mounted;
use crate::reading::{Act, Visit, complain, for_all, for_tree};
use crate::{human, output, size};

/// Read files into the mount's caches before a job needs them
#[derive(Debug, clap::Args)]
pub struct Warm {
    /// A file or a tree in a mount
    #[arg(value_name = "PATH")]
    path: PathBuf,
    /// Read only the files listed in FILE, in order: one path per line, relative to PATH; `-` is
    /// standard input
    #[arg(long, value_name = "FILE", env = "PANDO_WARM_LIST")]
    list: Option<PathBuf>,
    /// Number of files to read in parallel
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=1024), env = "PANDO_WARM_THREADS")]
    threads: u16,
}

pub fn run(args: &Warm, as_json: bool) -> anyhow::Result<ExitCode> {
    must_be_mounted(&args.path)?;
    let threads = args.threads.into();
    let total = match &args.list {
        None => for_tree(Act::Read { may_be_gone: true }, threads, &args.path)
            .with_context(|| format!("cannot read {}", args.path.display()))?,
        Some(list) => {
            let is_stdin = list.as_os_str() == "-";
            let find = |found: Visit| match is_stdin {
                true => send_list(io::stdin().lock(), &args.path, found),
                false => send_list(BufReader::new(File::open(list)?), &args.path, found),
            };
            for_all(Act::Read { may_be_gone: false }, threads, !is_stdin && list.is_file(), find)
                .with_context(|| format!("cannot read the list {}", list.display()))?
        }
    };
    complain(&total);
    let json = json!({ "files": total.files, "bytes": total.bytes, "failed": total.failed });
    output::print(as_json, &json, &format!("{} read, {}", human::count(total.files, "file"), size::show(total.bytes)))?;
    Ok(if total.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Sends the path below `top` that each line names.
fn send_list(mut lines: impl BufRead, top: &Path, found: Visit) -> io::Result<()> {
    let mut line = Vec::new();
    for number in 1u64.. {
        line.clear();
        if lines.by_ref().take(LIST_LINE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut line)? == 0 {
            break;
        }
        let name = line.strip_suffix(b"\n").unwrap_or(&line);
        if name.contains(&0) {
            let why = format!("line {number} has a NUL byte, as UTF-16 has; save the list as UTF-8, one path a line");
            return Err(io::Error::other(why));
        }
        // A list with CR line ends is one line without a line feed.
        let is_whole_list = number == 1 && name == line;
        if is_whole_list && name.trim_ascii().contains(&b'\r') && !top.join(OsStr::from_bytes(name)).exists() {
            return Err(io::Error::other("its lines end with CR alone; save it with LF or CRLF line ends"));
        }
        if name.len() > LIST_LINE_BYTES_MAX {
            let why = format!("line {number} is longer than {LIST_LINE_BYTES_MAX} bytes; give one path a line");
            return Err(io::Error::other(why));
        }
        if listed_path(top, name).is_some_and(|path| !found(path)) {
            break;
        }
    }
    Ok(())
}

/// The path that a line names; none for a blank line. A byte order mark, a carriage return and
/// blanks around the name are dropped, unless a file has them in its name.
fn listed_path(top: &Path, line: &[u8]) -> Option<PathBuf> {
    let plain = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line);
    let plain = plain.strip_suffix(b"\r").unwrap_or(plain);
    let trimmed = plain.trim_ascii();
    let path = |name: &[u8]| top.join(OsStr::from_bytes(name));
    let mut exact = [line, plain].into_iter().filter(|name| *name != trimmed).map(path);
    exact.find(|path| path.exists()).or_else(|| (!trimmed.is_empty()).then(|| path(trimmed)))
}
