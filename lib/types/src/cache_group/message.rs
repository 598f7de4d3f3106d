//! The messages between the members of a cache group, and the header of a piece on a disk.
//!
//! A connection carries one request at a time. File bytes follow their message without encoding.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::MemberId;
use crate::ids::SegmentId;
use crate::limits::CHECKSUM_BLOCK_BYTES;

/// A piece is as large as a prefetch request. Its 64 blocks are the bits of one word.
pub const PIECE_BYTES: u64 = 64 * BLOCK_BYTES;
pub const BLOCK_BYTES: u64 = CHECKSUM_BLOCK_BYTES as u64;
/// The most segments in one [`MemberRequest::FindStaged`].
pub const SEGMENTS_PER_MESSAGE_MAX: usize = 1024;

/// An aligned part of a segment or of an imported object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PieceId {
    pub segment: SegmentId,
    pub index: u32,
}

impl PieceId {
    /// The offset of a block of this piece in the segment.
    pub fn offset(self, block: u32) -> u64 {
        u64::from(self.index) * PIECE_BYTES + u64::from(block) * BLOCK_BYTES
    }
}

/// A range of bytes in a piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PieceRange {
    pub piece: PieceId,
    pub start: u32,
    pub end: u32,
    /// The segment may end before the range does.
    pub is_near_end: bool,
}

impl PieceRange {
    pub fn is_valid(self) -> bool {
        self.start < self.end && u64::from(self.end) <= PIECE_BYTES
    }

    pub fn blocks(self) -> Range<u32> {
        self.start / BLOCK_BYTES as u32..self.end.div_ceil(BLOCK_BYTES as u32)
    }

    /// The part of this range in some of its blocks.
    pub fn within(self, blocks: Range<u32>) -> PieceRange {
        let start = self.start.max(blocks.start * BLOCK_BYTES as u32);
        PieceRange { start, end: self.end.min(blocks.end * BLOCK_BYTES as u32), ..self }
    }

    pub fn in_segment(self) -> Range<u64> {
        self.piece.offset(0) + u64::from(self.start)..self.piece.offset(0) + u64::from(self.end)
    }
}

/// The role in which a member is asked for blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AskedAs {
    /// It fetches what it lacks, or declines if it could not keep that.
    Owner,
    /// The owner has declined. It fetches what it lacks, even if it cannot keep that.
    Second,
    /// A new owner asks whether it still has the blocks.
    FormerOwner,
    /// It has asked the owner earlier than the asker, who has this position.
    Relay { position: u64 },
    /// It may have the segment in its staging folder.
    Stager,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockRequest {
    pub range: PieceRange,
    pub role: AskedAs,
    pub rack: u64,
    /// The asker, if it will pass the blocks on.
    pub relay: Option<MemberId>,
    pub retry: Option<RetryCause>,
}

/// Why a member is asked again. It does not redirect then.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetryCause {
    RelayFailed,
    /// Its answer had a wrong checksum, so it checks the piece.
    Damage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmOptions {
    /// Only pieces that are unused for longer make room, so that a run does not undo its own work.
    pub running_ms: u64,
    /// Replaces the piece's pin. 0 removes it.
    pub pin_seconds: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRequest {
    /// Opens a connection. `scope` names the cluster's history, the tenant and the group.
    Hello {
        scope: String,
        to: MemberId,
    },
    Read(BlockRequest),
    Warm(PieceId, WarmOptions),
    /// After `Done` follows the segment's object. A second `Done` says that it is durable.
    KeepCopy {
        segment: SegmentId,
        object_bytes: u32,
        writer: MemberId,
    },
    DropCopy(SegmentId),
    /// Which of these does the member still have to upload?
    FindStaged(Vec<SegmentId>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberAnswer {
    /// The member waits for the store, for memory or for another member. Another answer follows.
    Waiting,
    Done,
    /// The blocks follow. `store_bytes` of them were fetched from the store for this request.
    Blocks {
        checks: BlockChecks,
        store_bytes: u32,
    },
    Redirect {
        to: MemberId,
        position: u64,
    },
    /// Another member may do it.
    Declined,
    /// The store has answered with an error, which the asker must get there itself.
    StoreFailed,
    Warmed {
        store_bytes: u32,
    },
    Staged(Vec<SegmentId>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockChecks {
    pub segment_bytes: u64,
    /// One for each block. It also covers the block's place and `segment_bytes`.
    pub checksums: Vec<u32>,
}

/// What a member knows of a piece that it holds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PieceHeader {
    /// A bit for each block that it has.
    pub present: u64,
    /// In seconds since 1970.
    pub pinned_until: u64,
    /// From the first block on. Those of absent blocks are 0.
    pub checks: BlockChecks,
}
