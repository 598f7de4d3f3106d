//! Buffers for reads of about 4 MiB, the size in which clients stream files.
//!
//! Memory from the allocator costs a page fault for each 4 KiB, a third of a cold read's CPU time.
//! These buffers lie in huge pages where the host has them, and are used again.
//!
//! Invariant: the idle buffers are at most a quarter of those in use, rounded up. So they shrink
//! with the caches that hold the others, and a process that reads nothing has none.

use std::io;
use std::ops::RangeInclusive;

use bytes::{BufMut, Bytes};
use memmap2::{Advice, MmapMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The part of a buffer that lies in huge pages.
const HUGE_BYTES: usize = 4 << 20;
/// Linux aligns a mapping for huge pages if its size is a multiple of theirs. Pages that no read
/// reaches take no memory.
const MAPPED_BYTES: usize = 6 << 20;
/// A read may include two more checksum blocks and a footer.
const LENGTHS: RangeInclusive<usize> = HUGE_BYTES - (256 << 10)..=HUGE_BYTES + (256 << 10);
const USED_PER_IDLE: usize = 4;

static POOL: Mutex<Pool> = Mutex::new(Pool::new());

struct Pool {
    idle: Vec<MmapMut>,
    used: usize,
}

/// A buffer that is filled from its start. Bytes of its earlier uses are never returned.
pub(super) struct ChunkBuffer {
    /// Taken when the buffer is dropped.
    memory: Option<MmapMut>,
    length: usize,
    filled: usize,
    pool: &'static Mutex<Pool>,
}

impl Pool {
    const fn new() -> Pool {
        Pool { idle: Vec::new(), used: 0 }
    }
}

impl ChunkBuffer {
    /// Returns `None` for other lengths, and if no memory can be mapped.
    pub(super) fn take(length: u64) -> Option<ChunkBuffer> {
        ChunkBuffer::take_from(&POOL, length)
    }

    fn take_from(pool: &'static Mutex<Pool>, length: u64) -> Option<ChunkBuffer> {
        let length = usize::try_from(length).ok().filter(|length| LENGTHS.contains(length))?;
        let idle = pool.lock().idle.pop();
        let memory = idle.or_else(map)?;
        pool.lock().used += 1;
        Some(ChunkBuffer { memory: Some(memory), length, filled: 0, pool })
    }

    pub(super) fn unfilled(&mut self) -> &mut [u8] {
        &mut self.memory.as_deref_mut().unwrap_or_default()[self.filled..self.length]
    }

    /// Counts the first `bytes` of [`ChunkBuffer::unfilled`] as filled.
    pub(super) fn advance(&mut self, bytes: usize) {
        self.filled += bytes;
        assert!(self.filled <= self.length);
    }

    /// The filled part.
    pub(super) fn into_bytes(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

/// A buffer of any length, which is filled from its start. It is not zeroed first.
pub struct ReadBuffer {
    chunk: Option<ChunkBuffer>,
    other: Vec<u8>,
    length: usize,
}

impl ReadBuffer {
    pub fn new(length: usize) -> ReadBuffer {
        let chunk = ChunkBuffer::take(length as u64);
        ReadBuffer { other: Vec::with_capacity(if chunk.is_some() { 0 } else { length }), chunk, length }
    }

    pub fn is_full(&self) -> bool {
        self.chunk.as_ref().map_or(self.other.len(), |chunk| chunk.filled) == self.length
    }

    /// Reads once. Returns 0 at the end of the stream, and if the buffer is full.
    pub async fn fill_some(&mut self, stream: &mut (impl AsyncRead + Unpin)) -> io::Result<usize> {
        let Some(chunk) = &mut self.chunk else {
            let room = self.length - self.other.len();
            return stream.read_buf(&mut (&mut self.other).limit(room)).await;
        };
        let length = stream.read(chunk.unfilled()).await?;
        chunk.advance(length);
        Ok(length)
    }

    /// Lets `fill` write the whole buffer. Until then it may have bytes of an earlier use.
    pub fn filled_by(mut self, fill: impl FnOnce(&mut [u8])) -> Bytes {
        match &mut self.chunk {
            Some(chunk) => {
                fill(chunk.unfilled());
                chunk.advance(chunk.length);
            }
            None => {
                self.other.resize(self.length, 0);
                fill(&mut self.other);
            }
        }
        self.into_bytes()
    }

    /// The filled part.
    pub fn into_bytes(self) -> Bytes {
        self.chunk.map_or_else(|| self.other.into(), ChunkBuffer::into_bytes)
    }
}

fn map() -> Option<MmapMut> {
    let memory = MmapMut::map_anon(MAPPED_BYTES).ok()?;
    // Both fail only on a kernel without huge pages.
    let _ = memory.advise_range(Advice::HugePage, 0, HUGE_BYTES);
    let _ = memory.advise_range(Advice::NoHugePage, HUGE_BYTES, MAPPED_BYTES - HUGE_BYTES);
    Some(memory)
}

impl AsRef<[u8]> for ChunkBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.memory.as_deref().unwrap_or_default()[..self.filled]
    }
}

impl Drop for ChunkBuffer {
    fn drop(&mut self) {
        let mut pool = self.pool.lock();
        pool.used -= 1;
        pool.idle.extend(self.memory.take());
        let kept = pool.idle.len().min(pool.used.div_ceil(USED_PER_IDLE));
        let surplus = pool.idle.split_off(kept);
        // Unmapping takes a while.
        drop(pool);
        drop(surplus);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn read_buffer_takes_its_length_from_a_stream_and_no_more() {
        let sent = Vec::from_iter((0..5 << 20).map(|at: usize| (at % 251) as u8));
        for length in [0, 1, 100_000, 4 << 20] {
            let mut stream = AsyncReadExt::chain(&sent[..7], &sent[7..]);
            let mut buffer = ReadBuffer::new(length);
            while !buffer.is_full() {
                assert!(buffer.fill_some(&mut stream).await.unwrap() > 0);
            }
            assert!(buffer.into_bytes() == sent[..length]);
            assert_eq!(stream.read_u8().await.unwrap(), sent[length]);
        }
    }

    #[test]
    fn buffers_are_used_again_and_none_outlives_the_last_reader() {
        static POOL: Mutex<Pool> = Mutex::new(Pool::new());
        let read = |content: &[u8]| {
            let mut buffer = ChunkBuffer::take_from(&POOL, 4 << 20).unwrap();
            buffer.unfilled()[..content.len()].copy_from_slice(content);
            buffer.advance(content.len());
            buffer.into_bytes()
        };
        let mut reads: Vec<_> = (0..10).map(|_| read(b"earlier bytes")).collect();
        let freed = reads.pop().unwrap().as_ptr();
        let again = read(b"new");
        assert_eq!((again.as_ptr(), &again[..]), (freed, &b"new"[..]));
        reads.truncate(3);
        assert_eq!(POOL.lock().idle.len(), 1);
        drop((reads, again));
        assert_eq!(POOL.lock().idle.len(), 0);
        assert!(ChunkBuffer::take_from(&POOL, 1 << 20).is_none() && ChunkBuffer::take_from(&POOL, 5 << 20).is_none());
    }
}
