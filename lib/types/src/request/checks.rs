//! An administrator's searches for files that need attention. Each answers one page.
//!
//! A page is read in the shard that owns the slot of its start, so a split disturbs no search.

use serde::{Deserialize, Serialize};

use crate::ids::{InodeId, SegmentId, SlotId};
use crate::project::ProjectId;
use crate::snapshot::Snapshot;

/// Asks the object store for the segments that files or snapshots refer to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckSegments {
    /// The first slot of the page.
    pub slot: SlotId,
    /// The last segment of that slot that is already checked.
    pub after: Option<SegmentId>,
}

/// The answer to [`CheckSegments`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckedSegments {
    /// At most [`crate::limits::SEGMENTS_PER_REQUEST_MAX`].
    pub count: u64,
    /// Those that are missing, incomplete, or known to be damaged.
    pub lost: Vec<SegmentId>,
    /// The request for the next page.
    pub next: Option<CheckSegments>,
}

/// Finds the files that have bytes in some segments.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindSegmentUsers {
    /// The first inode of the page.
    pub from: InodeId,
    /// Segments of that inode's slot, at most [`crate::limits::SEGMENTS_PER_SEARCH_MAX`].
    pub segments: Vec<SegmentId>,
    /// Searches the old versions that snapshots keep, instead of the live files.
    pub in_history: bool,
}

/// Finds the files that have hard links on both sides of a boundary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindCrossingLinks {
    /// The first inode of the page.
    pub from: InodeId,
    /// The project whose tree has the boundary. `None` means the boundaries of all tenants.
    pub tree: Option<ProjectId>,
}

/// A page of a search. It may be empty, and has at most [`crate::limits::FILES_PER_SEARCH_MAX`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FoundFiles {
    pub files: Vec<FoundFile>,
    /// Where the next page starts. `None` on the last page.
    pub next: Option<InodeId>,
}

/// A file, and where its names are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundFile {
    pub inode: InodeId,
    /// Directories that have a name of it. At most [`crate::limits::DIRECTORIES_PER_FILE_MAX`].
    pub directories: Vec<InodeId>,
    /// Set if the file and the directories are those of a snapshot.
    pub snapshot: Option<Snapshot>,
}

/// Lists the snapshots whose directories are removed, so that no path leads to them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListCutOffSnapshots;
