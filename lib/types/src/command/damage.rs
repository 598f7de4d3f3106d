//! The arguments of the commands that record damaged files, and mark the directories above them.

use serde::{Deserialize, Serialize};

use crate::extent::{Extent, FileRange};
use crate::ids::InodeId;

/// See [`super::Command::Damage`]. The reply is [`super::Reply::Done`] unless stated otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DamageChange {
    /// From a client: it has dropped accepted writes to these ranges. At most
    /// [`crate::damage::LOST_RANGES_MAX`]. Reply: [`super::Reply::Inode`].
    Dropped(Vec<FileRange>),
    /// From a client: a user takes the file as it is. ENODATA if it is not damaged.
    Accept,
    /// From the leader: the store lacks or has the segments of these extents. Parts that the file
    /// has replaced since are ignored.
    Audited { missing: Vec<Extent>, stored: Vec<Extent> },
    /// From the leader: marks this directory and its ancestors in the shard for a damaged file.
    Mark { file: InodeId },
    /// From the leader: removes marks of this directory, unless they were renewed since.
    Unmark(Vec<DamageMark>),
    /// From a client: the file lacks this byte until a commit brings it. `None` stands for appended
    /// data, which has no position yet. EAGAIN if the file has another version, because that commit
    /// may have come first. Reply: [`super::Reply::Inode`].
    Unsaved { offset: Option<u64>, version: u64 },
}

/// Says that a file below a directory may be damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamageMark {
    pub file: InodeId,
    /// Rises each time that the file is damaged.
    pub stamp: u64,
}
