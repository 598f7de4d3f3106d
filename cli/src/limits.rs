//! Limits of the command line tool. Those of the file system are in `lib/types/src/limits.rs`.

use std::time::Duration;

/// Connections to `--http` at a time: a few scrapers and probes, far below any descriptor limit.
pub const HTTP_CONNECTIONS_MAX: usize = 32;
/// Largest HTTP request head, in bytes: enough for a scraper's token.
pub const HTTP_HEAD_BYTES_MAX: usize = 16 << 10;
/// Longest error or log line, in bytes: a few long paths fit, and the line fits on one screen.
pub const MESSAGE_BYTES_MAX: usize = 1800;
/// A larger log is rotated to `.old`. This holds weeks of warnings and fits on a small disk.
pub const LOG_BYTES_MAX: u64 = 16 << 20;
/// Most distinct log lines whose repetitions are counted at a time; further ones are all written.
pub const LOG_LINES_COUNTED_MAX: usize = 1024;
/// Widest line of help: it fits a default terminal, also through a pager.
pub const HELP_COLUMNS_MAX: usize = 80;
/// Interval between progress reports on a terminal: slow enough to read.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between progress reports in a log, where each report takes a line.
pub const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(5);
/// Failed files that a verb names, so that the list fits on a screen. The others are counted.
pub const FAILED_FILES_NAMED_MAX: u64 = 10;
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
/// The start timeout requested from systemd for one mount attempt: several calls of 30 s each.
pub const MOUNT_ATTEMPT_TIME_MAX: Duration = Duration::from_secs(180);
/// How long a notification waits for space in systemd's queue, which may be full during boot.
pub const NOTIFY_TIME_MAX: Duration = Duration::from_secs(5);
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
/// How long a verb waits at a mount's socket. A report takes up to 12 s, and may follow others.
pub const MOUNT_ANSWER_TIME_MAX: Duration = Duration::from_secs(60);
/// A keeper gives up a mount that has had no stable worker for this long, so that callers get their
/// error within a minute.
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
/// The mounts that `pando csi mounts` runs at a time. Each is a process with its own buffers.
pub const NODE_MOUNTS_MAX: usize = 64;
/// How long the driver waits for a new mount. The kubelet waits two minutes for the driver.
pub const NODE_MOUNT_TIME_MAX: Duration = Duration::from_secs(90);
/// How long the driver waits for a process that serves mounts, which may be restarting.
pub const NODE_PEER_TIME_MAX: Duration = Duration::from_secs(10);
/// How often a node's process looks for another one's lock or readiness. Calls may wait meanwhile.
pub const NODE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often it looks for mounts that have ended or have no volumes.
pub const NODE_SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// How often it looks for staged bytes without a mount, and for unused caches.
pub const NODE_DISKS_INTERVAL: Duration = Duration::from_secs(60);
/// The cache of a node's mount is deleted after this time without the mount. It outlasts a weekend.
pub const NODE_CACHE_UNUSED_TIME_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
