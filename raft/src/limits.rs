//! The limits of this crate, with their reasons.

use std::time::Duration;

use pando_types::limits::{ENTRY_BYTES_MAX, FRAME_BYTES_MAX};

/// Largest payload of a proposal, in bytes: a log entry of commands with its envelope. It must fit
/// in one frame.
pub(crate) const PAYLOAD_BYTES_MAX: usize = ENTRY_BYTES_MAX + (1 << 20);
/// An append message takes no further entry beyond this many bytes; one entry always fits.
pub(crate) const APPEND_BYTES_MAX: usize = 2 << 20;
/// Most entries in one append message.
pub(crate) const APPEND_ENTRIES_MAX: u64 = 512;
/// Entries of one batch handed to the machine: about a millisecond of work.
pub(crate) const BATCH_ENTRIES_MAX: usize = 128;
/// Bytes of payloads after which a batch is handed to the machine.
pub(crate) const BATCH_BYTES_MAX: usize = 1 << 20;
/// A batch with more bytes is applied outside the runtime's worker threads. This size is about 200
/// commands, or half a millisecond.
pub(crate) const BATCH_INLINE_BYTES_MAX: usize = 32 << 10;
/// Largest chunk of an image, in bytes: one frame holds it.
pub(crate) const IMAGE_CHUNK_BYTES_MAX: usize = 4 << 20;
/// Proposals and messages queued for one group; further callers wait.
pub(crate) const GROUP_QUEUE_MAX: u64 = 4096;
/// Appends that may wait for one fsync, over all groups of the node.
pub(crate) const SYNC_QUEUE_MAX: usize = 64 << 10;
/// Bytes of the newest log records that each group keeps in memory: several batches of small
/// changes.
pub(crate) const RECENT_BYTES_MAX: usize = 256 << 10;
/// The timeout of an append with entries. The follower's fsync may have to wait for other fsyncs.
pub(crate) const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of one message of an image transfer.
pub(crate) const IMAGE_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// A transfer goes on where it was if its receiver answers again within this time.
pub(crate) const IMAGE_RESUME_TIME: Duration = Duration::from_secs(60);
/// The pause before a message of an image is repeated.
pub(crate) const IMAGE_RETRY: Duration = Duration::from_millis(200);
/// The most flushes whose entries stay in the log for an image: by default 16 GiB.
pub(crate) const HELD_FLUSHES_MAX: u32 = 64;
/// How often a sender asks whether its image has been installed.
pub(crate) const IMAGE_POLL: Duration = Duration::from_millis(50);
/// The longest wait for a flush of the machine before the log is purged.
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(600);
/// The longest time for flushing the machine and purging the whole log.
pub(crate) const FORGET_TIMEOUT: Duration = Duration::from_secs(60);
/// The wait of one try within [`FORGET_TIMEOUT`].
pub(crate) const FORGET_TRY: Duration = Duration::from_secs(5);
/// The file SYNCED reaches the disk within this time. Syncing it with every fsync of the log would
/// double the latency of a change.
pub(crate) const SYNCED_MARK_DELAY_MAX: Duration = Duration::from_secs(1);
/// A suspension of the host below this is within the margin of the leader lease.
pub(crate) const SUSPENSION_IGNORED: Duration = Duration::from_millis(10);
/// A group's tasks must have ended this long after its shutdown began.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

const _: () = assert!(PAYLOAD_BYTES_MAX + APPEND_BYTES_MAX < FRAME_BYTES_MAX);
const _: () = assert!(IMAGE_CHUNK_BYTES_MAX + 4096 < FRAME_BYTES_MAX);
const _: () = assert!(APPEND_BYTES_MAX <= PAYLOAD_BYTES_MAX && BATCH_BYTES_MAX <= PAYLOAD_BYTES_MAX);
