//! The timings and sizes of Raft groups.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use pando_types::NodeId;

use crate::error::RaftError;
use crate::suspension::{self, SuspendedTime};

/// Runs before each fsync of the log, so that tests can make the fsync fail.
pub type SyncFault = Arc<dyn Fn() -> io::Result<()> + Send + Sync>;

/// The settings of all groups on a node. All nodes of a cluster must use the same timings.
#[derive(Clone)]
pub struct RaftOptions {
    /// The interval between a leader's heartbeats.
    pub heartbeat: Duration,
    /// The shortest election timeout. Each timeout is random, up to `election_max`.
    pub election_min: Duration,
    /// The longest election timeout, and the length of the leader lease.
    pub election_max: Duration,
    /// Longest wait of a proposal and of a read fence.
    pub propose_timeout: Duration,
    /// The machine is flushed and the log purged after this many entries.
    pub flush_entries: u64,
    /// The machine is also flushed after this many bytes of payloads.
    pub flush_bytes: u64,
    /// The size of each write buffer of the log database. Most entries are purged before they leave
    /// the buffer. The disk needs space for several buffers.
    pub write_buffer_bytes: usize,
    /// Every read asks a majority instead of trusting the leader lease.
    pub confirm_reads: bool,
    /// A leader lease ends when this grows.
    pub suspended_time: SuspendedTime,
    /// Opens a damaged log without the records that cannot be read. Acknowledged changes are lost.
    pub accept_loss: bool,
    /// For tests: runs before each fsync of the log. Its error counts as a failed fsync.
    pub sync_fault: Option<SyncFault>,
}

impl Default for RaftOptions {
    fn default() -> RaftOptions {
        RaftOptions {
            heartbeat: Duration::from_millis(150),
            election_min: Duration::from_millis(600),
            election_max: Duration::from_millis(1000),
            propose_timeout: Duration::from_secs(10),
            flush_entries: 64 << 10,
            flush_bytes: 256 << 20,
            write_buffer_bytes: 16 << 20,
            confirm_reads: false,
            suspended_time: Arc::new(suspension::of_host),
            accept_loss: false,
            sync_fault: None,
        }
    }
}

impl fmt::Debug for RaftOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "heartbeat {:?}, election {:?} to {:?}", self.heartbeat, self.election_min, self.election_max)
    }
}

impl RaftOptions {
    /// After a majority has heard from a leader, no other leader is elected for this long.
    pub(crate) fn lease(&self) -> Duration {
        self.election_max
    }

    /// How long a restarted replica neither votes nor campaigns: the lease plus an offset per node,
    /// so that nodes do not all campaign at once after a power cut.
    pub(crate) fn silence(&self, node: NodeId) -> Duration {
        let spread = u32::try_from(node.0 % 8).expect("below 8");
        self.lease() + self.heartbeat / 2 * spread
    }

    pub(crate) fn validate(&self) -> Result<(), RaftError> {
        if self.flush_entries == 0 || self.flush_bytes == 0 {
            return Err(RaftError::Options("flush_entries and flush_bytes must be above 0".to_owned()));
        }
        if self.heartbeat < Duration::from_millis(5) || self.election_min < self.heartbeat * 2 {
            return Err(RaftError::Options("election_min must be at least two heartbeats of at least 5 ms".to_owned()));
        }
        Ok(())
    }
}
