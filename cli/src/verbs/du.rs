//! `pando du DIR`: the bytes and inodes of a tree, as a quota counts them.

use std::path::PathBuf;
use std::process::ExitCode;

use pando_workflows::du::du;
use serde_json::json;

use crate::output::{self, escape, file_walk, human, size};

/// Show the bytes and inodes of a tree; this needs no walk if the tree has a quota or is a tenant's
/// root
#[derive(Debug, clap::Args)]
pub struct DuArgs {
    /// A directory in a mount
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

/// The exit code is 1 if a part of the tree could not be read.
pub fn run(DuArgs { directory }: &DuArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let counts = file_walk::with_progress(|on_event| du(directory, on_event))?;
    let json = json!({ "bytes": counts.bytes, "inodes": counts.files, "failed": counts.failed });
    let at_least = if counts.failed > 0 { "at least " } else { "" };
    let (bytes, inodes) = (size::show(counts.bytes), human::count(counts.files, "inode"));
    let text = format!("{at_least}{bytes}, {inodes} in {}", escape::name(directory));
    output::print(as_json, &output::with_name(json, "directory", directory), &text)?;
    Ok(if counts.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
