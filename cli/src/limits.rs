//! Limits of the command line tool. Those of the file system are in `types/src/limits.rs`.

/// Longest error or log line, in bytes: a few long paths fit, and the line fits on one screen.
pub const MESSAGE_BYTES_MAX: usize = 1800;
/// Longest line of a list of paths, in bytes: Linux opens no longer path (`PATH_MAX`).
pub const LIST_LINE_BYTES_MAX: usize = 4096;
