//! Reads of many inodes for a client's cache, which any replica of their shard answers.
//!
//! Invariant: the leases in an answer were granted before its copies were read.

use serde::{Deserialize, Serialize};

use super::read::{Content, DirectoryEntry};
use crate::attr::{Attr, FileKind};
use crate::codec::Since;
use crate::ids::{InodeId, SessionId, ShardId};

/// Reads inodes that have the same shard and project as the inode of the request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadCopies {
    /// At most [`crate::limits::COPIES_PER_READ_MAX`].
    pub wanted: Vec<WantedCopy>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WantedCopy {
    pub inode: InodeId,
    pub part: CopyPart,
}

/// What is read of an inode. Every part includes its attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyPart {
    /// Nothing more of a directory.
    Directory,
    /// All entries of a directory, unless they still have this digest.
    Entries { digest: Option<u64> },
    /// Nothing more of an inode that is not a directory.
    File,
    /// The first page of a content map, or the target of a symbolic link. It needs no lease,
    /// because it is right for as long as the inode has the same attributes.
    Content,
}

impl WantedCopy {
    /// The lease under which the copy of a live inode stays current.
    pub fn lease(self) -> Option<InodeId> {
        match self.part {
            CopyPart::Directory | CopyPart::Entries { .. } => Some(self.inode),
            CopyPart::File => Some(self.inode.links_lease()),
            CopyPart::Content => None,
        }
    }
}

/// The answer to [`ReadCopies`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copies {
    pub leases: Vec<InodeId>,
    /// One for each wanted copy. `None` if it has no lease, or needs requests of its own.
    pub copies: Vec<Option<InodeCopy>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeCopy {
    pub attr: Attr,
    /// The inode has no extended attributes.
    pub is_plain: bool,
    pub body: CopyBody,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyBody {
    None,
    /// The entries have the digest of the request.
    SameEntries,
    /// The digest is of the names, and of the attributes that the directory's lease covers.
    Entries {
        digest: u64,
        entries: Vec<DirectoryEntry>,
    },
    Content(Box<Content>),
    Target(Vec<u8>),
}

impl DirectoryEntry {
    /// Whether the lease on the directory covers the attributes in this entry.
    pub fn is_covered(&self) -> bool {
        self.attr.as_ref().is_some_and(|attr| attr.kind != FileKind::Directory && attr.nlink == 1)
    }
}

/// From a follower to its leader: grants the leases of some reads, and says from which state on
/// the follower may answer them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmReads {
    pub shard: ShardId,
    /// At most [`crate::limits::READS_PER_CONFIRMATION_MAX`].
    pub reads: Vec<WantedLeases>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WantedLeases {
    pub session: SessionId,
    pub leases: Vec<InodeId>,
}

/// The answer to [`ConfirmReads`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmedReads {
    /// The index of the last entry that the leader has applied.
    pub applied: u64,
    /// The granted leases of each read.
    pub leases: Vec<Vec<InodeId>>,
    /// The files that have write leases, with their holder, or the leader if they have several.
    #[serde(with = "Since::<4>")]
    pub written: Vec<(InodeId, SessionId)>,
}
