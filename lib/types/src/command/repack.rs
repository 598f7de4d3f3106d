//! The arguments of a repack, which moves the live bytes of sparse segments into a new one.

use serde::{Deserialize, Serialize};

use super::NewSegment;
use crate::extent::Extent;
use crate::ids::InodeId;

/// See [`super::Command::Repack`]. Sizes, versions and times stay as they are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repack {
    /// The new segment, which is stored. Its session must be open.
    pub segment: NewSegment,
    /// At most [`crate::limits::EXTENTS_PER_REPACK_MAX`].
    pub moves: Vec<MovedExtent>,
}

/// An extent whose bytes were copied. The parts that were overwritten since then are left alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedExtent {
    pub inode: InodeId,
    pub from: Extent,
    /// The position of its first byte in the new segment.
    pub segment_offset: u64,
}
