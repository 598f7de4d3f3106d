//! Scans of all names or inodes, page by page, which any replica answers.
//!
//! Invariant: a tenant gets only its own rows, and a cursor holds no name of somebody else.

use serde::{Deserialize, Serialize};

use crate::attr::{Attr, FileKind};
use crate::ids::{InodeId, ShardId, SlotId};
use crate::name::FileName;
use crate::note::Note;

/// Reads how far the leader of a shard has applied its log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadApplied {
    pub shard: ShardId,
}

/// A replica that has applied this index has every change that was acknowledged before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedIndex {
    pub shard: ShardId,
    pub index: u64,
}

/// The part of the namespace that a scan has left.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanCursor {
    /// The next inode, or the directory of the next name.
    pub inode: InodeId,
    /// The last name that is done in that directory.
    pub after: Option<FileName>,
    pub last_slot: SlotId,
}

/// The conditions that a row must meet. The ranges include both ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanFilter {
    /// Only directories, or else everything but directories.
    pub directories: bool,
    pub uid: (u32, u32),
    pub gid: (u32, u32),
    pub size: (u64, u64),
    /// In nanoseconds since 1970.
    pub mtime: (i64, i64),
    /// Only inodes that have a valid note.
    pub has_note: bool,
}

impl ScanFilter {
    /// All names but those of directories.
    pub const FILES: ScanFilter = ScanFilter {
        directories: false,
        uid: (0, u32::MAX),
        gid: (0, u32::MAX),
        size: (0, u64::MAX),
        mtime: (i64::MIN, i64::MAX),
        has_note: false,
    };

    /// Whether attributes are within the ranges.
    pub fn admits(&self, attr: &Attr) -> bool {
        (self.uid.0..=self.uid.1).contains(&attr.uid)
            && (self.gid.0..=self.gid.1).contains(&attr.gid)
            && (self.size.0..=self.size.1).contains(&attr.size)
            && (self.mtime.0..=self.mtime.1).contains(&attr.mtime.0)
    }
}

/// Reads a page of names with their attributes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanNames {
    pub applied: AppliedIndex,
    pub cursor: ScanCursor,
    pub filter: ScanFilter,
    /// Fill [`InodeRow::note`].
    pub notes: bool,
    /// Fill [`InodeRow::storage`].
    pub storage: bool,
    /// Rows that another shard has left without their inodes, which are all in the cursor's slot.
    /// If there are any, the page has only these. At most [`crate::limits::NOTES_PER_COMMAND_MAX`].
    pub incomplete: Vec<NameRow>,
}

/// Adds up a page of the inodes that have names, each once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SumInodes {
    pub applied: AppliedIndex,
    pub cursor: ScanCursor,
    /// Keep the sums of different directories apart.
    pub by_directory: bool,
}

/// A page of a scan. It may have no rows although more pages follow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanPage<T> {
    pub rows: Vec<T>,
    /// The rest may be in another shard.
    pub next: Option<ScanCursor>,
}

/// A name that a scan has found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameRow {
    /// The directory, never one of its fragments.
    pub parent: InodeId,
    pub name: FileName,
    pub inode: InodeId,
    /// `None` if the inode is in another shard. The filter has not been applied then.
    pub found: Option<InodeRow>,
}

/// The inode of a [`NameRow`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeRow {
    pub attr: Attr,
    pub has_acl: bool,
    /// Of the names of an inode, exactly one is the first.
    pub is_first_name: bool,
    pub note: Option<Box<Note>>,
    /// Equal for files that share all their stored bytes.
    pub storage: u64,
}

/// What the inodes of an [`InodeSum`] have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SumKey {
    /// A directory itself, or the directory of a file's first name. 0 unless it was asked for.
    pub directory: InodeId,
    pub uid: u32,
    pub gid: u32,
    pub kind: FileKind,
}

/// The sum of some inodes. A key may come again in another row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeSum {
    pub key: SumKey,
    pub inodes: u64,
    /// The sizes; a directory has none.
    pub size: u64,
    pub allocated: u64,
}
