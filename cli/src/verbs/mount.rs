//! `pando mount META DIR`: mounts a running cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use pando_client::{CacheGroupConfig, TenantName, Tls};
use pando_mount_keeper::keeper_link::main_pid;
use pando_mount_keeper::ready::{ReadyMessage, program};
use pando_mount_keeper::replace::{ReplaceOptions, replace};
use pando_mount_keeper::rights::CertificateOrigin;
use pando_mount_keeper::serve::{MountOrigin, MountRun, MountSource};
use pando_mount_keeper::worker::{self, FixedSettings};
use pando_mount_keeper::{daemon, keeper, processes};
use pando_process::signals::StopSignal;
use serde_json::json;

use crate::data_directory;
use crate::group_flags::{GroupMemberFlags, HEADING};
use crate::monitor::{Monitor, MonitorFlags};
use crate::mount_flags::{MountFlags, RetryFlags};
use crate::output::{Text, escape, size, with_name};
use crate::runtime::block_on;
use crate::tls::TlsFlag;

/// Mount a running cluster
#[derive(Debug, clap::Args)]
pub struct MountArgs {
    /// Metadata servers as HOST:PORT, separated by commas; append /DIRECTORY to mount only that
    /// directory
    #[arg(value_name = "META", env = "PANDO_META", value_parser = with_ports)]
    meta: String,
    /// Mount point: an empty directory, or a path to create
    #[arg(value_name = "DIR", env = "PANDO_MOUNTPOINT")]
    mountpoint: PathBuf,
    #[command(flatten)]
    retry: RetryFlags,
    #[command(flatten)]
    mount: MountFlags,
    #[command(flatten)]
    group: GroupMemberFlags,
    /// With 2, `close` of a staged file also waits until a member on another machine has the data
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=2), env = "PANDO_STAGED_COPIES", help_heading = HEADING)]
    staged_copies: u8,
    /// Limit on the throughput for sending second copies, in bytes per second
    #[arg(long, value_name = "SIZE", default_value = "2G", value_parser = copy_rate, env = "PANDO_STAGED_COPY_RATE", help_heading = HEADING)]
    staged_copy_rate: u64,
    #[command(flatten)]
    certificates: TlsFlag,
    /// Show only this tenant's tree, as the whole file system; a tenant's certificate implies it
    #[arg(long, value_name = "NAME", env = "PANDO_TENANT")]
    tenant: Option<TenantName>,
    /// Log file for --daemon [default: ~/.local/share/pando/mount.log]
    #[arg(long, value_name = "FILE", env = "PANDO_LOG_FILE")]
    log: Option<PathBuf>,
    #[command(flatten)]
    monitor: MonitorFlags,
}

fn copy_rate(text: &str) -> Result<u64, String> {
    Some(size::parse(text)?).filter(|bytes| *bytes >= 1 << 20).ok_or_else(|| "give at least 1M".into())
}

impl MountArgs {
    fn cache_group(&self) -> anyhow::Result<Option<CacheGroupConfig>> {
        let mut group = self.group.config();
        if self.staged_copies > 1 {
            let member = group.as_mut().filter(|group| !group.is_take_only && self.mount.has_staged_paths());
            let member =
                member.context("--staged-copies 2 needs --staged, and --cache-group without --cache-take-only")?;
            member.copies_staged = true;
            member.copy_bytes_per_second = self.staged_copy_rate;
        }
        Ok(group)
    }
}

pub(super) fn with_ports(meta: &str) -> Result<String, String> {
    let (addresses, _) = meta.split_once('/').unwrap_or((meta, ""));
    let has_port = |address: &&str| {
        let parts = address.trim().rsplit_once(':');
        parts.is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
    };
    match addresses.split(',').find(|address| !has_port(address)) {
        Some(_) if std::env::args_os().any(|word| word == "--replace") => {
            Err("with further flags, --replace needs the whole command line, with META before DIR".into())
        }
        Some(address) => Err(format!("\"{address}\" is not HOST:PORT; `pando status` shows where a server listens")),
        None => Ok(meta.to_owned()),
    }
}

/// The tenant of the flag. A certificate of another tenant would win, so it is refused.
pub(super) fn stated_tenant(stated: Option<&TenantName>, tls: Option<&Tls>) -> anyhow::Result<Option<TenantName>> {
    match (stated, tls.and_then(|tls| tls.holder()?.tenant)) {
        (Some(stated), Some(proven)) if *stated != proven => {
            anyhow::bail!("the certificate is for tenant {proven}, not {stated}; use another, or leave --tenant out")
        }
        _ => Ok(stated.cloned()),
    }
}

fn certificate_origin(certificates: &TlsFlag) -> CertificateOrigin {
    let has_flag = std::env::args_os().any(|word| word == "--tls" || word.as_encoded_bytes().starts_with(b"--tls="));
    if certificates.is_given() && !has_flag { CertificateOrigin::Environment } else { CertificateOrigin::Stated }
}

pub fn run(args: &MountArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    if worker::is_worker() {
        return work(args, as_json);
    }
    if args.mount.replace {
        let local_paths =
            args.mount.local_paths().chain(args.log.as_deref()).chain(args.certificates.given()).collect();
        return replace(&args.mountpoint, ReplaceOptions::OfThisCommand { local_paths }, as_json);
    }
    if args.mount.daemon && !daemon::is_child() {
        let is_repeated = processes::is_repeated(&args.meta, &args.mountpoint, args.retry.bg)?;
        return if is_repeated { Ok(ExitCode::SUCCESS) } else { daemon::start() };
    }
    keeper::run(args.mount.daemon)
}

fn work(args: &MountArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let log = match &args.log {
        Some(log) => std::path::absolute(log)?,
        None => data_directory::default_path()?.join(data_directory::MOUNT_LOG),
    };
    let (address, directory) = args.meta.split_once('/').unwrap_or((&args.meta, ""));
    let settings = args.mount.settings()?;
    let fixed = FixedSettings::new(&settings, directory, None);
    let (point, mut succession) = worker::begin(&args.mountpoint, &fixed)?;
    if args.log.is_some()
        && let Some(inherited) = succession.as_mut().and_then(|succession| succession.log.as_mut())
    {
        inherited.clone_from(&log);
    }
    pando_client_fuse::protect_process();
    pando_client_fuse::share_memory();
    let (tls, session_file) = (args.certificates.read()?, None);
    let mount_source = MountSource {
        source: args.meta.clone(),
        retry: args.retry.settings(),
        address: address.into(),
        directory: directory.into(),
        local: None,
        tenant: stated_tenant(args.tenant.as_ref(), tls.as_ref())?,
        tls,
        tls_folder: args.certificates.folder()?,
        session_file,
        cache_group: args.cache_group()?,
    };
    let shown = escape::shell(point.path());
    let json = json!({ "ready": true, "address": args.meta, "pid": main_pid() });
    let ready = ReadyMessage {
        text: Text::from(&format!(
            "pando is ready at {shown} (metadata server {}); stop it with `{} umount {shown}`",
            args.meta,
            program()
        )),
        json: with_name(json, "mountpoint", point.path()),
        as_json,
        log,
    };
    let run = MountRun { settings: &settings, source: mount_source, point: &point, ready: &ready };
    if let Some(succession) = succession.as_mut().filter(|succession| succession.must_check) {
        block_on(run.check(succession, certificate_origin(&args.certificates)))?;
    }
    let origin = MountOrigin::of(succession, fixed)?;
    block_on(async {
        let mut stop = StopSignal::listen()?;
        let mut monitor = Monitor::start(&args.monitor).await?;
        crate::tls::announce_expiry(run.source.tls.clone());
        run.serve(origin, &mut stop, |probe| monitor.mounted(probe)).await
    })?;
    Ok(ExitCode::SUCCESS)
}
