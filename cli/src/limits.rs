//! Limits of the command line tool. Those of the file system are in `types/src/limits.rs`.

use std::time::Duration;

/// Connections to `--http` at a time: a few scrapers and probes, far below any descriptor limit.
pub const HTTP_CONNECTIONS_MAX: usize = 32;
/// Largest head of an HTTP request, in bytes: room for a scraper's token.
pub const HTTP_HEAD_BYTES_MAX: usize = 16 << 10;
/// Longest error or log line, in bytes: a few long paths fit, and the line fits on one screen.
pub const MESSAGE_BYTES_MAX: usize = 1800;
/// A log file that is larger becomes `.old`: weeks of warnings, and no danger to a small disk.
pub const LOG_BYTES_MAX: u64 = 16 << 20;
/// Most distinct log lines whose repetitions are counted at a time; further ones are all written.
pub const LOG_LINES_COUNTED_MAX: usize = 1024;
/// Widest line of help: it fits a default terminal, also through a pager.
pub const HELP_COLUMNS_MAX: usize = 80;
/// Between two reports of progress on a terminal: slow enough to read.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The same in a log, where each report takes a line.
pub const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(5);
/// Work that ends within this shows no progress, so its total is not counted.
pub const PROGRESS_COUNT_DELAY: Duration = Duration::from_millis(500);
/// How long a line of /etc/fstab is retried by default, as in nfs(5).
pub const MOUNT_RETRY_FSTAB: Duration = Duration::from_secs(2 * 60);
/// The same with `bg`, as in nfs(5): about a week.
pub const MOUNT_RETRY_BACKGROUND: Duration = Duration::from_secs(10_000 * 60);
/// Between two attempts to mount, so that immediate failures do not spin.
pub const MOUNT_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Between two lines of a waiting mount: a week of them is 2 MB of log.
pub const MOUNT_RETRY_REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// An attempt to mount that fails within this was refused: silent servers are asked for 10 s.
pub const MOUNT_REFUSAL_TIME_MAX: Duration = Duration::from_secs(8);
/// What systemd is asked to allow for one attempt to mount: several calls of 30 s each.
pub const MOUNT_ATTEMPT_TIME_MAX: Duration = Duration::from_secs(180);
/// How long a notification waits for room in systemd's queue, which may be full during a boot.
pub const NOTIFY_TIME_MAX: Duration = Duration::from_secs(5);
/// A FUSE session ends at once with its last mount; one that outlasts this has another.
pub const SESSION_END_TIME_MAX: Duration = Duration::from_secs(2);
/// Longest line of a list of paths, in bytes: Linux opens no longer path (`PATH_MAX`).
pub const LIST_LINE_BYTES_MAX: usize = 4096;
