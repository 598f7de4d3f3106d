//! Limits of the workflows. Those of the file system are in `types/src/limits.rs`.

use std::time::Duration;

/// Paths that wait for a worker thread. This keeps memory independent of the size of a tree.
pub const WALK_QUEUE_MAX: usize = 1024;
/// Files that are verified or flushed in parallel, to hide the latency of the object store.
pub const WALK_THREADS: usize = 16;
/// Paths that a restore resolves or replaces in parallel, to hide the latency of the servers.
pub const RESTORE_PARALLEL_MAX: usize = 16;
/// Longest line of a list of paths, in bytes: Linux opens no longer path (`PATH_MAX`).
pub const LIST_LINE_BYTES_MAX: usize = 4096;
/// Most snapshots of one trash. More would leave too few for the rest of the cluster.
pub const TRASH_SNAPSHOTS_MAX: u32 = 1024;
/// How long a snapshot is retried while a shard has no leader: several elections.
pub const SNAPSHOT_RETRY_TIME_MAX: Duration = Duration::from_secs(20);
/// Projects whose paths are looked for in parallel, to hide the latency of the servers.
pub const PATHS_PARALLEL_MAX: usize = 16;
