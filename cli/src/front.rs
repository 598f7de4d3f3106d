//! Serves a mount until the process is stopped or the mount is unmounted.
//!
//! Shutdown order: unmount, commit all written data, and then the caller stops its server, if any.
//! Invariant: the mount point is free on return, also after a failure.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use pando_client::{
    AttrChange, BUFFER_BYTES_MIN, Client, ClientConfig, FsError, InodeId, Local, LocalCache, Staging, Tls,
};
use pando_client_fuse::{MountOptions, Squash};
use serde_json::Value;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::fstab::{self, GenericOption};
use crate::monitor::Monitor;
use crate::mountpoint::Mountpoint;
use crate::mounts;
use crate::reservation::Reservation;
use crate::retry::Retry;
use crate::stop::Stop;
use crate::{daemon, escape, log, output, size, systemd};

/// Time limit for the first answer of a new mount.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(20);
/// Grace period for processes with open files. Service managers may kill after about 10 s.
const UNMOUNT_TIME_MAX: Duration = Duration::from_secs(4);

/// The flags that `pando mount` and `pando up` share.
#[derive(Debug, clap::Args)]
pub struct Front {
    /// Memory limit for file data buffers, like 2G; the mount uses less under memory pressure
    /// [default: a small share of the host's memory]
    #[arg(long, value_name = "SIZE", value_parser = memory, env = "PANDO_MEMORY_MAX")]
    memory_max: Option<u64>,
    /// Cache files in this directory on a local disk; with `-o ro`, as root, the kernel reads the
    /// cached files directly
    #[arg(long, value_name = "DIR", env = "PANDO_LOCAL_CACHE")]
    local_cache: Option<PathBuf>,
    /// Size limit of the local cache
    #[arg(long, value_name = "SIZE", value_parser = size::parse, default_value = "16G", env = "PANDO_LOCAL_CACHE_SIZE")]
    local_cache_size: u64,
    /// Do not let the kernel read cached files directly: slower, but every read verifies checksums
    #[arg(long, requires = "local_cache", env = "PANDO_NO_PASSTHROUGH")]
    no_passthrough: bool,
    /// When memory is short, buffer written data in this directory on a local disk until the object
    /// store has it
    #[arg(long, value_name = "DIR", env = "PANDO_STAGING")]
    staging: Option<PathBuf>,
    /// Size limit of the staging directory
    #[arg(long, value_name = "SIZE", value_parser = size::parse, default_value = "64G", env = "PANDO_STAGING_SIZE")]
    staging_size: u64,
    /// For files below this directory of the mount, `close` and `fsync` return once the data is in
    /// the staging directory. If the machine is lost before the upload, the data is lost. May be
    /// repeated
    #[arg(long, value_name = "PATH", requires = "staging", value_delimiter = ',', env = "PANDO_STAGED")]
    staged: Vec<String>,
    /// Record the host's memory state and the mount's reaction in this file, twice a second
    #[arg(long, value_name = "FILE", env = "PANDO_MEMORY_LOG")]
    memory_log: Option<PathBuf>,
    /// Commit every new name to the servers before the call returns, also in new directories
    #[arg(long, env = "PANDO_SYNC_NAMES")]
    sync_names: bool,
    /// In new directories, store files of up to 1 MiB shortly after `close`: archives unpack
    /// faster, but a crash may lose the newest files
    #[arg(long, env = "PANDO_ASYNC_CLOSE", conflicts_with = "sync_names")]
    async_close: bool,
    /// Disable the kernel's caching of names, attributes and content: for large trees with random
    /// access
    #[arg(long, env = "PANDO_NO_CACHE")]
    no_cache: bool,
    /// Map root to this user and group, like 1000:100; without a value, to nobody
    #[arg(long, value_name = "UID:GID", value_parser = user, num_args = 0..=1, require_equals = true,
        default_missing_value = NOBODY, env = "PANDO_ROOT_SQUASH", conflicts_with = "all_squash")]
    root_squash: Option<(u32, u32)>,
    /// Map all users to this user and group; without a value, to nobody
    #[arg(long, value_name = "UID:GID", value_parser = user, num_args = 0..=1, require_equals = true,
        default_missing_value = NOBODY, env = "PANDO_ALL_SQUASH")]
    all_squash: Option<(u32, u32)>,
    /// Options of mount(8): ro, nosuid, nodev, noexec and their opposites. Others, like defaults
    /// and noatime, are accepted and change nothing
    #[arg(short = 'o', value_name = "OPTION,...", value_delimiter = ',', value_parser = fstab::generic_option, env = "PANDO_OPTIONS")]
    options: Vec<GenericOption>,
    /// Go to the background once the mount is ready
    #[arg(long, env = "PANDO_DAEMON")]
    pub daemon: bool,
}

/// The ids that Linux shows for unmapped users (`/proc/sys/kernel/overflowuid`).
const NOBODY: &str = "65534:65534";

fn memory(text: &str) -> Result<u64, String> {
    let bytes = size::parse(text)?;
    match bytes < BUFFER_BYTES_MIN {
        true => Err(format!("a mount needs at least {}", size::show(BUFFER_BYTES_MIN))),
        false => Ok(bytes),
    }
}

fn user(text: &str) -> Result<(u32, u32), String> {
    let ids = text.split_once(':').and_then(|(uid, gid)| Some((uid.parse().ok()?, gid.parse().ok()?)));
    // -1 stands for "none" in system calls.
    ids.filter(|(uid, gid)| *uid != u32::MAX && *gid != u32::MAX)
        .ok_or_else(|| "give numeric user and group ids, like 1000:100; `id` shows them".into())
}

/// How a mount reaches its cluster.
pub struct Way {
    /// The cluster as the user wrote it, for the mount table.
    pub source: String,
    /// How long to wait for the cluster.
    pub retry: Retry,
    /// Server addresses, separated by commas.
    pub address: String,
    /// The directory to mount, relative to the root. Empty for the whole file system.
    pub directory: String,
    /// The server, if it is in this process.
    pub local: Option<Local>,
    /// Certificates, if the cluster uses TLS.
    pub tls: Option<Tls>,
    /// The file that records the session id for the next start.
    pub session_file: Option<PathBuf>,
}

/// The message that announces a working mount.
pub struct Ready {
    /// Must contain the word `ready`, which the parent of a daemon looks for.
    pub text: output::Text,
    pub json: Value,
    pub as_json: bool,
    /// The log file of a background process.
    pub log: PathBuf,
}

impl Front {
    /// Connects, mounts, announces the mount, serves it, unmounts, and stores the remaining data.
    pub async fn serve(
        &self,
        way: Way,
        point: &Mountpoint,
        ready: &Ready,
        stop: &mut Stop,
        monitor: &mut Monitor,
    ) -> anyhow::Result<()> {
        let Way { source, retry, address, directory, local, tls, session_file } = way;
        let is_remote = local.is_none();
        let bytes_max = self.local_cache_size;
        // Resolve paths here: a daemon changes its working directory later.
        let place = |folder: &PathBuf| std::path::absolute(folder).with_context(|| folder.display().to_string());
        let folder = self.local_cache.as_ref().map(place).transpose()?;
        let local_cache = folder.map(|folder| LocalCache { folder, bytes_max });
        let bytes_max = self.staging_size;
        let folder = self.staging.as_ref().map(place).transpose()?;
        let staging = folder.map(|folder| Staging { folder, bytes_max });
        crate::tls::announce_expiry(tls.clone());
        let config = ClientConfig {
            memory_max: self.memory_max,
            memory_log: self.memory_log.as_ref().map(place).transpose()?,
            local_cache,
            staging,
            local,
            tls,
            session_file,
            sync_names: self.sync_names,
            async_close: self.async_close,
            ..ClientConfig::default()
        };
        let mut made = point.create()?;
        let reservation = (!retry.limit().is_zero()).then(|| Reservation::new(point.path())).transpose()?;
        let client = tokio::select! {
            connected = retry.connect(&address, config, ready) => connected?,
            // A server in this process answers immediately. The signal is handled after mounting.
            () = stop.wait(), if is_remote => bail!("stopped before {} was mounted", point.path().display()),
        };
        if !is_remote && let Err(error) = own_empty_root(&client).await {
            tracing::warn!(%error, "cannot change the owner of the root directory");
        }
        let on_mounted = || {
            drop(reservation);
            self.announce(ready).map(|()| made.keep())
        };
        let options = self.mount_options(source, directory);
        let served = self.serve_client(client.clone(), options, point, on_mounted, stop, monitor).await;
        let stored = client.close().await;
        served?;
        stored.map_err(|e| {
            anyhow!("some data could not be stored ({}); those files keep their last stored content", e.detail)
        })
    }

    fn mount_options(&self, source: String, directory: String) -> MountOptions {
        let (restrictions, squash) = (fstab::restrictions(&self.options), self.squash());
        let (caches, passthrough) = (!self.no_cache, !self.no_passthrough);
        let staged = self.staged.clone();
        MountOptions { source, restrictions, directory, caches, passthrough, squash, staged, ..MountOptions::default() }
    }

    async fn serve_client(
        &self,
        client: Client,
        options: MountOptions,
        point: &Mountpoint,
        on_mounted: impl FnOnce() -> anyhow::Result<()>,
        stop: &mut Stop,
        monitor: &mut Monitor,
    ) -> anyhow::Result<()> {
        // Fill the statfs cache, which answers during an outage. Do not wait: a shard may be down.
        let asks = client.clone();
        tokio::spawn(async move { asks.statfs().await });
        let mounted = pando_client_fuse::mount(client, point.path(), options).await?;
        let served = async {
            answers(point.path()).await?;
            monitor.add(Arc::new(mounted.probe()));
            monitor.started();
            mounted.warnings().iter().for_each(|warning| output::report(&format!("warning: {warning}")));
            on_mounted()?;
            log::started(format!("mount at {}", point.path().display()));
            if self.daemon {
                // Repeat the warnings in the log, because nobody reads the terminal during boot.
                mounted.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
            }
            tokio::select! {
                () = stop.wait() => Ok(()),
                ended = mounted.wait() => ended.map_err(|e| anyhow!("the mount failed ({e}); start it again")),
            }
        };
        let served = served.await;
        let users = mounts::users(point.path());
        if !users.is_empty() {
            let users = mounts::list(&users);
            tracing::warn!("unmounting {}, which is in use by {users}; written data is stored", point.path().display());
        }
        // Only open files can cause the timeout. The mount point is already free in that case.
        let unmounted = timeout(UNMOUNT_TIME_MAX, mounted.unmount()).await.unwrap_or(Ok(()));
        served?;
        Ok(unmounted?)
    }

    fn squash(&self) -> Option<Squash> {
        let (uid, gid) = self.all_squash.or(self.root_squash)?;
        Some(Squash { everybody: self.all_squash.is_some(), uid, gid })
    }

    fn announce(&self, ready: &Ready) -> anyhow::Result<()> {
        log::serving();
        output::print(ready.as_json, &ready.json, &ready.text)?;
        systemd::ready();
        if self.daemon {
            daemon::detach(&ready.log)?;
        }
        Ok(())
    }
}

/// A new file system belongs to root, so another user who runs `pando up` could not write to it.
async fn own_empty_root(client: &Client) -> Result<(), FsError> {
    let (user, group) = (nix::unistd::geteuid(), nix::unistd::getegid());
    if user.is_root() {
        return Ok(());
    }
    let root = client.getattr(InodeId::ROOT).await?;
    if root.uid == 0 && root.size == 0 {
        let change = AttrChange { uid: Some(user.as_raw()), gid: Some(group.as_raw()), ..AttrChange::default() };
        client.setattr(InodeId::ROOT, change, None, None).await?;
    }
    Ok(())
}

/// Waits until the mount answers a `stat` through the kernel.
async fn answers(path: &Path) -> anyhow::Result<()> {
    let path = path.to_owned();
    let asked = spawn_blocking(move || std::fs::metadata(&path).map(drop));
    match timeout(ANSWER_TIME_MAX, asked).await {
        Ok(Ok(answer)) => answer.context("the mount does not answer"),
        Ok(Err(_)) | Err(_) => {
            bail!("the mount does not answer within {} s; the log may say why", ANSWER_TIME_MAX.as_secs())
        }
    }
}

/// The command that starts this program: `pando` if `PATH` leads to it, else its full path.
pub fn program() -> String {
    let Ok(me) = std::env::current_exe() else { return "pando".into() };
    let found = std::env::var_os("PATH").and_then(|path| {
        let mut candidates = std::env::split_paths(&path).map(|folder| folder.join("pando"));
        candidates.find(|candidate| candidate.is_file())
    });
    match found.and_then(|path| path.canonicalize().ok()) {
        Some(path) if path == me => "pando".into(),
        _ => escape::shell(me),
    }
}
