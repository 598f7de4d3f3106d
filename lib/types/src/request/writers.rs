//! Write leases: the right of one client to buffer changes of a byte range.
//!
//! See docs/internals/write-leases.md. Invariant: a leader counts every range as leased that its
//! client may count as leased.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::read::Content;
use crate::attr::Attr;
use crate::command::DamageChange;
use crate::extent::FileRange;
use crate::ids::{InodeId, SegmentId};

/// A client may open a file under a lease that it has asked for this long ago. After that the
/// leader drops the lease, unless the client's polls show the file as open.
pub const UNOPENED_LEASE_TIME: Duration = Duration::from_secs(1);
/// How long a pin lasts unless it is renewed or released.
pub const PIN_TIME: Duration = Duration::from_secs(3600);
/// The most ranges of one lease.
pub const LEASED_RANGES_MAX: usize = 1024;
/// The most ranges of one claim. A client commits a file before it has so many changed ranges.
pub const CLAIMED_RANGES_MAX: usize = 16 << 10;

/// Has other clients commit what the sender needs of a file, and then reads its attributes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareFile {
    pub inode: InodeId,
    pub intent: FileIntent,
    /// From an earlier [`SharedFile::Waiting`], so that the request keeps its turn.
    pub ticket: Option<u64>,
    /// Whether the answer has the first page of the content map.
    pub wants_content: bool,
    /// The sender has no uncommitted changes at offsets, so a new lease covers all that it commits.
    pub is_clean: bool,
    /// With a lease it also gets the unused files of the same directory and inode range.
    pub wants_neighbours: bool,
    /// The sender will read again, and takes a lease on the content if nobody else writes it.
    pub wants_read_lease: bool,
}

impl ShareFile {
    /// A first attempt that wants only the attributes.
    pub fn new(inode: InodeId, intent: FileIntent) -> ShareFile {
        ShareFile {
            inode,
            intent,
            ticket: None,
            wants_content: false,
            is_clean: false,
            wants_neighbours: false,
            wants_read_lease: false,
        }
    }
}

/// What the sender of a [`ShareFile`] is about to do. With `is_writer` it has the file open for
/// writing, and so sees a replacement that readers do not see yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileIntent {
    /// It needs the exact size.
    Size { is_writer: bool },
    /// It needs these bytes, and the size if they reach the end.
    Read { range: FileRange, is_writer: bool },
    /// Like `Size`, with a lease on the whole file if no other client has one then. Unless the
    /// write `is_certain`, no other client's cache is recalled for it.
    Open { is_certain: bool },
    /// It needs a lease on this range.
    Write(FileRange),
    /// It needs a lease on the whole file, unless other clients append too.
    Append,
    /// It has uncommitted changes that it made after version `since`, under a lease that this
    /// leader may not know. It gets no right to make more.
    Claim { ranges: Vec<FileRange>, since: u64 },
    /// It renames or links the file, which must then have all earlier changes or be damaged.
    Publish,
}

/// The answer to [`ShareFile`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SharedFile {
    /// Other clients have not answered yet. Ask again with this ticket.
    Waiting(u64),
    Ready(Box<FileAccess>),
    /// Like `Waiting`, and one of those clients waits for the store.
    WaitingForStore {
        ticket: u64,
        unsaved: Option<UnsavedByte>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileAccess {
    pub attr: Attr,
    pub content: Option<Content>,
    /// `None` for an append means that the client must commit it before the write returns.
    pub grant: Option<WriteGrant>,
    /// Further files that are leased as a whole, under the number of `grant`.
    pub neighbours: Vec<InodeId>,
    /// Other clients still have write leases on the file.
    pub is_written_elsewhere: bool,
    /// The client has a lease on the file's content, which is recalled like that of a directory.
    pub has_read_lease: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteGrant {
    /// It grows with each grant of one leader. Those of different leaders lie far apart.
    pub number: u64,
    /// It contains the wanted range, and mostly more.
    pub range: FileRange,
    /// Another client has a lease on the file too, or has had one lately.
    pub is_shared: bool,
    /// The leader knows that nobody has changed the bytes of the client's uncommitted changes, up
    /// to the version in the same answer.
    pub is_uninterrupted: bool,
}

impl WriteGrant {
    /// Whether `last` is the number `wanted`, or a later one of the same leader.
    pub fn has_reached(last: u64, wanted: u64) -> bool {
        last.wrapping_sub(wanted) <= u32::MAX.into()
    }
}

/// Asks the holder of a write lease to commit, because another client needs the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteRecall {
    pub inode: InodeId,
    /// The answer counts for the requests up to this ticket.
    pub ticket: u64,
    /// The number of the holder's latest grant, which may still be on its way.
    pub grant: u64,
    pub need: RecallNeed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum RecallNeed {
    /// The holder commits, unless it is replacing the file. It may keep its lease.
    Read,
    /// The same, also if it is replacing the file.
    ReadByWriter,
    /// The holder gives this range up.
    Write(FileRange),
    /// The holder commits. If that fails or must wait, it first records the file as damaged.
    Publish,
}

/// Answers a [`WriteRecall`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReturnWrites {
    pub recall: WriteRecall,
    /// Ignored if the holder has got another grant since the recall.
    pub released: FileRange,
    /// The holder could not commit its changes in that range.
    pub has_failed: bool,
    /// It has the file open for writing, and may ask for a lease again.
    pub has_writer: bool,
    /// Its kernel keeps pages that programs can change, so the file needs a write history.
    pub is_mapped: bool,
    /// The holder cannot answer before the store has taken its changes. It keeps its lease.
    pub is_postponed: bool,
    /// With a postponed answer: for the clients that wait, in case the holder never comes back.
    pub unsaved: Option<UnsavedByte>,
}

impl ReturnWrites {
    /// The answer of a client that does not have the file open.
    pub fn of_unused_lease(recall: WriteRecall) -> ReturnWrites {
        ReturnWrites {
            recall,
            released: FileRange::ALL,
            has_failed: false,
            has_writer: false,
            is_mapped: false,
            is_postponed: false,
            unsaved: None,
        }
    }
}

/// A byte that one version of a file lacks, and that its writer's next commit brings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsavedByte {
    /// `None` stands for appended data, which has no position yet.
    pub offset: Option<u64>,
    pub version: u64,
}

impl From<UnsavedByte> for DamageChange {
    fn from(UnsavedByte { offset, version }: UnsavedByte) -> DamageChange {
        DamageChange::Unsaved { offset, version }
    }
}

/// Keeps segments in the store that a file's mapped pages came from, also if the file drops them.
/// The answer has those that were still alive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinSegments {
    pub inode: InodeId,
    /// Tells the opens of one session apart, so that each releases only its own pins.
    pub holder: u64,
    pub segments: Vec<SegmentId>,
    pub is_release: bool,
}

/// Asks whether the write history proves that no other session has changed these ranges after
/// version `since`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckUnchanged {
    pub inode: InodeId,
    /// At most [`LEASED_RANGES_MAX`].
    pub ranges: Vec<FileRange>,
    pub since: u64,
    /// Only a recorded change counts, so the history need not be complete.
    pub ignores_gaps: bool,
}
