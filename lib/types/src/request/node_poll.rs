//! Requests that a client makes of all shards that one node leads, in one message.

use serde::{Deserialize, Serialize};

use super::file::{Listener, Recalled};
use crate::ids::{InodeId, SessionId, ShardId};

/// Stands for a [`super::PollRecalls`] at each of several shards. The node remembers them, so the
/// size of an idle poll does not depend on their number.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PollNode {
    pub session: SessionId,
    /// The [`NodeRecalls::number`] of the last answer; EAGAIN if the node has forgotten it. With
    /// `None` the request names all its shards, and is answered at once.
    pub after: Option<u64>,
    /// The polls that differ from those of the last request.
    pub shards: Vec<ShardPoll>,
}

/// One shard's part of a [`PollNode`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardPoll {
    pub shard: ShardId,
    pub listener: Listener,
    /// See [`super::PollRecalls::open`].
    pub open: Vec<InodeId>,
    /// The ranges in which the client has had files open at some moment after the last answer.
    /// `None` if they are more than [`crate::limits::OPEN_RANGES_MAX`].
    pub open_ranges: Option<Vec<InodeRange>>,
}

/// The answer to a [`PollNode`]. A shard that it does not name has confirmed its leases, and
/// recalls nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecalls {
    pub number: u64,
    /// See [`Recalled::has_projects`].
    pub has_projects: bool,
    pub recalls: Vec<(ShardId, Recalled)>,
    /// The shards that have not answered. The node has forgotten their polls.
    pub failed: Vec<ShardId>,
}

/// 256 consecutive inode ids. Files that were created together share few of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct InodeRange(u64);

impl InodeRange {
    pub fn of(inode: InodeId) -> InodeRange {
        InodeRange(inode.0 >> 8)
    }

    pub fn first(self) -> InodeId {
        InodeId(self.0 << 8)
    }

    pub fn last(self) -> InodeId {
        InodeId(self.0 << 8 | 0xff)
    }

    pub fn inodes(self) -> impl Iterator<Item = InodeId> {
        (0..1 << 8).map(move |low| InodeId(self.0 << 8 | low))
    }
}

impl Recalled {
    /// The answer that recalls nothing from a client.
    pub fn nothing(listener: Listener) -> Recalled {
        Recalled { attachment: listener.attachment, number: listener.dropped, ..Recalled::default() }
    }
}

/// Adds up the [`super::ReadTotals`] of shards that one node leads. Fails unless it leads all.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SumTotals {
    pub shards: Vec<ShardId>,
}
