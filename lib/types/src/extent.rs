//! File ranges and their locations in segments.

use serde::{Deserialize, Serialize};

use crate::ids::SegmentId;

/// A half-open range of a file: `[offset, offset + length)`, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FileRange {
    /// First byte.
    pub offset: u64,
    /// In bytes. Never 0 in a command.
    pub length: u64,
}

impl FileRange {
    /// Every byte that a file can have.
    pub const ALL: FileRange = FileRange { offset: 0, length: u64::MAX };
    pub const EMPTY: FileRange = FileRange { offset: 0, length: 0 };

    /// The range `[from, to)`.
    pub fn between(from: u64, to: u64) -> FileRange {
        FileRange { offset: from, length: to.saturating_sub(from) }
    }

    /// Whether both ranges have a byte in common.
    pub fn overlaps(self, other: FileRange) -> bool {
        self.offset.max(other.offset) < self.end().min(other.end())
    }

    /// The first byte after the range.
    pub fn end(self) -> u64 {
        self.offset.saturating_add(self.length)
    }
}

/// A file range that is stored contiguously in a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Extent {
    /// First byte in the file.
    pub offset: u64,
    /// In bytes.
    pub length: u64,
    pub segment: SegmentId,
    /// First byte in the segment's data.
    pub segment_offset: u64,
}

impl Extent {
    /// The file range.
    pub fn range(self) -> FileRange {
        FileRange { offset: self.offset, length: self.length }
    }

    /// The first file byte after the extent.
    pub fn end(self) -> u64 {
        self.range().end()
    }

    /// Whether `next` continues this extent, in the file and in the segment.
    pub fn leads_to(self, next: Extent) -> bool {
        self.end() == next.offset
            && self.segment == next.segment
            && self.segment_offset + self.length == next.segment_offset
    }

    /// The part of this extent inside `[from, to)`, if any.
    pub fn clip(self, from: u64, to: u64) -> Option<Extent> {
        let start = self.offset.max(from);
        let end = self.end().min(to);
        (start < end).then(|| Extent {
            offset: start,
            length: end - start,
            segment: self.segment,
            segment_offset: self.segment_offset + (start - self.offset),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::SessionId;

    #[test]
    fn clipping_moves_the_segment_offset() {
        let e = Extent {
            offset: 100,
            length: 50,
            segment: SegmentId { session: SessionId(1), sequence: 1 },
            segment_offset: 7,
        };
        assert_eq!(e.clip(110, 120), Some(Extent { offset: 110, length: 10, segment_offset: 17, ..e }));
        assert_eq!(e.clip(0, 1000), Some(e));
        assert_eq!(e.clip(150, 200), None);
        assert_eq!(e.clip(0, 100), None);
    }
}
