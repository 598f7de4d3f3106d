//! The chunks of the memory cache by their places, and in the order of their eviction.
//!
//! Invariant: a segment's chunks are in one shard. The shards have a lock each and share one clock,
//! so the order of eviction is that of a single index.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::{Duration, Instant};

use bytes::Bytes;
use pando_segments::SegmentError;
use pando_types::SegmentId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::memory::budget::MemoryGrant;

const SHARDS: usize = 16;
/// The place in the order of a shard without chunks.
const EMPTY: i64 = i64::MAX;

/// The result of fetching a chunk, or `None` while the fetch runs.
pub(super) type Fetched = Option<Result<Bytes, SegmentError>>;

/// Why a chunk is in the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChunkKind {
    /// It was prefetched or written as a part of one file.
    Stream,
    /// It has the neighbours of a small file. It starts with a checksum block.
    Region,
    /// No reader is expected, so the chunk is evicted before prefetched ones.
    Spare,
}

pub(super) struct ChunkShards {
    shards: [Mutex<ChunkIndex>; SHARDS],
    totals: Arc<ChunkTotals>,
}

struct ChunkTotals {
    clock: AtomicI64,
    bytes: AtomicU64,
    unread_bytes: AtomicU64,
    /// The first key in each shard's order.
    firsts: [AtomicI64; SHARDS],
}

/// One shard.
pub(super) struct ChunkIndex {
    pub(super) chunks: BTreeMap<(SegmentId, u64), Chunk>,
    /// The chunks in eviction order. A chunk with a negative key may be evicted at once.
    order: BTreeMap<i64, (SegmentId, u64)>,
    number: usize,
    totals: Arc<ChunkTotals>,
}

pub(super) struct Chunk {
    pub(super) length: u64,
    pub(super) used: i64,
    pub(super) begun: Instant,
    pub(super) touched: Instant,
    pub(super) kind: ChunkKind,
    /// Its bytes may be read in any order, so it is finished only when all of them are.
    pub(super) is_planned: bool,
    pub(super) read_bytes: u64,
    pub(super) fetched: watch::Receiver<Fetched>,
    pub(super) grant: MemoryGrant,
}

impl Chunk {
    pub(super) fn new(length: u64, fetched: watch::Receiver<Fetched>, grant: MemoryGrant) -> Chunk {
        let now = Instant::now();
        Chunk {
            length,
            used: 0,
            begun: now,
            touched: now,
            kind: ChunkKind::Stream,
            is_planned: false,
            read_bytes: 0,
            fetched,
            grant,
        }
    }

    fn unread_bytes(&self) -> u64 {
        if self.used > 0 { self.length } else { 0 }
    }
}

impl ChunkShards {
    pub(super) fn new() -> ChunkShards {
        let firsts = [const { AtomicI64::new(EMPTY) }; SHARDS];
        let totals = Arc::new(ChunkTotals { clock: 0.into(), bytes: 0.into(), unread_bytes: 0.into(), firsts });
        let index =
            |number| ChunkIndex { chunks: BTreeMap::new(), order: BTreeMap::new(), number, totals: totals.clone() };
        ChunkShards { shards: std::array::from_fn(|number| Mutex::new(index(number))), totals }
    }

    pub(super) fn of(&self, segment: SegmentId) -> MutexGuard<'_, ChunkIndex> {
        self.shards[segment.session.0.wrapping_add(segment.sequence) as usize % SHARDS].lock()
    }

    /// The shard with the chunk that is evicted next. Another thread may just have emptied it.
    pub(super) fn with_first(&self) -> Option<MutexGuard<'_, ChunkIndex>> {
        let (first, number) = self.totals.firsts.iter().map(|first| first.load(Relaxed)).zip(0..SHARDS).min()?;
        (first != EMPTY).then(|| self.shards[number].lock())
    }

    pub(super) fn each(&self) -> impl Iterator<Item = MutexGuard<'_, ChunkIndex>> {
        self.shards.iter().map(Mutex::lock)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.totals.bytes.load(Relaxed)
    }

    /// The bytes of the chunks that wait for their readers.
    pub(super) fn unread_bytes(&self) -> u64 {
        self.totals.unread_bytes.load(Relaxed)
    }
}

impl ChunkIndex {
    /// The chunk of this shard that is evicted next.
    pub(super) fn first(&self) -> Option<((SegmentId, u64), &Chunk)> {
        self.order.first_key_value().map(|(_, key)| (*key, &self.chunks[key]))
    }

    /// Lets the unread chunks be evicted that were not used for this long.
    pub(super) fn finish_idle(&mut self, idle_time: Duration) {
        while let Some((_, &key)) = self.order.range(0..).next()
            && self.chunks[&key].touched.elapsed() > idle_time
        {
            self.touch(key, true);
        }
    }

    fn publish_first(&self) {
        let first = self.order.first_key_value().map_or(EMPTY, |(used, _)| *used);
        self.totals.firsts[self.number].store(first, Relaxed);
    }

    /// The chunk that holds offset `at`, with its start.
    pub(super) fn holding(&self, segment: SegmentId, at: u64) -> Option<(u64, &Chunk)> {
        let (key, chunk) = self.chunks.range(..=(segment, at)).next_back()?;
        (key.0 == segment && at < key.1 + chunk.length).then_some((key.1, chunk))
    }

    /// Whether one chunk holds all of a range.
    pub(super) fn covers(&self, segment: SegmentId, range: &Range<u64>) -> bool {
        self.holding(segment, range.start).is_some_and(|(start, chunk)| start + chunk.length >= range.end)
    }

    /// Records a read of the chunk `key` from `at` on, which may go on beyond its end.
    pub(super) fn note_read(&mut self, key: (SegmentId, u64), at: u64, to: u64) {
        let chunk = self.chunks.get_mut(&key).expect("the caller has found it");
        let end = key.1 + chunk.length;
        chunk.read_bytes += to.min(end) - at;
        let is_finished = if chunk.is_planned { chunk.read_bytes >= chunk.length } else { to >= end };
        self.touch(key, is_finished);
    }

    pub(super) fn touch(&mut self, key: (SegmentId, u64), finished: bool) {
        let clock = self.totals.clock.fetch_add(1, Relaxed) + 1;
        // Finished and spare chunks are evicted before all others, in the order of their last use.
        if let Some(chunk) = self.chunks.get_mut(&key) {
            self.order.remove(&chunk.used);
            let unread_before = chunk.unread_bytes();
            chunk.used = if finished || chunk.kind == ChunkKind::Spare { i64::MIN + clock } else { clock };
            chunk.touched = Instant::now();
            if chunk.unread_bytes() != unread_before {
                self.totals.unread_bytes.fetch_add(chunk.unread_bytes(), Relaxed);
                self.totals.unread_bytes.fetch_sub(unread_before, Relaxed);
            }
            self.order.insert(chunk.used, key);
        }
        self.publish_first();
    }

    pub(super) fn remove(&mut self, key: (SegmentId, u64)) -> Option<Chunk> {
        let chunk = self.chunks.remove(&key)?;
        self.totals.bytes.fetch_sub(chunk.length, Relaxed);
        self.totals.unread_bytes.fetch_sub(chunk.unread_bytes(), Relaxed);
        self.order.remove(&chunk.used);
        self.publish_first();
        Some(chunk)
    }

    pub(super) fn remove_within(&mut self, segment: SegmentId, range: &Range<u64>) -> Vec<Chunk> {
        let starting = self.chunks.range((segment, range.start)..(segment, range.end));
        let within: Vec<_> =
            starting.filter(|(key, chunk)| key.1 + chunk.length <= range.end).map(|(key, _)| *key).collect();
        within.into_iter().filter_map(|key| self.remove(key)).collect()
    }

    /// Returns `None` and does nothing if the chunk exists.
    pub(super) fn put(&mut self, key: (SegmentId, u64), chunk: Chunk) -> Option<()> {
        if self.chunks.contains_key(&key) {
            return None;
        }
        self.totals.bytes.fetch_add(chunk.length, Relaxed);
        self.chunks.insert(key, Chunk { used: 0, ..chunk });
        self.touch(key, false);
        Some(())
    }
}
