//! The settings of a client, and the local resources that they describe.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pando_metaclient::mount_state::MountState;
use pando_metaclient::{Local, Meta, RetryPolicy, Tls};
use pando_segments::{Environment, Store};
use pando_tasks::Dependency;
use pando_types::FsError;
use pando_types::request::MountInfo;

use crate::cache::incarnation::ClusterHistory;
use crate::cache::local::{DiskCache, LocalCache};
use crate::file::{BUFFER_BYTES_MIN, Buffers};
use crate::memory::host::{HostSampler, SampleLog};
use crate::memory::pressure::{self};
use crate::segments::staging::{Staging, StagingDisk};

/// The pause of a successor that cannot open the store.
const STORE_PAUSE: Duration = Duration::from_secs(1);

/// Settings of a client.
#[derive(Debug, Clone, Default)]
pub struct ClientConfig {
    /// The most bytes of file data in buffers; at least [`BUFFER_BYTES_MIN`]. Fewer are used under
    /// memory pressure. `None` derives it from the memory of the host and of the control group.
    pub memory_max: Option<u64>,
    /// Keeps copies of the files that are read on a local disk.
    pub local_cache: Option<LocalCache>,
    /// Keeps segments on a local disk until the store has them. Used when memory is short or
    /// `OpenMode::staged` is set.
    pub staging: Option<Staging>,
    /// A file that records the host's memory figures and the resulting limits twice a second.
    pub memory_log: Option<PathBuf>,
    /// How metadata calls are retried.
    pub retry: RetryPolicy,
    /// A metadata server in this process, which needs no connection.
    pub local: Option<Local>,
    /// Certificates, if the servers require them.
    pub tls: Option<Tls>,
    /// A file that stores this client's session id. The session of a previous process that used the
    /// file is ended first. Only one process may use the file at a time.
    pub session_file: Option<PathBuf>,
    /// Turns delegations off: every new name reaches the servers before its call returns.
    pub sync_names: bool,
    /// In a delegated directory, `close` of a small file does not wait for the commit.
    pub async_close: bool,
}

/// What a client does if its local cache cannot be used.
#[doc(hidden)]
#[derive(Debug, Clone, Copy)]
pub enum CacheNeed {
    /// It fails.
    Required,
    /// It reads from the store. A failed cache disk must not end a running mount.
    Optional,
}

pub(super) fn open_cache(
    config: &LocalCache,
    info: &MountInfo,
    need: CacheNeed,
) -> Result<Option<Arc<DiskCache>>, FsError> {
    let folder = config.folder.display();
    match (DiskCache::open(config, &info.cluster, &ClusterHistory::of(info)), need) {
        (Ok(cache), _) => Ok(Some(cache)),
        (Err(error), CacheNeed::Required) => {
            Err(FsError::unavailable(format!("the local cache {folder} cannot be used: {error}")))
        }
        (Err(error), CacheNeed::Optional) => {
            tracing::warn!(%folder, %error, "the mount goes on without its local cache");
            Ok(None)
        }
    }
}

/// A failed staging disk must not end a running mount. Its segments stay registered as staged.
pub(super) async fn open_staging(
    config: &Staging,
    info: &MountInfo,
    state: &MountState,
) -> Result<Option<StagingDisk>, FsError> {
    match StagingDisk::open(config, &info.cluster, state).await {
        Err(error) if state.is_inherited() => {
            tracing::error!("{}; the mount goes on without it until `pando mount --replace`", error.detail);
            StagingDisk::leave_to_successor(state);
            Ok(None)
        }
        opened => opened.map(Some),
    }
}

/// A successor needs no answer from the store.
pub(super) async fn open_store(meta: &Meta, info: &MountInfo) -> Result<Store, FsError> {
    let mut wait = meta.supervisor().waits().begin(Dependency::Store);
    loop {
        let opened = if meta.mount_state().is_inherited() {
            Store::reconnect(info, Environment::of_process()).await
        } else {
            Store::connect(info, Environment::of_process()).await
        };
        match opened {
            Err(error) if wait.note_failure(&error) => tokio::time::sleep(STORE_PAUSE).await,
            opened => return opened.map_err(|error| FsError::unavailable(error.to_string())),
        }
    }
}

pub(super) fn buffers(config: &ClientConfig) -> Buffers {
    let by_host = || pressure::buffer_bytes(&HostSampler::limits(), BUFFER_BYTES_MIN);
    let bytes = config.memory_max.unwrap_or_else(by_host).max(BUFFER_BYTES_MIN);
    let sample_log = config.memory_log.as_ref().and_then(|path| {
        let failed =
            |error: &std::io::Error| tracing::warn!(path = %path.display(), %error, "cannot create the memory log");
        SampleLog::create(path).inspect_err(failed).ok()
    });
    Buffers { bytes, sample_log, ..Buffers::default() }
}
