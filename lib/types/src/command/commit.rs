//! The arguments of a commit, which makes stored bytes part of files.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::attr::FIRST_VERSION;
use crate::attr::{AttrChange, Timestamp};
use crate::damage::LOST_RANGES_MAX;
use crate::error::Errno;
use crate::extent::{Extent, FileRange};
use crate::ids::{InodeId, SegmentId, SessionId};
use crate::limits::LOGGED_BYTES_MAX;
use crate::range_set::RangeSet;

/// See [`super::Command::Commit`]. A segment is committed by at most one command, and only to files
/// of its slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    /// At most [`crate::limits::FILES_PER_COMMIT_MAX`], each once.
    pub files: Vec<FileCommit>,
    /// The objects that `files` refers to, all stored.
    pub segments: Vec<NewSegment>,
}

impl Commit {
    /// Whether a session other than `session` has written one of the segments. Such a segment may
    /// be collected at any moment, because its session may have ended.
    pub(super) fn has_foreign_segment(&self, session: SessionId) -> bool {
        self.segments.iter().any(|segment| segment.id.session != session)
    }
}

/// The object of a segment without its seal, on its way through the log. The leader empties it to
/// refuse it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedObject(#[serde(with = "serde_bytes")] pub Vec<u8>);

impl LoggedObject {
    /// The segment that this is the object of. EINVAL unless the commit has just one that fits.
    pub fn segment_in(&self, commit: &Commit) -> Result<SegmentId, Errno> {
        let fits = |length: u64| length < self.0.len() as u64 && self.0.len() <= LOGGED_BYTES_MAX;
        match commit.segments[..] {
            [NewSegment { id, length }] if id.is_logged() && fits(length) => Ok(id),
            _ => Err(Errno::EINVAL),
        }
    }
}

impl fmt::Debug for LoggedObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LoggedObject({} bytes)", self.0.len())
    }
}

/// An object that has been stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSegment {
    pub id: SegmentId,
    /// Bytes of data in it (footer not counted).
    pub length: u64,
}

/// The changes to one file, applied in the order of the fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileCommit {
    /// A regular file.
    pub inode: InodeId,
    /// First drop all content from this byte on; the size becomes at most this.
    pub cut: Option<u64>,
    /// Then make these ranges read as zeros, the size unchanged.
    pub punch: Vec<FileRange>,
    /// Then put this content.
    pub content: CommitContent,
    /// Then the size becomes at least this.
    pub size: u64,
    /// Then set these attributes. If the content changed, mtime defaults to the entry's time.
    pub change: AttrChange,
    /// The time of the last change by the client's clock. It becomes the ctime if it lies between
    /// the old ctime and the entry's time.
    pub changed: Option<Timestamp>,
    /// The content version that this commit is based on. EAGAIN if the file has another version, so
    /// that no other client's write is lost.
    pub base: Option<u64>,
    /// The commit only moves the bytes of version `base` to other storage. Version, times and
    /// privileges stay, unless the size changes.
    pub moved: bool,
}

/// Keeps a file's commit from overwriting what other clients have written after its changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteGuard {
    /// The file's version before the changes were made. ESTALE if another client may have changed
    /// one of their bytes since. A leader removes it if the sender has kept its write lease.
    pub since: Option<u64>,
    /// Other clients may write the file too, so the shard records the ranges of this commit.
    pub is_shared: bool,
}

impl FileCommit {
    /// The ranges whose content the commit replaces. Appended bytes replace none.
    pub fn replaced_ranges(&self) -> RangeSet {
        let mut ranges = RangeSet::from_iter(self.punch.iter().map(|range| (range.offset, range.end())));
        ranges.insert(self.cut.unwrap_or(u64::MAX), u64::MAX);
        let placed_end = match self.content {
            CommitContent::Inline(_) if self.names_inline_changes() => return ranges,
            CommitContent::Inline(_) => return RangeSet::from_iter([(0, u64::MAX)]),
            CommitContent::Appended { from, .. } => from,
            CommitContent::Extents(_) | CommitContent::AppendedInline(_) => u64::MAX,
        };
        for extent in self.content.extents() {
            ranges.insert(extent.offset, extent.end().min(placed_end));
        }
        ranges
    }

    /// Inline content repeats the bytes of its base, and mostly names the written ones as punched.
    fn names_inline_changes(&self) -> bool {
        let is_listed = |base| base > FIRST_VERSION || !self.punch.is_empty();
        self.base.is_some_and(is_listed) && self.punch.len() < LOST_RANGES_MAX
    }

    /// Whether the commit adds content. Moving bytes out of an inode frees space instead.
    pub fn needs_space(&self) -> bool {
        !self.moved && (!self.content.inline().is_empty() || !self.content.extents().is_empty())
    }
}

/// New content of a [`FileCommit`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommitContent {
    /// Extents in ascending order without overlap; may be empty.
    Extents(Vec<Extent>),
    /// The whole content, at most [`crate::limits::INLINE_BYTES_MAX`]. All extents are dropped. The
    /// size becomes its length, or the commit's `size` if that is larger.
    Inline(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Like `Extents`, but the bytes at and after `from` were appended. They are placed at the end
    /// that the file has after the rest of the commit, even if other clients have written
    /// meanwhile. They end at the size in the reply.
    Appended {
        /// In ascending order without overlap, at the offsets that the client saw.
        extents: Vec<Extent>,
        /// The end of the file as the client saw it.
        from: u64,
        /// The number of appended bytes. Bytes that no extent covers read as zeros.
        length: u64,
    },
    /// Appends bytes that are stored in the inode; the other content stays. EAGAIN if the file
    /// would be larger than [`crate::limits::INLINE_BYTES_MAX`].
    AppendedInline(#[serde(with = "serde_bytes")] Vec<u8>),
}

impl CommitContent {
    /// Empty for inline content.
    pub fn extents(&self) -> &[Extent] {
        match self {
            CommitContent::Extents(extents) | CommitContent::Appended { extents, .. } => extents,
            CommitContent::Inline(_) | CommitContent::AppendedInline(_) => &[],
        }
    }

    /// Whether the content is appended, so that applying it twice would append twice.
    pub fn appends(&self) -> bool {
        matches!(self, CommitContent::Appended { .. } | CommitContent::AppendedInline(_))
    }

    /// The bytes that travel in the command itself.
    pub fn inline(&self) -> &[u8] {
        match self {
            CommitContent::Inline(bytes) | CommitContent::AppendedInline(bytes) => bytes,
            CommitContent::Extents(_) | CommitContent::Appended { .. } => &[],
        }
    }
}
