//! A piece in memory that the kernel may take back at any moment, without asking (`MADV_FREE`).
//!
//! A page that it has taken reads as zeros. Invariant: the memory is only copied, never lent, and
//! the caller checks the copy.

use std::io;
use std::ops::Range;

use memmap2::{Advice, MmapOptions, MmapRaw, UncheckedAdvice};
use pando_segments::ReadBuffer;
use pando_types::cache_group::message::{BLOCK_BYTES, PIECE_BYTES, PieceHeader, PieceId};

use super::{HeldPiece, add_to_header, checks_of};
use crate::group::blocks::{self, PieceBlocks};

pub(super) struct LazyPiece {
    header: PieceHeader,
    /// Of one size for all pieces, so that the kernel joins the mappings and fills their gaps.
    mapping: MmapRaw,
}

impl LazyPiece {
    fn new(is_whole: bool) -> io::Result<LazyPiece> {
        let mapping = MmapRaw::from(MmapOptions::new().len(PIECE_BYTES as usize).no_reserve_swap().map_anon()?);
        // A huge page would take memory for absent blocks. This fails on a kernel that has none.
        let _ = mapping.advise(Advice::NoHugePage);
        mapping.advise(Advice::DontDump)?;
        mapping.advise(Advice::DontFork)?;
        if is_whole {
            // Saves a fault for each page, from Linux 5.14 on.
            let _ = mapping.advise(Advice::PopulateWrite);
        }
        Ok(LazyPiece { header: PieceHeader::default(), mapping })
    }

    pub fn read(&self, piece: PieceId, blocks: Range<u32>) -> io::Result<PieceBlocks> {
        let first = blocks.start;
        let checks = checks_of(&self.header, piece, blocks.clone())?;
        let length = blocks::length(piece, blocks, checks.segment_bytes);
        let mut buffer = ReadBuffer::new(length);
        // SAFETY: both ranges have this length, and no thread writes while `self` is borrowed.
        unsafe { self.mapping.as_ptr().add(offset(first, length)).copy_to(buffer.bytes_mut().as_mut_ptr(), length) };
        Ok(PieceBlocks { piece, first, checks, bytes: buffer.into_bytes() })
    }
}

pub(super) fn write(piece: &HeldPiece, blocks: &PieceBlocks) -> io::Result<()> {
    let length = blocks.bytes.len();
    let mut memory = piece.memory.write();
    let lazy = match &mut *memory {
        Some(lazy) => lazy,
        none => none.insert(Box::new(LazyPiece::new(length as u64 == PIECE_BYTES)?)),
    };
    if add_to_header(&mut lazy.header, blocks) {
        let offset = offset(blocks.first, length);
        // SAFETY: the range lies in the mapping, which is locked, and no reference points into it.
        unsafe {
            lazy.mapping.as_mut_ptr().add(offset).copy_from(blocks.bytes.as_ptr(), length);
            lazy.mapping.unchecked_advise_range(UncheckedAdvice::Free, offset, length)?;
        }
        piece.publish(&lazy.header);
    }
    Ok(())
}

fn offset(block: u32, length: usize) -> usize {
    let offset = block as usize * BLOCK_BYTES as usize;
    assert!(offset + length <= PIECE_BYTES as usize, "the blocks lie in the piece");
    offset
}
