//! `pando replace`: the hidden verb behind `pando mount --replace DIR`.

use std::path::PathBuf;
use std::process::ExitCode;

use pando_mount_keeper::replace::{ReplaceOptions, replace};

/// Take over a running mount with this binary, and keep its options
#[derive(Debug, clap::Args)]
pub struct ReplaceArgs {
    /// The mount point
    #[arg(value_name = "DIR")]
    mountpoint: PathBuf,
}

pub fn run(args: &ReplaceArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    replace(&args.mountpoint, ReplaceOptions::Keep, as_json)
}
