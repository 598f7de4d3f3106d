//! The table of all background workers, each with its name, its backoff and its kind of round.
//!
//! Not here: what a worker does, and when it has work; both are beside its subject.
//! Invariant: a released name stays, because it is a label of metrics.

use std::fmt;
use std::time::Duration;

/// The pause after a failed round. It doubles with each further failure.
#[derive(Debug, Clone, Copy)]
struct Backoff {
    first: Duration,
    max: Duration,
}

/// A lease or a waiting call depends on the next round.
const URGENT: Backoff = Backoff { first: Duration::from_millis(50), max: Duration::from_millis(50) };
/// One round serves many shards or files, and one that fails must not slow down the others.
const SHARED: Backoff = Backoff { first: Duration::from_millis(50), max: Duration::from_millis(500) };
/// Users notice a delay, so the work goes on soon after an outage.
const PROMPT: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(2) };
/// Users notice only a long delay.
const STEADY: Backoff = Backoff { first: Duration::from_secs(5), max: Duration::from_secs(10) };
/// Nobody waits for the work, and a round is expensive.
const PATIENT: Backoff = Backoff { first: Duration::from_secs(15), max: Duration::from_secs(60) };

/// The longest round of bounded work: several calls, each of which may reach its deadline.
const SHORT: Duration = Duration::from_secs(5 * 60);
/// The longest round whose work grows with the data.
const LONG: Duration = Duration::from_secs(24 * 3600);

macro_rules! worker_kinds {
    ($($kind:ident $name:literal $backoff:ident $round:ident,)*) => {
        /// A kind of background worker. A process may run one for each shard or connection.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum WorkerKind {
            $($kind,)*
        }

        impl WorkerKind {
            pub const ALL: &[WorkerKind] = &[$(WorkerKind::$kind,)*];

            /// The name in logs, metrics and the status.
            pub fn name(self) -> &'static str {
                match self {
                    $(WorkerKind::$kind => $name,)*
                }
            }

            fn backoff(self) -> Backoff {
                match self {
                    $(WorkerKind::$kind => $backoff,)*
                }
            }

            pub(crate) fn round_time_max(self) -> Duration {
                match self {
                    $(WorkerKind::$kind => $round,)*
                }
            }
        }
    };
}

worker_kinds! {
    // Every node and every client.
    Watchdog "watchdog" STEADY SHORT,

    // A server's data directory and store.
    DamagedFiles "damaged-files" PROMPT LONG,
    DiskReserve "disk-reserve" PROMPT SHORT,
    Incarnation "incarnation" URGENT SHORT,
    MapFile "map-file" STEADY SHORT,
    StoreOwnership "store-ownership" PROMPT SHORT,

    // A node.
    AddressAnnouncement "address-announcement" PROMPT SHORT,
    Availability "availability" PROMPT SHORT,
    AwaySessions "away-sessions" PATIENT LONG,
    BackupSettings "backup-settings" PROMPT SHORT,
    BandwidthLimits "bandwidth-limits" PROMPT SHORT,
    ClockSurvey "clock-survey" PROMPT SHORT,
    CrossShardRecovery "cross-shard-recovery" SHARED SHORT,
    DamageMarks "damage-marks" STEADY LONG,
    Fragments "fragments" SHARED LONG,
    Heartbeats "heartbeats" URGENT SHORT,
    MapAnnouncement "map-announcement" SHARED SHORT,
    MapFetch "map-fetch" PROMPT SHORT,
    NodeFitness "node-fitness" PROMPT SHORT,
    NodeSurvey "node-survey" SHARED SHORT,
    OperationLimits "operation-limits" URGENT SHORT,
    Placement "placement" SHARED SHORT,
    ProjectRetag "project-retag" SHARED LONG,
    Projects "projects" SHARED SHORT,
    RemovalCheck "removal-check" PROMPT SHORT,
    ReplicaComparison "replica-comparison" STEADY LONG,
    RestorePoints "restore-points" PROMPT LONG,
    Scrub "scrub" PATIENT LONG,
    ShardMerges "shard-merges" PROMPT LONG,
    ShardSplits "shard-splits" SHARED SHORT,
    SlotLinks "slot-links" STEADY LONG,
    SnapshotCatchUp "snapshot-catch-up" PROMPT SHORT,
    SnapshotList "snapshot-list" PROMPT SHORT,
    SnapshotSchedules "snapshot-schedules" STEADY LONG,
    StagingAudit "staging-audit" STEADY LONG,
    TenantTable "tenant-table" PROMPT SHORT,
    TreePurge "tree-purge" SHARED LONG,

    // Each replica of a shard.
    BackupUpload "backup-upload" STEADY LONG,
    GarbageCollection "garbage-collection" PROMPT LONG,
    GarbageScan "garbage-scan" PATIENT LONG,
    HistoryCollection "history-collection" PATIENT LONG,
    LeakSearch "leak-search" PATIENT LONG,
    LeaseRelease "lease-release" URGENT SHORT,
    LogCompaction "log-compaction" PROMPT LONG,
    Repack "repack" PATIENT LONG,
    ReplicaMoves "replica-moves" SHARED SHORT,
    SessionExpiry "session-expiry" SHARED LONG,
    SmallFileMoves "small-file-moves" PROMPT LONG,

    // A client.
    AbandonedSegments "abandoned-segments" STEADY LONG,
    BufferReclaim "buffer-reclaim" URGENT SHORT,
    InlineMoves "inline-moves" PROMPT LONG,
    KeepAlive "keep-alive" STEADY SHORT,
    LockReturn "lock-return" PROMPT LONG,
    LossReports "loss-reports" PROMPT LONG,
    MemoryPressure "memory-pressure" SHARED SHORT,
    OrphanRelease "orphan-release" PROMPT LONG,
    Recalls "recalls" URGENT SHORT,
    TransferReports "transfer-reports" PROMPT SHORT,
    UnusedSegments "unused-segments" SHARED SHORT,
    UseReports "use-reports" PROMPT LONG,
    WriteBack "write-back" PROMPT LONG,

    // A mount.
    KernelMemory "kernel-memory" PROMPT SHORT,
    MountSummary "mount-summary" STEADY SHORT,

    // A client with a staging folder, or in a cache group.
    GroupExpiry "group-expiry" PROMPT SHORT,
    GroupMembership "group-membership" PROMPT SHORT,
    PartnerCopies "partner-copies" PROMPT SHORT,
    PartnerRecords "partner-records" PROMPT SHORT,
    StagedUploads "staged-uploads" PROMPT LONG,
    StagingRegistration "staging-registration" PROMPT SHORT,

    // An S3 gateway.
    AbandonedUploads "abandoned-uploads" PATIENT LONG,
    IdleSessions "idle-sessions" PROMPT LONG,
}

impl WorkerKind {
    pub fn of_name(name: &str) -> Option<WorkerKind> {
        WorkerKind::ALL.iter().copied().find(|kind| kind.name() == name)
    }

    /// The pause after this many failed rounds in a row.
    pub(crate) fn pause_after(self, failures: u32) -> Duration {
        assert!(failures > 0, "only a failure has a backoff");
        let Backoff { first, max } = self.backoff();
        first.saturating_mul(2_u32.saturating_pow(failures - 1)).min(max)
    }
}

impl fmt::Display for WorkerKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn manual_lists_exactly_these_workers() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/background-workers.md");
        let page = std::fs::read_to_string(path).unwrap();
        let listed = BTreeSet::from_iter(page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next()));
        assert_eq!(listed, WorkerKind::ALL.iter().map(|kind| kind.name()).collect());
        assert_eq!(listed.len(), WorkerKind::ALL.len());
    }
}
