//! Limits of a mount's keeper and workers.

use std::time::Duration;

/// How long a line of /etc/fstab is retried by default, as in nfs(5).
pub const MOUNT_RETRY_FSTAB: Duration = Duration::from_secs(2 * 60);
/// How long a mount with `bg` is retried by default, as in nfs(5): about a week.
pub const MOUNT_RETRY_BACKGROUND: Duration = Duration::from_secs(10_000 * 60);
/// Pause between mount attempts, so that immediate failures do not cause a busy loop.
pub const MOUNT_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Interval between log lines of a waiting mount: a week of them is 2 MB.
pub const MOUNT_RETRY_REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// A mount attempt that fails within this time was refused. A timeout takes 10 s.
pub const MOUNT_REFUSAL_TIME_MAX: Duration = Duration::from_secs(8);
/// A FUSE session ends with its last mount. If it lasts longer than this, another mount exists.
pub const SESSION_END_TIME_MAX: Duration = Duration::from_secs(2);
/// The queries that a mount runs for its users at once. Each is a process with its own memory.
pub const MOUNT_QUERIES_MAX: usize = 4;
/// The same for one user: as many as `pando mcp` runs.
pub const MOUNT_QUERIES_PER_USER_MAX: usize = pando_insight::limits::MCP_QUERIES_MAX;
/// The highest `--time-max` of a query that a mount runs.
pub const MOUNT_QUERY_TIME_MAX: Duration = Duration::from_secs(3600);
/// The highest `--memory-max` of such a query. It counts in the mount's control group.
pub const MOUNT_QUERY_MEMORY_BYTES_MAX: u64 = 2 << 30;
/// The reports that a mount fetches for its users at once. Each one asks every node.
pub const MOUNT_STATUSES_MAX: usize = 4;
/// A keeper gives up a mount whose workers have kept crashing or failing for this long, so that
/// callers get their error within a minute.
pub const WORKER_OUTAGE_MAX: Duration = Duration::from_secs(45);
/// A worker that has served for this long is stable: the waiting calls have had their answers.
pub const WORKER_STABLE_TIME: Duration = Duration::from_secs(2);
/// The pause after a worker that could not start, so that its failure is no busy loop.
pub const WORKER_RETRY_PAUSE: Duration = Duration::from_millis(250);
/// How long a stopped keeper waits for a worker that is starting or dying.
pub const WORKER_STOP_TIME_MAX: Duration = Duration::from_secs(3);
/// The time for the checks of a new worker and for the hand-over, which take 30 s each at most.
pub const REPLACE_TIME_MAX: Duration = Duration::from_secs(90);
/// How long one side of a keeper's socket waits for a message that the other sends at once.
pub const KEEPER_ANSWER_TIME_MAX: Duration = Duration::from_secs(3);
