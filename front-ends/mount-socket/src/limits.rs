//! The limits of the socket. Together they bound the memory that callers can take from a mount.

use std::time::Duration;

/// Most connections of a mount. Further callers use system calls.
pub(crate) const CONNECTIONS_MAX: usize = 512;
/// Most connections of one user: 8 GPUs with 32 loader processes each.
pub(crate) const CONNECTIONS_PER_USER_MAX: usize = 256;
/// Most paths in a request. The lookup of each may bring 16 KiB of its file.
pub const PATHS_PER_REQUEST_MAX: usize = 256;
/// Most directories that one request lists.
pub const DIRECTORIES_PER_REQUEST_MAX: usize = 16;
/// Most entries of one directory in an answer.
pub(crate) const ENTRIES_PER_PAGE_MAX: u32 = 512;
/// The longest range that is read. The kernel reads longer ones faster: it caches them, reads
/// ahead, and copies once.
pub const RANGE_BYTES_MAX: u64 = 1 << 20;
/// The shared memory of a connection. A larger batch passes through it in several answers.
pub(crate) const WINDOW_BYTES: usize = 4 << 20;
/// The ranges of one connection that are fetched at the same time.
pub(crate) const READS_PARALLEL_MAX: usize = 32;
/// The first message holds only a ticket.
pub(crate) const HELLO_BYTES_MAX: usize = 256;
/// The largest request: the most paths, each of the greatest length.
pub(crate) const REQUEST_BYTES_MAX: usize = PATHS_PER_REQUEST_MAX * (4096 + 32);
/// The largest answer: full pages of the longest names.
pub(crate) const ANSWER_BYTES_MAX: usize = DIRECTORIES_PER_REQUEST_MAX * ENTRIES_PER_PAGE_MAX as usize * 512;
/// A file in `/proc` that describes a caller. This has room for 1,024 groups.
pub(crate) const PROC_FILE_BYTES_MAX: usize = 16 << 10;
/// How long a new connection may take to show its ticket.
pub(crate) const HELLO_TIME_MAX: Duration = Duration::from_secs(5);
/// How long the mount waits for a caller before it frees the connection. The caller connects again.
pub(crate) const IDLE_TIME_MAX: Duration = Duration::from_secs(60);
/// The pause after `accept` has failed, usually for lack of file descriptors.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How often a waiting caller asks whether it should go on waiting.
pub(crate) const WAIT_INTERVAL: Duration = Duration::from_millis(100);
