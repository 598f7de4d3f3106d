//! The parts of a file's state that say what may happen next. Not here: its bytes.

use std::collections::BTreeSet;
use std::time::Instant;

use pando_types::{FsError, RangeSet, SessionId};
use serde::{Deserialize, Serialize};

use crate::file::handle::HandleId;
use crate::file::receipt::CommitReceipt;
use crate::file::state::pending::PendingChange;
use crate::file::state::sealed::BlockPiece;

/// A prepared commit whose result has not been applied yet.
pub(super) struct ActiveCommit {
    pub(super) pending: PendingChange,
    /// The sequence number of the last block in the commit.
    pub(super) sequence: u64,
    /// Its pieces, if some are of mapped pages. Later blocks may hide them. A successor has `None`.
    pub(super) page_pieces: Option<Vec<BlockPiece>>,
    pub(super) phase: CommitPhase,
}

pub(super) enum CommitPhase {
    /// It waits for its batch or for an upload.
    Prepared,
    Sent(CommitReceipt),
    /// Its call has ended without a reply. Only its shard can end it (`commit/unanswered.rs`).
    Unanswered(CommitReceipt),
}

/// Why writers cannot go on where they were.
#[derive(Clone, Copy)]
pub(super) enum Setback {
    /// Until the writer starts again.
    Refused(Refusal),
    /// Until the file is emptied.
    Lost,
}

/// Changes that were dropped because a quota has refused them.
#[derive(Clone, Copy)]
pub(super) struct Refusal {
    /// The newest handle at that time.
    pub(super) last_handle: HandleId,
    /// The changes included a truncation of the old content to zero.
    pub(super) was_replacing: bool,
}

/// An appending write of which more pieces may follow.
pub(super) struct UnfinishedAppend {
    pub(super) handle: HandleId,
    /// When the write counts as complete. `None` if another piece is certain to follow.
    pub(super) until: Option<Instant>,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fencing {
    pub(super) fence: Option<LockFence>,
    /// The handles up to this one were open under a lock that is lost, and must not write.
    pub(super) last_fenced_handle: Option<HandleId>,
    /// The exceptions: a program has begun to lock the file through them since.
    pub(super) relocked_handles: BTreeSet<HandleId>,
    /// A program still relies on that lock, and may open the file again. So only a caller that is
    /// known to be another program may write.
    pub(super) has_lost_lock: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LockFence {
    pub(crate) session: SessionId,
    /// False after the last unlock, while changes from before it are uncommitted.
    pub(crate) is_held: bool,
}

#[derive(Default)]
pub(super) struct Failures {
    pub(super) last: Option<FsError>,
    /// Each handle remembers how many of these it has reported.
    pub(super) count: u64,
    /// The same for `rename`, `link` and the other calls without a handle.
    pub(super) reported_by_name: u64,
    /// No write and no commit has succeeded since the last one. Write-back skips the file.
    pub(super) is_current: bool,
}

/// The ranges in which this client may buffer changes (`lease.rs`).
#[derive(Default)]
pub(super) struct WriteLease {
    pub(super) ranges: RangeSet,
    pub(super) origin: LeaseOrigin,
    /// The number of the last grant.
    pub(super) grant: u64,
    /// Another client has written the file while it was open here.
    pub(super) is_shared: bool,
    /// This client had the whole file when its lease was last valid.
    pub(super) was_sole_writer: bool,
    /// Up to this version, no other client has overwritten an uncommitted change at an offset.
    pub(super) base_version: u64,
    /// False for changes from before the cluster had write leases.
    pub(super) is_guarded: bool,
    /// The leader may not know of the uncommitted changes.
    pub(super) needs_claim: bool,
    /// The next write probably begins here.
    pub(super) write_end: u64,
    pub(super) text: WrittenText,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum LeaseOrigin {
    #[default]
    Shard,
    /// No other client can reach the file without recalling its directory.
    Delegation,
    /// The shard did not answer. Writes go on, and only their guard protects others.
    Assumed,
}

/// What was written since the file was last emptied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum WrittenText {
    #[default]
    OpenLine,
    WholeLines,
    NoLog,
}

/// A request of the kernel whose bytes the file has taken. The kernel sends one at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AcceptedAppend {
    pub(crate) handle: u64,
    pub(crate) request: u64,
    /// Only release 0.3.0 saves `None`, before the write.
    pub(crate) written: Option<u32>,
}
