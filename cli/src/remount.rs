//! Changes ro, nosuid, nodev and noexec of a running mount.
//!
//! mount(8) passes all options, including those from /etc/fstab or the mount table.
//! Invariant: an option that only a new mount can change is refused, unless the mount was started
//! with it.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, bail};
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use pando_client_fuse::mount_table::Mount;

use crate::process::Process;
use crate::{fstab, mounts};

/// Options that the kernel's table shows for every FUSE mount.
const KERNEL_OPTIONS: [&str; 3] = ["user_id", "group_id", "default_permissions"];
/// Options that have no meaning once a mount runs.
const START_OPTIONS: [&str; 2] = ["retry", "bg"];
/// The option that sets a flag, and the one that clears it.
const SWITCHES: [(&str, &str, MsFlags); 4] = [
    ("ro", "rw", MsFlags::MS_RDONLY),
    ("nosuid", "suid", MsFlags::MS_NOSUID),
    ("nodev", "dev", MsFlags::MS_NODEV),
    ("noexec", "exec", MsFlags::MS_NOEXEC),
];

/// Change the options of a mount; mount(8) calls this
#[derive(Debug, clap::Args)]
pub struct Remount {
    /// The complete list of mount options
    #[arg(short = 'o', value_name = "OPTION,...", value_delimiter = ',')]
    options: Vec<String>,
    /// The mount point
    #[arg(value_name = "DIR")]
    mountpoint: PathBuf,
}

pub fn run(args: &Remount) -> anyhow::Result<ExitCode> {
    let point = mounts::absolute(&args.mountpoint)?;
    let shown = point.display();
    let Some(mounted) = mounts::at(&point)?.filter(Mount::is_pando) else {
        bail!("Pando is not mounted at {shown}; `findmnt -t fuse.pando` lists the mounts");
    };
    let arguments = mounts::server(&mounted).as_ref().map(started_with).unwrap_or_default();
    let flags = flags(&args.options, &arguments)?;
    match mount(None::<&str>, &point, None::<&str>, flags, None::<&str>) {
        Ok(()) => {}
        Err(Errno::EBUSY) => bail!("{shown} has files open for writing: {}", mounts::busy(&point)),
        Err(Errno::EPERM) => bail!("only root may remount {shown}; use sudo, or unmount it and mount it again"),
        Err(error) => bail!("cannot remount {shown}: {}", error.desc()),
    }
    // Stores files closed under `--async-close`. Root may not be allowed into a user's mount.
    if flags.contains(MsFlags::MS_RDONLY)
        && let Ok(root) = File::open(&point)
    {
        root.sync_all()
            .with_context(|| format!("{shown} is read-only, but some data is not stored yet; see its log"))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The arguments of the process that serves a mount.
pub fn started_with(server: &Process) -> Vec<OsString> {
    let line = fs::read(format!("/proc/{}/cmdline", server.pid)).unwrap_or_default();
    let args = line.split(|byte| *byte == 0).map(|arg| OsStr::from_bytes(arg).to_owned());
    fstab::as_verb(args.collect()).unwrap_or_default()
}

fn flags(options: &[String], started_with: &[OsString]) -> anyhow::Result<MsFlags> {
    let mut flags = MsFlags::MS_REMOUNT;
    for option in options.iter().map(String::as_str).filter(|option| *option != "remount") {
        let name = option.split('=').next().unwrap_or_default();
        if let Some((on, _, flag)) = SWITCHES.iter().find(|(on, off, _)| [*on, *off].contains(&option)) {
            flags.set(*flag, option == *on);
        } else if !KERNEL_OPTIONS.contains(&name)
            && !START_OPTIONS.contains(&name)
            && fstab::flag(option).map_err(anyhow::Error::msg)?.is_some_and(|flag| !started_with.contains(&flag))
        {
            bail!("a remount cannot change `{name}`; unmount, and mount again with it");
        }
    }
    Ok(flags)
}
