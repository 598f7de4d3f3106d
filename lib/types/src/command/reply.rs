//! The replies to commands. A stored format: new variants go at the end.

use serde::{Deserialize, Serialize};

use crate::attr::{Attr, Timestamp};
use crate::epoch::Generation;
use crate::error::Errno;
use crate::file_lock::LockReply;
use crate::fragments::Fragments;
use crate::ids::{InodeId, SessionId};
use crate::intent::{Fact, Want};
use crate::project::{ProjectId, Shortage, Tally};

/// The result of a command. A final reply is stored with the session, for retries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Success without a value.
    Done,
    /// Refused, nothing changed.
    Refused(Errno),
    /// The session is unknown, or has already acknowledged this operation. Nothing changed.
    Stale,
    /// The new session.
    Session(SessionId),
    /// The inode after the change.
    Inode(Attr),
    /// A name was removed.
    Unlinked {
        /// The inode it named.
        inode: InodeId,
        /// The inode has no name left and is held for this session until
        /// [`super::Command::ReleaseOrphans`].
        held: bool,
    },
    /// A name has moved.
    Renamed {
        /// The moved inode.
        inode: InodeId,
        /// The inode that had the new name before, if any; also for an exchange.
        replaced: Option<InodeId>,
        /// The replaced inode has no name left and is held for this session until
        /// [`super::Command::ReleaseOrphans`].
        held: bool,
    },
    /// One result for each file of the commit, in order. A file that fails does not affect the
    /// others.
    Committed(Vec<Result<Attr, Errno>>),
    /// The progress of a reclaim.
    Reclaimed {
        /// How many of the listed inodes are not orphans after the command.
        inodes: u64,
    },
    /// Nothing changed: the command needs these records of other shards. Not final.
    Wants(Vec<Want>),
    /// The records that a [`super::Command::Prepare`] has locked. Not final.
    Facts(Vec<Fact>),
    /// Nothing changed: a change in progress blocks the command. Not final.
    Busy,
    /// Nothing changed: this shard does not own the slot. Not final.
    Elsewhere,
    /// The new directory, which is delegated to the client.
    Delegated(Attr),
    /// A range of consecutive inode ids that the client may assign.
    Reserved { first: InodeId, count: u32 },
    /// One reply for each delivered change, in order: [`Reply::Done`], [`Reply::Committed`],
    /// [`Reply::Refused`], or [`Reply::Inode`] for an inode that has got its conflict name.
    Delivered(#[serde(deserialize_with = "crate::codec::nested")] Vec<Reply>),
    /// Nothing changed: the delegation of this directory must first be recalled from another
    /// client. Not final.
    Held { directory: InodeId, holder: SessionId },
    /// Nothing changed: the name belongs to a fragment of this directory. Not final.
    Fragmented(InodeId, Fragments),
    /// The result of a request for a file lock.
    Lock(LockReply),
    /// The generation that a new snapshot shows.
    Snapshot(Generation),
    /// The inode id of the first copy. The other copies have consecutive ids.
    Cloned(InodeId),
    /// Nothing changed: the shard's allowance of a quota is too small. Not final.
    Short(Shortage),
    /// Nothing changed: the tree below this directory must be counted before it enters the project.
    /// Not final.
    NeedsMove { directory: InodeId, to: ProjectId },
    /// The shard's usage of a project and of those that it pays for.
    Tally(Tally),
    /// The existing directory, which is delegated to the client from this time of its shard on.
    Adopted(Attr, Timestamp),
    /// Nothing changed: the shard is frozen for a merge. Not final, and never sent.
    Frozen,
}

impl Reply {
    /// Whether the leader must get an allowance or prepare a move, and then repeat the command.
    pub fn is_about_projects(&self) -> bool {
        matches!(self, Reply::Short(_) | Reply::NeedsMove { .. })
    }

    /// Whether the reply is stored, so that a retry gets the same reply.
    pub fn is_final(&self) -> bool {
        !matches!(
            self,
            Reply::Wants(_)
                | Reply::Facts(_)
                | Reply::Busy
                | Reply::Elsewhere
                | Reply::Fragmented(..)
                | Reply::Stale
                | Reply::Frozen
                | Reply::Short(_)
                | Reply::NeedsMove { .. }
                | Reply::Held { .. }
                | Reply::Lock(LockReply::Blocked(_) | LockReply::Held(_))
        )
    }
}
