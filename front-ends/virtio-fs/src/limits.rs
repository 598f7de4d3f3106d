//! The limits of a virtio-fs device, each with its reason.

use std::time::Duration;

/// One queue for `FUSE_FORGET`, and up to 63 for requests. The library names them in 64 bits.
pub(crate) const QUEUES: usize = 64;
/// The requests that are taken from one queue before the other queues are served.
pub(crate) const QUEUE_BATCH_MAX: usize = 16;
/// The largest queue that QEMU offers. It also bounds the requests in progress.
pub(crate) const QUEUE_SIZE_MAX: usize = 1024;
/// The buffers of one request. Linux needs one for each of 256 pages, and a few more.
pub(crate) const CHAIN_BUFFERS_MAX: usize = 1024;
/// The content in one message: the most that Linux sends with pages of 4 KiB. A larger read is
/// sent to the daemon in parts.
pub(crate) const CONTENT_BYTES_MAX: usize = 1 << 20;
/// The same if the sockets' buffers cannot be raised above the default of `net.core.wmem_max`.
pub(crate) const CONTENT_BYTES_MIN: usize = 128 << 10;
/// The page sizes of Linux. A guest does not say which one it has.
pub(crate) const PAGE_BYTES_MIN: usize = 4 << 10;
pub(crate) const PAGE_BYTES_MAX: usize = 64 << 10;
/// Room for the headers beside the content of a message.
pub(crate) const HEADER_BYTES_MAX: usize = 4096;
/// Any request but a write. The largest sets an extended attribute of 64 KiB.
pub(crate) const REQUEST_BYTES_MAX: usize = (64 << 10) + HEADER_BYTES_MAX;
/// The inodes that a guest may refer to. Each takes about 300 bytes here and 1 KiB in the guest.
pub(crate) const INODES_MAX: usize = 1 << 24;
/// The files and directories that a guest may have open: Linux's limit for one process.
pub(crate) const HANDLES_MAX: usize = 1 << 20;
/// How often a request is sent again. It may be the reason why the daemon ends.
pub(crate) const REPEATS_MAX: u32 = 5;
/// A read without a reply is sent again after this time, which is longer than the client retries.
/// The host's kernel drops a large reply if it has no contiguous memory for it.
pub(crate) const READ_REPEAT_DELAY: Duration = Duration::from_secs(45);
/// How long a hypervisor that stops the queues waits for their requests. They then fail with EIO.
pub(crate) const QUEUE_STOP_TIME_MAX: Duration = Duration::from_secs(10);
/// Waits for locks are cancelled after this part of that time. The rest is for the daemon's reply,
/// which says whether the lock was granted first.
pub(crate) const LOCK_CANCEL_DELAY: Duration = Duration::from_secs(2);
/// How long a daemon that stops may take for its requests and commits.
pub(crate) const STOP_TIME_MAX: Duration = Duration::from_secs(20);
/// How often the device process checks its deadlines.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// The pause between checks in short waits that have no event.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A device process with neither guest nor daemon ends after this time. A daemon is away for a
/// moment between two mounts of the guest.
pub(crate) const IDLE_TIME_MAX: Duration = Duration::from_secs(1);
/// How long the two processes wait for each other at a start, also on an overloaded host.
pub(crate) const START_TIME_MAX: Duration = Duration::from_secs(30);
/// How long a daemon waits for the lock of one that was just killed.
pub(crate) const LOCK_TIME_MAX: Duration = Duration::from_secs(2);
/// The pause between attempts to reach the cluster for a guest's next mount.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A socket's address holds 107 bytes, and the link's path is longer by its suffix.
pub(crate) const SOCKET_PATH_BYTES_MAX: usize = 102;
/// The directories that a guest may have open. Each keeps a page of up to 400 KiB.
pub(crate) const DIRECTORIES_MAX: usize = 4096;
