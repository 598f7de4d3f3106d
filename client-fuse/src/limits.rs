//! Limits of the mount, each with its reason.

use std::time::Duration;

/// How long a dying process waits for its request. Most requests end sooner and need no cleanup.
pub(crate) const FATAL_SIGNAL_GRACE: Duration = Duration::from_millis(250);
/// How long a repeatable request waits after a handled SIGINT, SIGTERM or SIGQUIT.
pub(crate) const HANDLED_SIGNAL_GRACE: Duration = Duration::from_secs(1);
/// How long a request must stall where EINTR may surprise a program that lives on. Longer than
/// an election or the recall of a lease.
pub(crate) const STALL_GRACE: Duration = Duration::from_secs(5);
/// How often an interrupted thread's signals are read: the kernel reports only the first one.
pub(crate) const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long `stat` of the mount point waits for servers. Longer than an election or a recall.
pub(crate) const ROOT_STAT_TIME_MAX: Duration = Duration::from_secs(4);
/// The same just after such a wait: `df` asks several times.
pub(crate) const ROOT_STAT_AGAIN_TIME_MAX: Duration = Duration::from_millis(250);
/// How long `statfs` waits if the client has no earlier figures to fall back on.
pub(crate) const STATFS_TIME_MAX: Duration = Duration::from_secs(8);

/// Equal answers in a row after which a file without a lease counts as being read in a stream.
pub(crate) const STREAM_ANSWERS_MIN: u32 = 16;
/// How long such a stream reads on without asking a server: ten requests a second.
pub(crate) const STREAM_ATTR_AGE_MAX: Duration = Duration::from_millis(100);
/// A longer pause ends a stream.
pub(crate) const STREAM_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Age of directory attributes that the mount repeats. Fragmented directories have no lease.
pub(crate) const DIRECTORY_ATTR_AGE_MAX: Duration = Duration::from_secs(1);
/// How often a write checks whether the dropping of pages waits for the write itself.
pub(crate) const PAGE_LOCK_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Read-ahead for programs with a memory limit: an open file keeps the value it was opened with.
pub(crate) const LIMITED_READ_AHEAD_KB: u32 = 4096;
/// The kernel's read-ahead unless the mount can raise it.
pub(crate) const DEFAULT_READ_AHEAD_KB: u32 = 128;
/// Fewer descriptors get a warning: a loader with 1,000 cached shards open needs 2,000.
pub(crate) const DESCRIPTORS_MIN: u64 = 4096;
/// A lookup waits this long for another program to unlock a moved directory's old parent: longer
/// than a change of leader.
pub(crate) const OLD_PARENT_WAIT_MAX: Duration = Duration::from_secs(15);
/// The same if the caller cannot be seen in `/proc`, and so may hold that lock itself.
pub(crate) const OLD_PARENT_BLIND_WAIT_MAX: Duration = Duration::from_secs(1);
