//! Limits of the command line tool. Those of the file system are in `types/src/limits.rs`.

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
/// Longest line of a list of paths, in bytes: Linux opens no longer path (`PATH_MAX`).
pub const LIST_LINE_BYTES_MAX: usize = 4096;
