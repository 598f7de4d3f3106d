//! The values of the two-phase commit for cross-shard changes.
//!
//! The home shard of the command is the coordinator. It asks the participants to lock and report
//! records ([`Want`], [`Fact`]) and decides in its own log. Then the participants apply their
//! [`Step`]s and unlock.
//! Not here: sending these values (metaserver) and applying them (engine).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::attr::{AttrChange, FileKind};
use crate::epoch::Generation;
use crate::ids::{InodeId, NodeId, OpId, SessionId, ShardId, SlotId};
use crate::name::FileName;
use crate::project::ProjectId;

/// Identifies one attempt at a cross-shard change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct IntentId {
    /// The coordinator.
    pub shard: ShardId,
    /// The Raft term of the coordinating node at the start of the attempt. The node may already
    /// have lost leadership.
    pub term: u64,
    /// Unique within the term, over all nodes.
    pub number: u64,
}

impl IntentId {
    /// The low bits of `number` count attempts; the others hold the node's id.
    const COUNT_BITS: u32 = 40;

    /// Names a node's attempt. A former leader can begin one in its successor's term, so term and
    /// count alone are not unique.
    pub fn new(shard: ShardId, term: u64, node: NodeId, count: u64) -> IntentId {
        IntentId { shard, term, number: (node.0 << Self::COUNT_BITS) | (count % (1 << Self::COUNT_BITS)) }
    }
}

/// A record of another shard that a change must read and lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Want {
    /// A dentry, its directory, and its inode if that is in the same shard.
    Name { parent: InodeId, name: FileName },
    /// An inode whose links are about to change.
    Inode(InodeId),
    /// A directory and its ancestors in the same shard. They must not be moved or removed.
    Path(InodeId),
    /// The id of a new directory in a slot.
    NewDirectory(SlotId),
}

impl Want {
    /// The slot of the wanted record.
    pub fn slot(&self) -> SlotId {
        match self {
            Want::Name { parent: inode, .. } | Want::Inode(inode) | Want::Path(inode) => inode.slot(),
            Want::NewDirectory(slot) => *slot,
        }
    }
}

/// A participant's report of a record. It stays true while the record is locked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fact {
    /// A dentry.
    Name {
        parent: InodeId,
        name: FileName,
        /// `None` if the name does not exist.
        entry: Option<(InodeId, FileKind)>,
    },
    /// An inode in the engine's encoding.
    Inode {
        inode: InodeId,
        /// The head, followed by the fragment map if there is one. `None` if the inode does not
        /// exist.
        record: Option<Vec<u8>>,
    },
    /// An inode id that is reserved for the new directory.
    NewDirectory(InodeId),
    /// The participant's generation, which stays until the change is finished or overdue.
    Generation(Generation),
}

/// A lock that a prepared cross-shard change holds in a participant.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum IntentLock {
    /// Locks a dentry, present or absent.
    Name(InodeId, FileName),
    /// Locks an inode's links, and all names in it if it is a directory.
    Inode(InodeId),
    /// Prevents moving or removing a directory. Several changes may share this lock.
    Position(InodeId),
    /// Locks nothing. The coordinator is down, so the change does not hold back the generation.
    Overdue,
}

/// The changes that a shard finishes in a later generation than the other shards.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverdueChanges {
    /// For each coordinator, the slots in which its unfinished changes may alter records.
    pub waiting: BTreeMap<ShardId, BTreeSet<SlotId>>,
    /// The last generation in which one was finished.
    pub finished: Generation,
}

/// One action of a participant for a decided change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Creates or replaces a dentry.
    PutDentry { parent: InodeId, name: FileName, inode: InodeId, kind: FileKind },
    /// Removes a dentry.
    RemoveDentry { parent: InodeId, name: FileName },
    /// Adds to a directory's counts of entries and subdirectories, and updates its times.
    Touch { directory: InodeId, entries: i64, subdirectories: i32 },
    /// Adds a link to an inode.
    AddLink { inode: InodeId, parent: InodeId, name: FileName },
    /// Records that a name of an inode has moved.
    MoveLink {
        inode: InodeId,
        /// The old directory and name.
        from: (InodeId, FileName),
        /// The new directory and name.
        to: (InodeId, FileName),
    },
    /// Removes a link of a non-directory. After its last link the inode is an orphan of `holder`.
    DropLink {
        inode: InodeId,
        parent: InodeId,
        name: FileName,
        /// [`SessionId::LEADER`] if no session has it open.
        holder: SessionId,
    },
    /// Removes the inode of an empty directory whose dentry is removed.
    RemoveDirectory { inode: InodeId },
    /// Creates the inode of a directory.
    InsertDirectory {
        /// The id from [`Fact::NewDirectory`].
        inode: InodeId,
        /// The inode in the engine's encoding.
        record: Vec<u8>,
        /// Names and values of its extended attributes.
        xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    },
    /// Copies a change of a directory's attributes to one of its fragments.
    UpdateFragment {
        fragment: InodeId,
        change: AttrChange,
        /// The new default ACL in xattr form. Empty removes it; `None` keeps it.
        default_acl: Option<Vec<u8>>,
    },
    /// Gives an inode to another project. The coordinator has already moved the charge.
    SetProject {
        inode: InodeId,
        project: ProjectId,
        /// The project that waits for this step and for a directory's entries, if any.
        cause: ProjectId,
        /// The bytes in the charge that was moved.
        booked_bytes: u64,
    },
    /// Marks a directory that has lost its name, or one of its fragments, for purging.
    Detach { inode: InodeId },
}

impl Step {
    /// The slot that the step changes.
    pub fn slot(&self) -> SlotId {
        match self {
            Step::PutDentry { parent: inode, .. }
            | Step::RemoveDentry { parent: inode, .. }
            | Step::Touch { directory: inode, .. }
            | Step::AddLink { inode, .. }
            | Step::MoveLink { inode, .. }
            | Step::DropLink { inode, .. }
            | Step::RemoveDirectory { inode }
            | Step::Detach { inode }
            | Step::SetProject { inode, .. }
            | Step::InsertDirectory { inode, .. }
            | Step::UpdateFragment { fragment: inode, .. } => inode.slot(),
        }
    }
}

/// The coordinator's record of a decided change that participants may not have finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decided {
    /// The operation that caused the change.
    pub op: OpId,
    /// The steps of each participant. A participant without steps only unlocks.
    pub steps: Vec<(ShardId, Vec<Step>)>,
}

impl Decided {
    /// The `op` in the record of an aborted attempt.
    pub const ABORTED: OpId = OpId { session: SessionId::LEADER, sequence: 0 };
}
