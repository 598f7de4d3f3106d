//! `pando umount DIR`: unmounts, and waits until all written data is stored.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use pando_mount_keeper::unmount::unmount;

use crate::output::time;

/// Unmount, and wait until all written data is stored
#[derive(Debug, clap::Args)]
pub struct UmountArgs {
    /// The mount point
    #[arg(value_name = "DIR")]
    mountpoint: PathBuf,
    /// Unmount even if the mount is busy or closed files cannot be stored. Open files keep working
    /// until they are closed, except in an outage; unsaved data may be lost
    #[arg(long)]
    force: bool,
    /// Time to wait until the mount's process has ended
    #[arg(long, alias = "time-max", value_name = "TIME", value_parser = time::parse_limit)]
    #[arg(default_value = "5m", env = "PANDO_UMOUNT_TIMEOUT")]
    timeout: Duration,
}

pub fn run(args: &UmountArgs) -> anyhow::Result<ExitCode> {
    unmount(&args.mountpoint, args.force, args.timeout)?;
    Ok(ExitCode::SUCCESS)
}
