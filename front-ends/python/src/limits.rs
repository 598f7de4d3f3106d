//! The limits of the native module.

use std::time::Duration;

/// How often a long call lets Python handle signals such as Ctrl-C.
pub(crate) const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a client without a mount repeats that its calls wait for the same shard.
pub(crate) const OUTAGE_REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// The most threads of one call that make system calls on a mount.
pub(crate) const THREADS_MAX: usize = 8;
/// The most files that one call has open on a mount, far below the usual limit of 1,024.
pub(crate) const OPEN_FILES_MAX: usize = 64;
/// A thread reads at least this much of a large range, so that starting it pays.
pub(crate) const PIECE_BYTES_MIN: usize = 2 << 20;
/// A thread reads at most this much at once, so that a signal ends the call soon.
pub(crate) const PIECE_BYTES_MAX: usize = 128 << 20;
/// The most unused connections to a mount that a process keeps.
pub(crate) const IDLE_CONNECTIONS_MAX: usize = 4;
/// How long a process uses only system calls after the mount's socket has refused it.
pub(crate) const RECONNECT_PAUSE: Duration = Duration::from_secs(10);
/// The memory for file data of a client without a mount, unless the user sets it.
pub(crate) const MEMORY_BYTES_DEFAULT: u64 = 512 << 20;
/// The single calls of one batch that a client without a mount makes at the same time.
pub(crate) const CALLS_PARALLEL_MAX: usize = 16;
/// The size of one read or write of a client without a mount.
pub(crate) const TRANSFER_BYTES: usize = 2 << 20;
/// The reads of one file that are in flight, for each thread of a client without a mount.
pub(crate) const TRANSFERS_PER_THREAD: usize = 2;
/// The files that a client without a mount creates in one step; their bytes are copied.
pub(crate) const CREATES_PER_STEP_MAX: usize = 1024;
/// The entries of a directory that a client without a mount asks for at once.
pub(crate) const ENTRIES_PER_PAGE: u32 = 1024;
/// A result of this size is copied into its `bytes` object without the GIL.
pub(crate) const DETACHED_COPY_BYTES_MIN: usize = 1 << 20;
/// A large result is freed in steps of this size while it is copied, so it is never held twice.
pub(crate) const COPY_STEP_BYTES: usize = 8 << 20;
/// How long after a signal has ended a call of a client without a mount its closes may give up.
/// This is the time in which the program unwinds and exits.
pub(crate) const UNWINDING_TIME: Duration = Duration::from_secs(30);
/// How long such a close waits without a finished upload. Longer than an election.
pub(crate) const CLOSE_STALL_MAX: Duration = Duration::from_secs(5);
