//! The limits of the file system, each with its reason.

use std::time::Duration;

/// How long a dying process waits for its request. Most requests end sooner and need no cleanup.
pub(crate) const FATAL_SIGNAL_GRACE: Duration = Duration::from_millis(250);
/// How long a repeatable request waits after a handled SIGINT, SIGTERM or SIGQUIT.
pub(crate) const HANDLED_SIGNAL_GRACE: Duration = Duration::from_secs(1);
/// How long a request must stall before it fails with an EINTR that the program may not expect.
/// Longer than an election or the recall of a lease.
pub(crate) const STALL_GRACE: Duration = Duration::from_secs(5);
/// How long a failed process waits for its last `close`, once calls wait for an outage.
pub(crate) const FAILED_EXIT_GRACE: Duration = Duration::from_secs(2);
/// Beyond this many abandoned requests, those that change nothing are dropped.
pub(crate) const ABANDONED_MAX: usize = 64;
/// How often an interrupted thread's signals are read: the kernel reports only the first one.
pub(crate) const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long `stat` of the mount point waits for servers. Longer than an election or a recall.
pub(crate) const ROOT_STAT_TIME_MAX: Duration = Duration::from_secs(4);
/// The same limit for a `stat` that directly follows a timeout. It is short because `df` asks
/// several times.
pub(crate) const ROOT_STAT_AGAIN_TIME_MAX: Duration = Duration::from_millis(250);
/// How long `statfs` waits if the client has no earlier figures to fall back on.
pub(crate) const STATFS_TIME_MAX: Duration = Duration::from_secs(8);

/// The maximum age of cached attributes of a fragmented directory, which has no lease.
pub(crate) const DIRECTORY_ATTR_AGE_MAX: Duration = Duration::from_secs(1);
/// How often a write checks whether the thread that drops pages is blocked on a page's lock, which
/// the write itself may hold.
pub(crate) const PAGE_LOCK_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A lookup waits this long for another program to unlock a moved directory's old parent: longer
/// than a change of leader.
pub(crate) const OLD_PARENT_WAIT_MAX: Duration = Duration::from_secs(15);
/// The limit if the calling thread cannot be inspected, and so may hold that lock itself.
pub(crate) const OLD_PARENT_BLIND_WAIT_MAX: Duration = Duration::from_secs(1);

/// How long an open waits for the release of a conflicting handle. The kernel sends a release
/// asynchronously, possibly after the parent of an ended program has continued.
pub(crate) const RELEASE_TIME_MAX: Duration = Duration::from_millis(200);
/// The pause between checks in short waits that have no event: the resolution of tokio's timer.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Read-aheads that may wait for byte limits. The kernel runs 64 requests in the background, and
/// other programs need the rest.
pub(crate) const LIMITED_READ_AHEADS_MAX: usize = 32;

/// A repeated request that stays open through this many crashes may be their cause.
pub(crate) const CRASH_LOOP_CRASHES_MIN: u64 = 5;
/// A successor first answers the calls that have waited for it, because a drop of pages makes the
/// kernel ignore the attributes in those replies.
pub(crate) const INHERITED_PAGES_DELAY: Duration = Duration::from_millis(200);
/// After this time the kernel has repeated all requests that a predecessor had not answered.
pub(crate) const REPEAT_TIME_MAX: Duration = Duration::from_secs(60);
/// The unused inherited inodes wait this long, so that the requests of the pause come first.
pub(crate) const RESTORE_DELAY: Duration = Duration::from_secs(1);
