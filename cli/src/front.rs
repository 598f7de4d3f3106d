//! A mount that this process serves until it is told to stop or somebody unmounts it.
//!
//! Order of the end: no new calls (unmount), then everything written is committed, then the caller stops its server.
//! Invariant: whatever fails, the mount point is free when this returns.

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

/// A mount answers its first call within this, or something is wrong.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(20);
/// Users that keep files open may go on with them for so long; whoever stops a service waits 10 s or so before it kills.
const UNMOUNT_TIME_MAX: Duration = Duration::from_secs(4);

/// Settings of a mount.
#[derive(Debug, clap::Args)]
pub struct Front {
    /// Most memory for file data on its way, like 2G; by default a small part of what there is. It takes less while others need it
    #[arg(long, value_name = "SIZE", value_parser = memory, env = "PANDO_MEMORY_MAX")]
    memory_max: Option<u64>,
    /// Keep copies of the files that are read in this folder, on a disk of this machine; with `-o ro`, as root, the kernel reads them by itself
    #[arg(long, value_name = "DIR", env = "PANDO_LOCAL_CACHE")]
    local_cache: Option<PathBuf>,
    /// Most room for these copies
    #[arg(long, value_name = "SIZE", value_parser = size::parse, default_value = "16G", env = "PANDO_LOCAL_CACHE_SIZE")]
    local_cache_size: u64,
    /// Have the kernel read none of these copies by itself: slower, but each page is checked each time, as the disk may have damaged it
    #[arg(long, requires = "local_cache", env = "PANDO_NO_PASSTHROUGH")]
    no_passthrough: bool,
    /// Keep written bytes in this folder, on a disk of this machine, until the store has them, where memory is too short to wait
    #[arg(long, value_name = "DIR", env = "PANDO_STAGING")]
    staging: Option<PathBuf>,
    /// Most room for them
    #[arg(long, value_name = "SIZE", value_parser = size::parse, default_value = "64G", env = "PANDO_STAGING_SIZE")]
    staging_size: u64,
    /// Have `close` and `fsync` return once the bytes are in the staging folder, for files below this directory of the mount. The store gets
    /// them later: until then a lost machine takes them along. May be given several times
    #[arg(long, value_name = "PATH", requires = "staging", value_delimiter = ',', env = "PANDO_STAGED")]
    staged: Vec<String>,
    /// Record twice a second what the host's memory looked like and what followed from it, as numbers for a plot
    #[arg(long, value_name = "FILE", env = "PANDO_MEMORY_LOG")]
    memory_log: Option<PathBuf>,
    /// Have every name with the servers before the call that makes it returns, in new directories too
    #[arg(long, env = "PANDO_SYNC_NAMES")]
    sync_names: bool,
    /// Store files of up to 1 MiB a moment after their close in new directories: unpacks archives faster, but a crash may take the last
    #[arg(long, env = "PANDO_ASYNC_CLOSE", conflicts_with = "sync_names")]
    async_close: bool,
    /// Keep nothing in the kernel between two uses, no names, attributes or content: for trees too large and too random to cache
    #[arg(long, env = "PANDO_NO_CACHE")]
    no_cache: bool,
    /// Have root act as this user and group, like 1000:100; nobody's if none is said
    #[arg(long, value_name = "UID:GID", value_parser = user, num_args = 0..=1, require_equals = true,
        default_missing_value = NOBODY, env = "PANDO_ROOT_SQUASH", conflicts_with = "all_squash")]
    root_squash: Option<(u32, u32)>,
    /// Have everybody act as this user and group
    #[arg(long, value_name = "UID:GID", value_parser = user, num_args = 0..=1, require_equals = true,
        default_missing_value = NOBODY, env = "PANDO_ALL_SQUASH")]
    all_squash: Option<(u32, u32)>,
    /// Options of mount(8): ro, nosuid, nodev, noexec and their opposites. Others, like defaults
    /// and noatime, are accepted and change nothing
    #[arg(short = 'o', value_name = "OPTION,...", value_delimiter = ',', value_parser = fstab::generic_option, env = "PANDO_OPTIONS")]
    options: Vec<GenericOption>,
    /// Go to the background once the mount answers
    #[arg(long, env = "PANDO_DAEMON")]
    pub daemon: bool,
}

/// What Linux shows for users that it does not know (`/proc/sys/kernel/overflowuid`).
const NOBODY: &str = "65534:65534";

fn memory(text: &str) -> Result<u64, String> {
    let bytes = size::parse(text)?;
    match bytes < BUFFER_BYTES_MIN {
        true => Err(format!("a mount needs {} at least", size::show(BUFFER_BYTES_MIN))),
        false => Ok(bytes),
    }
}

fn user(text: &str) -> Result<(u32, u32), String> {
    let ids = text.split_once(':').and_then(|(uid, gid)| Some((uid.parse().ok()?, gid.parse().ok()?)));
    // -1 stands for "none" in system calls.
    ids.filter(|(uid, gid)| *uid != u32::MAX && *gid != u32::MAX)
        .ok_or_else(|| "give the numbers of a user and a group, like 1000:100; `id` tells them".into())
}

/// How a mount reaches its cluster.
pub struct Way {
    /// The cluster as the user wrote it, for the mount table.
    pub source: String,
    /// How long to wait for it.
    pub retry: Retry,
    /// Addresses of servers, with commas between.
    pub address: String,
    /// The directory that is mounted, from the root; empty for all.
    pub directory: String,
    /// The server, if it is in this process.
    pub local: Option<Local>,
    /// Certificates, where the servers ask for them.
    pub tls: Option<Tls>,
    /// Where the session is kept for a process that takes the place of this one.
    pub session_file: Option<PathBuf>,
}

/// What is said when the mount answers.
pub struct Ready {
    /// For people: the first line has the word `ready`.
    pub text: output::Text,
    /// For programs.
    pub json: Value,
    /// Print which.
    pub as_json: bool,
    /// Where a process in the background logs.
    pub log: PathBuf,
}

impl Front {
    /// Connects, mounts, says so, waits for the end, unmounts, stores what is left.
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
        // Of now: a process in the background leaves the directory that it was started in.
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
            // A server in this process answers at once, and the signal then ends it in order.
            () = stop.wait(), if is_remote => bail!("stopped before {} was mounted", point.path().display()),
        };
        if !is_remote && let Err(error) = own_empty_root(&client).await {
            tracing::warn!(%error, "the top directory stays root's");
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
        // So that the room is known should the servers be away when somebody asks. Nobody waits for it: one shard may be away now.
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
                // Again for the log: at boot nobody reads the terminal.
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
            tracing::warn!("{} is taken away from {users}; what they have written is stored", point.path().display());
        }
        // Longer than this only users that keep files open can make it; the path is free by then.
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

/// Waits until the mount answers as any program would see it.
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

/// How a person starts this program: `pando`, or the whole path if that is not found by its name.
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
