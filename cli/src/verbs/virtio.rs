//! `pando virtio --socket PATH META`: serves a directory to a virtual machine, as virtio-fs.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use pando_client::{ClientConfig, TenantName};
use pando_client_fuse::{GuestOptions, Squash};
use pando_process::signals::StopSignal;
use pando_process::{log, systemd};
use pando_virtio_fs::{Daemon, DaemonOptions};
use serde_json::json;

use super::mount::{stated_tenant, with_ports};
use crate::group_flags::GroupMemberFlags;
use crate::mount_flags::{NOBODY, memory, user};
use crate::output::time;
use crate::output::{self, escape, with_name};
use crate::runtime::block_on;
use crate::tls::TlsFlag;

/// Longer times gain nothing, and are more likely a mistake about the unit.
const TIME_MAX: Duration = Duration::from_secs(24 * 60 * 60);

fn cache_time(text: &str) -> Result<Duration, String> {
    Some(time::parse(text)?).filter(|time| *time <= TIME_MAX).ok_or_else(|| "give at most 24h".into())
}

fn lock_wait(text: &str) -> Result<Duration, String> {
    Some(cache_time(text)?).filter(|time| time.as_secs() > 0).ok_or_else(|| "give at least 1s".into())
}

/// Serve a directory to a virtual machine, as a virtio-fs device
#[derive(Debug, clap::Args)]
pub struct VirtioArgs {
    /// Metadata servers as HOST:PORT, separated by commas; append /DIRECTORY to confine the guest
    /// to that directory
    #[arg(value_name = "META", env = "PANDO_META", value_parser = with_ports)]
    meta: String,
    /// The vhost-user socket to create for the hypervisor; each device needs its own
    #[arg(long, value_name = "PATH", env = "PANDO_SOCKET")]
    socket: PathBuf,
    /// Let the guest cache directory entries, attributes and data; it then misses changes by other
    /// clients for up to this long
    #[arg(long, value_name = "TIME", default_value = "0", env = "PANDO_GUEST_CACHE", value_parser = cache_time)]
    cache: Duration,
    /// How long a guest waits for a file lock before the call fails with ENOLCK; the guest cannot
    /// interrupt the wait itself
    #[arg(long, value_name = "TIME", default_value = "300", env = "PANDO_LOCK_WAIT", value_parser = lock_wait)]
    lock_wait: Duration,
    /// How long a guest waits for the metadata servers or the object store before the call fails
    /// with EIO
    #[arg(long, value_name = "TIME|forever", default_value = "forever", env = "PANDO_OUTAGE_TIMEOUT")]
    #[arg(value_parser = crate::mount_flags::outage_timeout)]
    outage_timeout: Duration,
    /// Memory limit for file data buffers, like 2G; at least 64M [default: 2% of the memory,
    /// between 512M and 16G, but at most a quarter of it]
    #[arg(long, value_name = "SIZE", value_parser = memory, env = "PANDO_MEMORY_MAX")]
    memory_max: Option<u64>,
    /// Map the guest's root to this user and group, like 1000:100; without a value, to nobody
    #[arg(long, value_name = "UID:GID", value_parser = user, num_args = 0..=1, require_equals = true,
        default_missing_value = NOBODY, env = "PANDO_ROOT_SQUASH", conflicts_with = "all_squash")]
    root_squash: Option<(u32, u32)>,
    /// Map all of the guest's users to this user and group; without a value, to nobody
    #[arg(long, value_name = "UID:GID", value_parser = user, num_args = 0..=1, require_equals = true,
        default_missing_value = NOBODY, env = "PANDO_ALL_SQUASH")]
    all_squash: Option<(u32, u32)>,
    #[command(flatten)]
    certificates: TlsFlag,
    /// Show only this tenant's tree, as the whole file system; a tenant's certificate implies it
    #[arg(long, value_name = "NAME", env = "PANDO_TENANT")]
    tenant: Option<TenantName>,
    #[command(flatten)]
    group: GroupMemberFlags,
}

/// Hold a virtual machine's connection for `pando virtio`, which starts this process
#[derive(Debug, clap::Args)]
pub struct VirtioDeviceArgs {
    /// The vhost-user socket
    #[arg(value_name = "PATH")]
    socket: PathBuf,
}

impl VirtioArgs {
    fn options(&self) -> anyhow::Result<DaemonOptions> {
        let (address, directory) = self.meta.split_once('/').unwrap_or((&self.meta, ""));
        let (tls, everybody) = (self.certificates.read()?, self.all_squash.is_some());
        let squash = self.all_squash.or(self.root_squash).map(|(uid, gid)| Squash { everybody, uid, gid });
        Ok(DaemonOptions {
            socket: self.socket.clone(),
            address: address.into(),
            tenant: stated_tenant(self.tenant.as_ref(), tls.as_ref())?,
            client: ClientConfig { tls, memory_max: self.memory_max, ..ClientConfig::default() },
            guest: GuestOptions { directory: directory.into(), squash, cache_time: self.cache },
            cache_group: self.group.config(),
            lock_wait: self.lock_wait,
            outage_timeout: self.outage_timeout,
            device_verb: "virtio-device",
        })
    }
}

pub fn run(args: &VirtioArgs, as_json: bool) -> anyhow::Result<ExitCode> {
    let options = args.options()?;
    block_on(async {
        let mut stop = StopSignal::listen()?;
        crate::tls::announce_expiry(options.client.tls.clone());
        let daemon = tokio::select! {
            started = Daemon::start(options) => started?,
            () = stop.wait() => anyhow::bail!("stopped before the device was ready"),
        };
        let json = json!({ "ready": true, "address": args.meta, "pid": std::process::id() });
        let text = format!("pando serves {} as a virtio-fs device at {}", args.meta, escape::shell(&args.socket));
        log::serving();
        output::print(as_json, &with_name(json, "socket", &args.socket), &text)?;
        systemd::ready();
        log::started(format!("virtio-fs device at {}", args.socket.display()));
        Ok(daemon.serve(stop.wait()).await?)
    })?;
    Ok(ExitCode::SUCCESS)
}

pub fn run_device(args: &VirtioDeviceArgs) -> anyhow::Result<ExitCode> {
    log::serving();
    pando_virtio_fs::run_device(&args.socket)?;
    Ok(ExitCode::SUCCESS)
}
