//! The requests that find damaged files, and that audit the staged segments of an ended session.

use serde::{Deserialize, Serialize};

use crate::ids::{InodeId, SegmentId, SessionId, SlotId};

/// Reads a page of the damaged files at or below an inode, in the order of their ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListDamaged {
    pub top: InodeId,
    /// The first file of the page.
    pub from: InodeId,
}

impl ListDamaged {
    /// The slot whose shard answers. The root has no marks, so each shard lists its own files.
    pub fn slot(self) -> SlotId {
        if self.top == InodeId::ROOT { self.from.slot() } else { self.top.slot() }
    }
}

/// Finds those of some files that are damaged and have a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindDamaged {
    pub slot: SlotId,
    /// Of that slot; at most [`crate::limits::FILES_PER_SEARCH_MAX`].
    pub files: Vec<InodeId>,
}

/// Marks a directory and its ancestors in the same shard. The answer is the next ancestor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MarkAncestors {
    pub directory: InodeId,
    pub file: InodeId,
}

/// Asks the store for a page of the live segments of one session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditSegments {
    /// The first segment of the page.
    pub from: SegmentId,
}

/// The answer to [`AuditSegments`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditedSegments {
    /// The store has them all, and the session can commit no others in this shard.
    pub is_stored: bool,
    /// The slots whose files may have to be recorded as damaged, or as repaired.
    pub suspect_slots: Vec<SlotId>,
    pub next: Option<AuditSegments>,
}

/// Records which files lack segments of a session, for a page of the extents of one slot. The
/// answer is the request for the next page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditExtents {
    pub session: SessionId,
    /// The file and the offset at which the page starts.
    pub file: InodeId,
    pub offset: u64,
}
