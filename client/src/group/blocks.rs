//! Consecutive blocks of a piece with their checksums, as they travel and as they are held.
//!
//! Invariant: a checksum is made once, from verified bytes, and fails for a block in another place.

use std::ops::Range;

use bytes::Bytes;
use pando_segments::crc32c;
use pando_types::cache_group::message::{BLOCK_BYTES, BlockChecks, PieceId};

use super::SourceBytes;

#[derive(Debug, Clone)]
pub(super) struct PieceBlocks {
    pub piece: PieceId,
    pub first: u32,
    pub checks: BlockChecks,
    pub bytes: Bytes,
}

/// A bit for each block.
pub(super) fn mask(blocks: Range<u32>) -> u64 {
    if blocks.is_empty() { 0 } else { u64::MAX >> (64 - blocks.len()) << blocks.start }
}

/// The bytes that a segment has in these blocks of a piece.
pub(super) fn length(piece: PieceId, blocks: Range<u32>, segment_bytes: u64) -> usize {
    piece.offset(blocks.end).min(segment_bytes).saturating_sub(piece.offset(blocks.start)) as usize
}

/// Those of the blocks that the segment has.
pub(super) fn existing(piece: PieceId, blocks: Range<u32>, segment_bytes: u64) -> Range<u32> {
    blocks.start..blocks.start + length(piece, blocks, segment_bytes).div_ceil(BLOCK_BYTES as usize) as u32
}

impl PieceBlocks {
    pub fn of_source(piece: PieceId, first: u32, source: SourceBytes) -> PieceBlocks {
        let checks = BlockChecks { segment_bytes: source.segment_bytes, checksums: Vec::new() };
        let mut blocks = PieceBlocks { piece, first, checks, bytes: source.bytes };
        blocks.checks.checksums = blocks.compute().collect();
        blocks
    }

    pub fn is_intact(&self) -> bool {
        !self.bytes.is_empty() && self.compute().eq(self.checks.checksums.iter().copied())
    }

    fn compute(&self) -> impl Iterator<Item = u32> {
        let segment = self.piece.segment;
        self.bytes.chunks(BLOCK_BYTES as usize).zip(self.first..).map(move |(bytes, block)| {
            let place = [segment.session.0, segment.sequence, self.piece.offset(block), self.checks.segment_bytes];
            crc32c(bytes) ^ crc32c(place.map(u64::to_le_bytes).as_flattened())
        })
    }

    pub fn range(&self) -> Range<u32> {
        self.first..self.first + self.checks.checksums.len() as u32
    }

    pub fn ends_segment(&self) -> bool {
        self.piece.offset(self.range().end) >= self.checks.segment_bytes
    }

    /// `None` if the segment ends before these blocks.
    pub fn slice(&self, blocks: Range<u32>) -> Option<PieceBlocks> {
        let from = (blocks.start - self.first) as usize;
        let to = (blocks.end.min(self.range().end) - self.first) as usize;
        if from >= to {
            return None;
        }
        let checks = BlockChecks { checksums: self.checks.checksums[from..to].to_vec(), ..self.checks };
        let bytes = self.bytes.slice(from * BLOCK_BYTES as usize..self.bytes.len().min(to * BLOCK_BYTES as usize));
        Some(PieceBlocks { piece: self.piece, first: blocks.start, checks, bytes })
    }

    pub fn join(mut parts: Vec<PieceBlocks>) -> Option<PieceBlocks> {
        let [first, _, ..] = &parts[..] else { return parts.pop() };
        assert!(parts.windows(2).all(|pair| pair[0].range().end == pair[1].first), "the parts are consecutive");
        let checksums = parts.iter().flat_map(|part| &part.checks.checksums).copied().collect();
        let bytes = Vec::from_iter(parts.iter().map(|part| &part.bytes[..])).concat().into();
        Some(PieceBlocks { checks: BlockChecks { checksums, ..first.checks }, bytes, ..*first })
    }
}
