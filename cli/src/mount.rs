//! `pando mount META DIR`: mounts a running cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use serde_json::json;

use crate::front::{Front, Ready, Way, program};
use crate::monitor::{Monitor, MonitorArgs};
use crate::mountpoint::Mountpoint;
use crate::output::{Text, with_name};
use crate::process::Process;
use crate::retry::Retry;
use crate::stop::Stop;
use crate::tls::Certificates;
use crate::{daemon, data, escape, fstab, mounts, output, remount, reservation, wait};

/// Mount a running cluster
#[derive(Debug, clap::Args)]
pub struct Mount {
    /// Metadata servers as HOST:PORT, separated by commas; append /DIRECTORY to mount only that
    /// directory
    #[arg(value_name = "META", env = "PANDO_META", value_parser = with_ports)]
    meta: String,
    /// Mount point: an empty directory, or a path to create
    #[arg(value_name = "DIR", env = "PANDO_MOUNTPOINT")]
    mountpoint: PathBuf,
    #[command(flatten)]
    retry: Retry,
    #[command(flatten)]
    front: Front,
    #[command(flatten)]
    certificates: Certificates,
    /// Log file for --daemon [default: ~/.local/share/pando/mount.log]
    #[arg(long, value_name = "FILE", env = "PANDO_LOG_FILE")]
    log: Option<PathBuf>,
    #[command(flatten)]
    monitor: MonitorArgs,
}

fn with_ports(meta: &str) -> Result<String, String> {
    let (addresses, _) = meta.split_once('/').unwrap_or((meta, ""));
    let has_port = |address: &&str| {
        let parts = address.trim().rsplit_once(':');
        parts.is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
    };
    match addresses.split(',').find(|address| !has_port(address)) {
        Some(address) => Err(format!("\"{address}\" is not HOST:PORT; `pando status` shows where a server listens")),
        None => Ok(meta.to_owned()),
    }
}

/// Whether mount(8) repeats a mount that it cannot find in the mount table. This happens while the
/// mount waits under `bg`, and for mounts of version 0.1.0, which have another source name.
fn is_repeated(args: &Mount) -> anyhow::Result<bool> {
    if !fstab::is_mount_helper() {
        return Ok(false);
    }
    let point = mounts::absolute(&args.mountpoint)?;
    let has_same_source = |process: &Process| remount::started_with(process).contains(&args.meta.as_str().into());
    if let Some(mount) = mounts::at(&point)? {
        return Ok(mount.named_process().is_some() && mounts::server(&mount).as_ref().is_some_and(has_same_source));
    }
    let waiting = reservation::holder(&point).filter(|process| args.retry.bg && has_same_source(process));
    if let Some(Process { pid, .. }) = &waiting {
        output::report(&format!("{} is not mounted yet; process {pid} keeps trying", point.display()));
    }
    Ok(waiting.is_some())
}

pub fn run(args: &Mount, as_json: bool) -> anyhow::Result<ExitCode> {
    if args.front.daemon && !daemon::is_child() {
        return if is_repeated(args)? { Ok(ExitCode::SUCCESS) } else { daemon::start() };
    }
    if args.front.daemon {
        daemon::leave_terminal()?;
    }
    let log = match &args.log {
        Some(log) => std::path::absolute(log)?,
        None => data::default_folder()?.join("mount.log"),
    };
    let point = Mountpoint::check(&args.mountpoint)?;
    pando_client_fuse::protect_process();
    pando_client_fuse::share_memory();
    let (address, directory) = args.meta.split_once('/').unwrap_or((&args.meta, ""));
    let (tls, session_file) = (args.certificates.read()?, None);
    let (source, retry) = (args.meta.clone(), args.retry);
    let way =
        Way { source, retry, address: address.into(), directory: directory.into(), local: None, tls, session_file };
    let shown = escape::shell(point.path());
    let json = json!({ "ready": true, "address": args.meta, "pid": std::process::id() });
    let ready = Ready {
        text: Text::from(&format!(
            "pando is ready at {shown} (metadata server {}); stop it with `{} umount {shown}`",
            args.meta,
            program()
        )),
        json: with_name(json, "mountpoint", point.path()),
        as_json,
        log,
    };
    wait(async {
        let mut stop = Stop::listen()?;
        let mut monitor = Monitor::start(&args.monitor).await?;
        args.front.serve(way, &point, &ready, &mut stop, &mut monitor).await
    })?;
    Ok(ExitCode::SUCCESS)
}
