//! A piece in memory that the kernel may take back at any moment, without asking (`MADV_FREE`).
//!
//! A page that it has taken reads as zeros. Invariant: no Rust reference points into this memory.
//! It is copied or sent, and whoever gets the bytes checks them.

use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use nix::errno::Errno;
use nix::libc;
use pando_segments::ReadBuffer;
use pando_types::cache_group::message::{BLOCK_BYTES, BlockChecks, PIECE_BYTES, PieceHeader, PieceId};
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};

use super::arena::ArenaSlot;
use super::{HeldPiece, add_to_header, checks_of};
use crate::group::blocks::{self, PieceBlocks};

/// A larger pipe needs fewer calls, but counts against a limit that the user's other pipes share.
const PIPE_BYTES_MAX: usize = 256 << 10;

pub(super) struct LazyPiece {
    header: PieceHeader,
    slot: ArenaSlot,
}

/// Passes blocks to a socket without a copy: a pipe carries only references to their pages.
pub(in crate::group) struct PagePipe {
    piece: Arc<HeldPiece>,
    read_end: OwnedFd,
    write_end: OwnedFd,
    /// The bytes of the piece that have not entered the pipe.
    waiting: Range<usize>,
    queued_bytes: usize,
}

impl LazyPiece {
    fn new(is_whole: bool) -> io::Result<LazyPiece> {
        let slot = ArenaSlot::new()?;
        if is_whole {
            slot.populate();
        }
        Ok(LazyPiece { header: PieceHeader::default(), slot })
    }

    pub fn read(&self, piece: PieceId, blocks: Range<u32>) -> io::Result<PieceBlocks> {
        let first = blocks.start;
        let checks = checks_of(&self.header, piece, blocks.clone())?;
        let length = blocks::length(piece, blocks, checks.segment_bytes);
        let bytes = ReadBuffer::new(length).filled_by(|buffer| {
            // SAFETY: both ranges have this length, and no thread writes while `self` is borrowed.
            unsafe { self.slot.as_mut_ptr().add(offset(first, length)).copy_to(buffer.as_mut_ptr(), length) };
        });
        Ok(PieceBlocks { piece, first, checks, bytes })
    }
}

impl PagePipe {
    /// Fails without free descriptors, and in a sandbox that forbids vmsplice(2).
    pub(super) fn open(piece: Arc<HeldPiece>, blocks: Range<u32>) -> io::Result<(PagePipe, BlockChecks)> {
        let memory = piece.memory.read();
        let lazy = memory.as_ref().expect("a piece with blocks has memory");
        let checks = checks_of(&lazy.header, piece.id, blocks.clone())?;
        drop(memory);
        let length = blocks::length(piece.id, blocks.clone(), checks.segment_bytes);
        let start = offset(blocks.start, length);
        let (read_end, write_end) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
        if length >= PIPE_BYTES_MAX {
            let _ = fcntl_setpipe_size(&write_end, PIPE_BYTES_MAX);
        }
        let mut pipe = PagePipe { piece, read_end, write_end, waiting: start..start + length, queued_bytes: 0 };
        pipe.fill()?;
        Ok((pipe, checks))
    }

    pub fn is_done(&self) -> bool {
        self.queued_bytes == 0 && self.waiting.is_empty()
    }

    /// Sends what the socket takes at once.
    pub fn send_some(&mut self, socket: BorrowedFd<'_>) -> io::Result<()> {
        if self.queued_bytes == 0 {
            self.fill()?;
        }
        self.queued_bytes -= splice(&self.read_end, None, socket, None, self.queued_bytes, SpliceFlags::NONBLOCK)?;
        Ok(())
    }

    /// Copies some of the bytes, and returns how many.
    pub fn read_some(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.queued_bytes == 0 {
            self.fill()?;
        }
        let length = rustix::io::read(&self.read_end, buffer)?;
        self.queued_bytes -= length;
        Ok(length)
    }

    fn fill(&mut self) -> io::Result<()> {
        let memory = self.piece.memory.read();
        let slot = &memory.as_ref().expect("a piece keeps its memory").slot;
        let start = slot.as_mut_ptr().wrapping_add(self.waiting.start);
        let pages = libc::iovec { iov_base: start.cast(), iov_len: self.waiting.len() };
        // SAFETY: the range lies in the slot. This is the pipe's write end, so it is only read.
        let queued = unsafe { libc::vmsplice(self.write_end.as_raw_fd(), &pages, 1, libc::SPLICE_F_NONBLOCK) };
        self.queued_bytes = Errno::result(queued)?.cast_unsigned();
        self.waiting.start += self.queued_bytes;
        Ok(())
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
        // SAFETY: the range lies in the slot, which is locked, and no reference points into it.
        unsafe {
            lazy.slot.as_mut_ptr().add(offset).copy_from(blocks.bytes.as_ptr(), length);
            lazy.slot.free_lazily(offset, length)?;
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
