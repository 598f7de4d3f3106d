//! The flags of a mount, and their translation into the settings of the client and of FUSE.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use pando_client::{BUFFER_BYTES_MIN, ClientConfig, LocalCache, Staging};
use pando_client_fuse::{MountOptions, Squash};
use pando_mount_keeper::fstab::{self, GenericOption};
use pando_mount_keeper::retry::MountRetry;
use pando_mount_keeper::settings::MountSettings;

use crate::output::{size, time};

/// The flags that `pando mount` and `pando up` share.
#[derive(Debug, clap::Args)]
pub struct MountFlags {
    /// Memory limit for file data buffers, like 2G; at least 64M. The mount uses less under memory
    /// pressure [default: 2% of the memory, between 512M and 16G, but at most a quarter of it]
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
    /// Record the host's memory state and the mount's reaction in this file, twice per second
    #[arg(long, value_name = "FILE", env = "PANDO_MEMORY_LOG")]
    memory_log: Option<PathBuf>,
    /// Make every new directory entry durable before the system call returns, even in a directory
    /// that only this mount uses
    #[arg(long, env = "PANDO_SYNC_NAMES")]
    sync_names: bool,
    /// In a directory that only this mount uses, store new files of up to 1 MiB shortly after
    /// `close` returns: archives unpack faster, but a crash may lose the newest files
    #[arg(long, env = "PANDO_ASYNC_CLOSE", conflicts_with = "sync_names")]
    async_close: bool,
    /// In any directory that only this mount uses, let creates, unlink, rmdir and renames of empty
    /// files return before they are durable; O_EXCL then does not work as a lock between mounts
    #[arg(long, env = "PANDO_ASYNC_NAMES", conflicts_with = "sync_names")]
    async_names: bool,
    /// Disable the kernel's caching of directory entries, attributes and data; for large trees with
    /// random access
    #[arg(long, env = "PANDO_NO_CACHE")]
    no_cache: bool,
    /// Disable the mount's socket for local programs, so that the kernel checks every access; batch
    /// calls in Python are then slower, and `status`, `report` and `query` need their own --tls
    #[arg(long, env = "PANDO_NO_SOCKET")]
    no_socket: bool,
    /// Do not record which jobs read and write in which directories, nor how many bytes are read
    #[arg(long, env = "PANDO_NO_LINEAGE")]
    no_lineage: bool,
    /// How long a call waits for the metadata servers or the object store before it fails with EIO.
    /// With a limit, an outage can lose data that `close` or `fsync` has not confirmed
    #[arg(long, value_name = "TIME|forever", value_parser = outage_timeout, default_value = "forever", env = "PANDO_OUTAGE_TIMEOUT")]
    outage_timeout: Duration,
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
    /// Take over the running mount with this binary and these options, while its files stay open.
    /// `pando mount --replace DIR` keeps the options
    #[arg(long, env = "PANDO_REPLACE")]
    pub replace: bool,
}

/// The ids that Linux shows for unmapped users (`/proc/sys/kernel/overflowuid`).
pub const NOBODY: &str = "65534:65534";

pub fn memory(text: &str) -> Result<u64, String> {
    let bytes = size::parse(text)?;
    match bytes < BUFFER_BYTES_MIN {
        true => Err(format!("a mount needs at least {}", size::show(BUFFER_BYTES_MIN))),
        false => Ok(bytes),
    }
}

pub fn user(text: &str) -> Result<(u32, u32), String> {
    let ids = text.split_once(':').and_then(|(uid, gid)| Some((uid.parse().ok()?, gid.parse().ok()?)));
    // -1 stands for "none" in system calls.
    ids.filter(|(uid, gid)| *uid != u32::MAX && *gid != u32::MAX)
        .ok_or_else(|| "give numeric user and group ids, like 1000:100; `id` shows them".into())
}

impl MountFlags {
    pub fn settings(&self) -> anyhow::Result<MountSettings> {
        Ok(MountSettings {
            client: self.client_config()?,
            options: self.mount_options(),
            outage_timeout: self.outage_timeout,
            async_names: self.async_names,
            records_lineage: !self.no_lineage,
            has_socket: !self.no_socket,
            is_daemon: self.daemon,
        })
    }

    /// The client's settings. Paths are absolute, because a daemon changes its working directory.
    fn client_config(&self) -> anyhow::Result<ClientConfig> {
        let absolute = |path: &Option<PathBuf>| {
            path.as_ref().map(|path| std::path::absolute(path).with_context(|| path.display().to_string())).transpose()
        };
        Ok(ClientConfig {
            memory_max: self.memory_max,
            memory_log: absolute(&self.memory_log)?,
            local_cache: absolute(&self.local_cache)?
                .map(|folder| LocalCache { folder, bytes_max: self.local_cache_size }),
            staging: absolute(&self.staging)?.map(|folder| Staging { folder, bytes_max: self.staging_size }),
            sync_names: self.sync_names,
            async_close: self.async_close,
            ..ClientConfig::default()
        })
    }

    pub fn has_staged_paths(&self) -> bool {
        !self.staged.is_empty()
    }

    /// The local files and folders, as the user wrote them.
    pub fn local_paths(&self) -> impl Iterator<Item = &Path> {
        [&self.local_cache, &self.staging, &self.memory_log].into_iter().filter_map(Option::as_deref)
    }

    fn mount_options(&self) -> MountOptions {
        MountOptions {
            restrictions: fstab::restrictions(&self.options),
            caches: !self.no_cache,
            passthrough: !self.no_passthrough,
            squash: self.squash(),
            staged: self.staged.clone(),
            ..MountOptions::default()
        }
    }

    fn squash(&self) -> Option<Squash> {
        let (uid, gid) = self.all_squash.or(self.root_squash)?;
        Some(Squash { everybody: self.all_squash.is_some(), uid, gid })
    }
}

// A doc comment here would become the verb's help text.
#[derive(Debug, Default, Clone, Copy, clap::Args)]
pub struct RetryFlags {
    /// Keep trying for this long, like 90s or 10m, while the servers or the store cannot be reached
    /// [default: one attempt of 10 s]
    #[arg(long, value_name = "TIME|forever", value_parser = duration, env = "PANDO_RETRY")]
    retry: Option<Duration>,
    /// If the first attempt fails, exit with 0 and keep trying in the background: for a week,
    /// unless --retry is given
    #[arg(long, requires = "daemon", env = "PANDO_BG")]
    pub bg: bool,
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    match text {
        "forever" => Ok(Duration::MAX),
        _ => time::parse(text).map_err(|_| "write it like 90s, 10m or forever"),
    }
}

pub fn outage_timeout(text: &str) -> Result<Duration, &'static str> {
    Some(duration(text)?).filter(|time| time.as_secs() >= 5).ok_or("give at least 5s, which an election may take")
}

impl RetryFlags {
    pub fn settings(&self) -> MountRetry {
        MountRetry { time_max: self.retry, in_background: self.bg }
    }
}
