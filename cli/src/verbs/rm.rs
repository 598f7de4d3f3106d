//! `pando rm -r DIR`: removes trees at once.

use std::path::PathBuf;
use std::process::ExitCode;

use pando_workflows::WorkflowError;
use pando_workflows::remove::remove;

use crate::cluster::location::MetaFlag;

/// Remove files or whole trees at once; the space is freed in the background
#[derive(Debug, clap::Args)]
pub struct RmArgs {
    /// Files or directories in a mount
    #[arg(value_name = "PATH", required = true)]
    paths: Vec<PathBuf>,
    /// Remove directories with everything in them
    #[arg(short, long, short_alias = 'R', env = "PANDO_RM_RECURSIVE")]
    recursive: bool,
    /// Skip paths that do not exist
    #[arg(short, long, env = "PANDO_RM_FORCE")]
    force: bool,
    #[command(flatten)]
    meta: MetaFlag,
}

pub fn run(args: &RmArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let mut removed = 0;
    for path in &args.paths {
        match remove(&args.meta.in_mount(path)?, args.recursive) {
            Err(WorkflowError::Io { source, .. }) if args.force && source.kind() == std::io::ErrorKind::NotFound => {}
            result => removed += result.map(|()| 1)?,
        }
    }
    if as_json {
        crate::output::print(true, &serde_json::json!({ "removed": removed }), "")?;
    }
    Ok(ExitCode::SUCCESS)
}
