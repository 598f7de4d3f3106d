//! What mounts tell the cluster of their work, so that nobody has to ask each of them.
//!
//! These values are sent and never stored. An idle mount sends nothing.

use std::ops::AddAssign;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::SessionId;
use crate::project::TenantName;

/// With 10,000 busy mounts, this adds a fifth to the polls that shard 0 answers anyway.
pub const SUMMARY_INTERVAL: Duration = Duration::from_secs(5);
/// The mounts that [`MountOverview`] names: enough to see whether one machine or all are slow.
pub const SLOWEST_MOUNTS_MAX: usize = 10;

/// The work of one mount, or of many. A mount reports it per second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MountWork {
    /// Requests of the kernel, in thousandths, so that a low rate is not rounded to 0.
    pub milli_operations: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// The time that requests have waited for the metadata servers, summed.
    pub metadata_us: u64,
    /// The same for the object store, the staging disk and commits.
    pub store_us: u64,
    /// The same for free buffers.
    pub memory_us: u64,
    /// The same for limits on bytes.
    pub limit_us: u64,
    /// The same for the local cache and the cache group.
    pub cache_us: u64,
}

impl MountWork {
    fn combined(self, other: MountWork, combine: impl Fn(u64, u64) -> u64) -> MountWork {
        MountWork {
            milli_operations: combine(self.milli_operations, other.milli_operations),
            read_bytes: combine(self.read_bytes, other.read_bytes),
            written_bytes: combine(self.written_bytes, other.written_bytes),
            metadata_us: combine(self.metadata_us, other.metadata_us),
            store_us: combine(self.store_us, other.store_us),
            memory_us: combine(self.memory_us, other.memory_us),
            limit_us: combine(self.limit_us, other.limit_us),
            cache_us: combine(self.cache_us, other.cache_us),
        }
    }

    /// The work per second between two running totals that are `time` apart.
    pub fn per_second_since(self, before: MountWork, time: Duration) -> MountWork {
        let seconds = time.as_secs_f64().max(f64::MIN_POSITIVE);
        self.combined(before, |now, before| (now.saturating_sub(before) as f64 / seconds).ceil() as u64)
    }

    pub fn waited_us(&self) -> u64 {
        let parts = [self.metadata_us, self.store_us, self.memory_us, self.limit_us, self.cache_us];
        parts.into_iter().fold(0, u64::saturating_add)
    }
}

impl AddAssign for MountWork {
    fn add_assign(&mut self, other: MountWork) {
        *self = self.combined(other, u64::saturating_add);
    }
}

/// The last [`SUMMARY_INTERVAL`] of one mount, or of many.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MountSummary {
    pub work: MountWork,
    /// The requests that have ended with EIO in the last minute.
    pub io_errors: u64,
    /// The mounts whose calls to the store all fail or hang: for one mount, 0 or 1.
    pub without_store: u64,
    /// The bytes that are only on the staging disk at its end.
    pub staged_bytes: u64,
}

impl AddAssign for MountSummary {
    fn add_assign(&mut self, other: MountSummary) {
        self.work += other.work;
        self.io_errors = self.io_errors.saturating_add(other.io_errors);
        self.without_store = self.without_store.saturating_add(other.without_store);
        self.staged_bytes = self.staged_bytes.saturating_add(other.staged_bytes);
    }
}

/// Gives a mount's summary to the leader of shard 0, which ignores one without an open session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SendMountSummary {
    pub summary: MountSummary,
}

/// Reads the present summaries at the leader of shard 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadMountOverview;

/// The answer to [`ReadMountOverview`]. Its size does not depend on the number of mounts.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MountOverview {
    /// The mounts that have a present summary.
    pub busy_mounts: u64,
    pub sum: MountSummary,
    /// Those with errors first, then those that wait longest.
    pub slowest: Vec<NamedMountSummary>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedMountSummary {
    pub session: SessionId,
    /// As the mount states it.
    pub host: String,
    pub tenant: Option<TenantName>,
    pub summary: MountSummary,
}
