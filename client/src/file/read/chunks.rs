//! The memory cache for ranges of segments (chunks) that were prefetched, just written or read by a
//! batch. Segments never change, so a chunk is never stale.
//!
//! Not here: which ranges are prefetched (`prefetch.rs`), and their order (`chunks/index.rs`).
//!
//! Invariants:
//! - Chunks take their memory from the budget, and stay within the cache's share of it.
//! - A chunk is fetched once, however many readers wait for it.
//! - Chunks that were read to their end are evicted first.

mod index;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use pando_segments::SegmentError;
use pando_types::SegmentId;
use parking_lot::Mutex;
use tokio::sync::watch;

pub(crate) use self::index::ChunkKind;
use self::index::{Chunk, ChunkIndex, ChunkShards, Fetched};
use crate::file::state::dirty::ByteRun;
use crate::file::state::sealed::{SealedBlock, SegmentLocation};
use crate::memory::budget::{Budget, MemoryGrant, Purpose};

/// An unread chunk may be evicted after it was unused for this long.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// The search for such chunks takes the lock of each shard, so it is made only this often.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// A block with more runs is not cached: the index would cost as much memory as the data.
const RUNS_KEPT_MAX: usize = 32;
/// Fewer bytes are not kept after a read, for the same reason.
const SPARE_BYTES_MIN: usize = 4096;

/// The cached chunks of one client.
pub(crate) struct ChunkCache {
    shards: ChunkShards,
    /// When idle chunks were last looked for.
    swept: Mutex<Instant>,
    budget: Arc<Budget>,
    share: AtomicU64,
}

/// A chunk that was found in the cache. Its fetch may still be running.
pub(crate) struct ChunkRef {
    /// Offset of the chunk in the segment's data.
    pub(crate) start: u64,
    pub(crate) length: u64,
    pub(crate) kind: ChunkKind,
    /// When the fetch started.
    pub(crate) begun: Instant,
    fetched: watch::Receiver<Fetched>,
}

/// The exclusive right to fetch a chunk. Dropping it without a result removes the chunk.
pub(crate) struct ChunkFetch {
    chunks: Arc<ChunkCache>,
    key: (SegmentId, u64),
    fetched: watch::Sender<Fetched>,
    done: bool,
}

impl ChunkCache {
    /// An empty cache that takes at most `share` bytes of the budget.
    pub(crate) fn new(budget: Arc<Budget>, share: u64) -> Arc<ChunkCache> {
        let swept = Mutex::new(Instant::now());
        Arc::new(ChunkCache { shards: ChunkShards::new(), swept, budget, share: AtomicU64::new(share) })
    }

    /// Changes the cache's share of the budget, and evicts chunks beyond it.
    pub(crate) fn set_share(&self, share: u64) {
        self.share.store(share, Ordering::Relaxed);
        let over = self.shards.bytes().saturating_sub(share);
        self.shrink(over);
    }

    /// The chunk that holds offset `at` of a segment's data. The caller is about to read up to
    /// `to`.
    pub(crate) fn find(&self, segment: SegmentId, at: u64, to: u64) -> Option<ChunkRef> {
        let mut index = self.shards.of(segment);
        let (start, chunk) = index.holding(segment, at)?;
        let found = ChunkRef {
            start,
            length: chunk.length,
            kind: chunk.kind,
            begun: chunk.begun,
            fetched: chunk.fetched.clone(),
        };
        index.note_read((segment, start), at, to);
        Some(found)
    }

    /// Evicts the chunks in a range whose fetch has begun before `since`. They would keep a reader
    /// that must not use them from caching the range again.
    pub(crate) fn evict_older(&self, segment: SegmentId, range: Range<u64>, since: Instant) {
        let mut index = self.shards.of(segment);
        let first = index.holding(segment, range.start).map_or(range.start, |(start, _)| start);
        let older = index.chunks.range((segment, first)..(segment, range.end)).filter(|(_, chunk)| chunk.begun < since);
        let keys = Vec::from_iter(older.map(|(key, _)| *key));
        let evicted = Vec::from_iter(keys.into_iter().filter_map(|key| index.remove(key)));
        // Freeing their memory takes a while.
        drop(index);
        drop(evicted);
    }

    /// Makes the chunks within a range wait until all their bytes are read, in whatever order.
    pub(crate) fn keep_until_read(&self, segment: SegmentId, range: Range<u64>) {
        let mut index = self.shards.of(segment);
        let mut unread = Vec::new();
        for (key, chunk) in index.chunks.range_mut((segment, range.start)..(segment, range.end)) {
            if chunk.kind == ChunkKind::Stream && key.1 + chunk.length <= range.end {
                chunk.is_planned = true;
                chunk.read_bytes = 0;
                unread.push(*key);
            }
        }
        unread.into_iter().for_each(|key| index.touch(key, false));
    }

    /// The kind of the chunk that holds offset `at`. Does not count as a use.
    pub(crate) fn kind_at(&self, segment: SegmentId, at: u64) -> Option<ChunkKind> {
        self.shards.of(segment).holding(segment, at).map(|(_, chunk)| chunk.kind)
    }

    /// Whether one chunk holds all of a range.
    pub(crate) fn covers(&self, segment: SegmentId, range: &Range<u64>) -> bool {
        self.shards.of(segment).covers(segment, range)
    }

    /// The first part of a range that only spare chunks hold, or none.
    pub(crate) fn first_gap(&self, segment: SegmentId, range: Range<u64>) -> Option<Range<u64>> {
        let index = self.shards.of(segment);
        let mut at = range.start;
        while at < range.end {
            match index.holding(segment, at) {
                Some((start, chunk)) if chunk.kind != ChunkKind::Spare => at = start + chunk.length,
                _ => {
                    let mut following = index.chunks.range((segment, at + 1)..(segment, range.end));
                    let next = following.find(|(_, chunk)| chunk.kind != ChunkKind::Spare);
                    return Some(at..next.map_or(range.end, |(key, _)| key.1));
                }
            }
        }
        None
    }

    /// The most bytes that the cache takes.
    pub(crate) fn share(&self) -> u64 {
        self.share.load(Ordering::Relaxed)
    }

    /// The bytes that can be prefetched without evicting a chunk that waits for its reader.
    pub(crate) fn free_bytes(&self) -> u64 {
        if let Some(mut swept) = self.swept.try_lock().filter(|swept| swept.elapsed() >= SWEEP_INTERVAL) {
            *swept = Instant::now();
            self.shards.each().for_each(|mut index| index.finish_idle(IDLE_TIME));
        }
        self.share().saturating_sub(self.shards.unread_bytes())
    }

    /// Where the first chunk after `at` begins.
    pub(crate) fn next_start(&self, segment: SegmentId, at: u64) -> Option<u64> {
        let index = self.shards.of(segment);
        let (key, _) = index.chunks.range((segment, at + 1)..).next()?;
        (key.0 == segment).then_some(key.1)
    }

    /// Reserves a chunk for prefetching, in place of the chunks within its range. Returns `None` if
    /// it is cached already, or memory is short.
    pub(crate) fn begin(
        self: &Arc<Self>,
        segment: SegmentId,
        range: Range<u64>,
        kind: ChunkKind,
    ) -> Option<ChunkFetch> {
        let length = range.end - range.start;
        if self.covers(segment, &range) || !self.make_room(length) {
            return None;
        }
        let grant = self.budget.try_take(Purpose::Buffer, length)?;
        let mut index = self.shards.of(segment);
        // Another thread may have reserved the range meanwhile.
        if index.covers(segment, &range) {
            return None;
        }
        // A search only looks at the nearest chunk, so these would hide the new one.
        let hidden = index.remove_within(segment, &range);
        let fetching = self.fetching(&mut index, (segment, range.start), length, grant, kind);
        // Freeing their memory takes a while.
        drop(index);
        drop(hidden);
        fetching
    }

    /// Like [`Self::begin`], for a checksum block of which a reader needs only a part. The block is
    /// cached in case the rest is read too. It may use the read reserve, because the kernel reads
    /// page by page when buffers are full.
    pub(crate) fn begin_spare(self: &Arc<Self>, segment: SegmentId, start: u64, length: u64) -> Option<ChunkFetch> {
        let has_room = self.find(segment, start, start).is_none() && self.make_room(length);
        let grant = has_room.then(|| self.budget.try_take(Purpose::Spare, length)).flatten()?;
        self.fetching(&mut self.shards.of(segment), (segment, start), length, grant, ChunkKind::Spare)
    }

    /// Caches bytes that were read from `start`, except for the parts that are cached.
    pub(crate) fn keep_spare(self: &Arc<Self>, segment: SegmentId, start: u64, bytes: Bytes) {
        if bytes.len() < SPARE_BYTES_MIN || self.budget.is_short() {
            return;
        }
        let end = start + bytes.len() as u64;
        let mut at = start;
        while at < end {
            if let Some(chunk) = self.find(segment, at, at) {
                at = chunk.start + chunk.length;
                continue;
            }
            let to = self.next_start(segment, at).map_or(end, |next| next.min(end));
            if let Some(fetching) = self.begin_spare(segment, at, to - at) {
                // A slice would keep memory alive that the budget does not count.
                let part = &bytes[(at - start) as usize..(to - start) as usize];
                fetching.finish(Ok(if part.len() == bytes.len() {
                    bytes.clone()
                } else {
                    Bytes::copy_from_slice(part)
                }));
            }
            at = to;
        }
    }

    fn fetching(
        self: &Arc<Self>,
        index: &mut ChunkIndex,
        key: (SegmentId, u64),
        length: u64,
        grant: MemoryGrant,
        kind: ChunkKind,
    ) -> Option<ChunkFetch> {
        let (sender, fetched) = watch::channel(None);
        index.put(key, Chunk { kind, ..Chunk::new(length, fetched, grant) })?;
        Some(ChunkFetch { chunks: self.clone(), key, fetched: sender, done: false })
    }

    /// Caches blocks that were just committed in a shared segment.
    pub(crate) fn keep_packed(&self, packed: Vec<(Arc<SealedBlock>, SegmentLocation)>) {
        for (block, location) in packed {
            if let Some((runs, grant)) = block.committed(location) {
                self.keep(location, runs, grant);
            }
        }
    }

    /// Caches bytes that were just stored, which saves fetching them.
    fn keep(&self, location: SegmentLocation, runs: Vec<(u64, ByteRun)>, mut grant: MemoryGrant) {
        if runs.len() > RUNS_KEPT_MAX || self.budget.is_short() || !self.make_room(grant.bytes()) {
            return;
        }
        // Divide the memory of the pages evenly among their runs.
        let each = grant.bytes() / runs.len().max(1) as u64;
        let mut index = self.shards.of(location.segment);
        for (at, run) in runs {
            let length = run.data.len() as u64;
            let (_, fetched) = watch::channel(Some(Ok(run.data)));
            let chunk = Chunk::new(length, fetched, grant.split(each.max(1)));
            let _ = index.put((location.segment, location.base + at), chunk);
        }
    }

    /// Tries to evict `bytes`, and returns the bytes freed. Recently prefetched chunks stay until
    /// they are read, because they would only be fetched again.
    pub(crate) fn shrink(&self, bytes: u64) -> u64 {
        self.evict(bytes, |chunk| chunk.used < 0 || chunk.touched.elapsed() > IDLE_TIME)
    }

    /// Evicts all chunks, and returns the bytes freed.
    pub(crate) fn clear(&self) -> u64 {
        self.evict(u64::MAX, |_| true)
    }

    /// Evicts chunks in order, until `bytes` are freed or a chunk must stay.
    fn evict(&self, bytes: u64, may_evict: impl Fn(&Chunk) -> bool) -> u64 {
        let mut freed = 0;
        while freed < bytes
            && let Some(mut index) = self.shards.with_first()
        {
            let Some((key, chunk)) = index.first() else { continue };
            if !may_evict(chunk) {
                break;
            }
            freed += chunk.length;
            let evicted = index.remove(key);
            // Freeing its memory takes a while.
            drop(index);
            drop(evicted);
        }
        freed
    }

    fn make_room(&self, length: u64) -> bool {
        let share = self.share.load(Ordering::Relaxed);
        if length > share {
            return false;
        }
        let over = (self.shards.bytes() + length).saturating_sub(share);
        over == 0 || self.shrink(over) >= over
    }

    /// Removes the chunk of a fetch that has failed, or shortens it to the bytes that there are.
    fn settle(&self, key: (SegmentId, u64), fetched: &watch::Sender<Fetched>, length: u64) {
        let mut index = self.shards.of(key.0);
        let is_changed = |chunk: &Chunk| chunk.length != length && chunk.fetched.same_channel(&fetched.subscribe());
        if !index.chunks.get(&key).is_some_and(is_changed) {
            return;
        }
        let Some(mut chunk) = index.remove(key) else { return };
        let unused = chunk.grant.split(chunk.length - length);
        if length > 0 {
            index.put(key, Chunk { length, ..chunk });
        }
        drop(index);
        drop(unused);
    }
}

impl ChunkRef {
    /// Waits for the chunk's bytes. The store's retry policy limits the wait. Returns `None` if the
    /// fetch was cancelled.
    pub(crate) async fn bytes(mut self) -> Option<Result<Bytes, SegmentError>> {
        let fetched = self.fetched.wait_for(Option::is_some).await.ok()?;
        fetched.clone()
    }
}

impl ChunkFetch {
    /// Passes the result to all waiting readers. A failure is not cached. The bytes are fewer than
    /// were reserved if the segment ends earlier.
    pub(crate) fn finish(mut self, result: Result<Bytes, SegmentError>) {
        self.chunks.settle(self.key, &self.fetched, result.as_ref().map_or(0, |bytes| bytes.len() as u64));
        self.done = true;
        self.fetched.send_replace(Some(result));
    }
}

impl Drop for ChunkFetch {
    fn drop(&mut self) {
        if !self.done {
            self.chunks.settle(self.key, &self.fetched, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::SessionId;

    fn segment(n: u64) -> SegmentId {
        SegmentId { session: SessionId(1), sequence: n }
    }

    #[tokio::test]
    async fn chunk_is_fetched_once_for_all_readers() {
        let budget = Budget::new(1000, 100);
        let chunks = ChunkCache::new(budget.clone(), 300);
        let fetching = chunks.begin(segment(1), 100..150, ChunkKind::Stream).unwrap();
        assert!(chunks.begin(segment(1), 100..150, ChunkKind::Stream).is_none());
        assert!(chunks.find(segment(1), 99, 99).is_none() && chunks.find(segment(2), 120, 120).is_none());
        assert_eq!(chunks.next_start(segment(1), 0), Some(100));
        let waiting = tokio::spawn(chunks.find(segment(1), 149, 149).unwrap().bytes());
        fetching.finish(Ok(Bytes::from(vec![7; 50])));
        assert_eq!(waiting.await.unwrap().unwrap().unwrap().len(), 50);
        let failing = chunks.begin(segment(1), 200..250, ChunkKind::Stream).unwrap();
        drop(failing);
        assert!(chunks.find(segment(1), 200, 200).is_none(), "a cancelled fetch leaves no chunk");
        assert_eq!(budget.usage().0, 50);
    }

    #[tokio::test]
    async fn region_replaces_the_blocks_in_it_and_shrinks_to_its_segment() {
        let budget = Budget::new(1000, 100);
        let chunks = ChunkCache::new(budget.clone(), 500);
        let replaced = chunks.begin_spare(segment(1), 0, 10).unwrap();
        chunks.begin_spare(segment(1), 50, 10).unwrap().finish(Ok(Bytes::from(vec![1; 10])));
        let region = chunks.begin(segment(1), 0..400, ChunkKind::Region).unwrap();
        drop(replaced);
        assert_eq!((chunks.kind_at(segment(1), 70), chunks.free_bytes()), (Some(ChunkKind::Region), 100));
        region.finish(Ok(Bytes::from(vec![1; 150])));
        assert_eq!((chunks.kind_at(segment(1), 150), chunks.free_bytes(), budget.usage().0), (None, 350, 150));
        assert!(chunks.find(segment(1), 100, 150).is_some());
        assert_eq!(chunks.free_bytes(), 500, "it is read to its end");
    }

    #[tokio::test]
    async fn planned_chunk_waits_for_all_its_bytes_in_any_order() {
        let chunks = ChunkCache::new(Budget::new(1000, 100), 300);
        chunks.begin(segment(1), 0..100, ChunkKind::Stream).unwrap().finish(Ok(Bytes::from(vec![0; 100])));
        chunks.keep_until_read(segment(1), 0..100);
        chunks.find(segment(1), 60, 120).unwrap();
        assert_eq!((chunks.free_bytes(), chunks.shrink(100)), (200, 0));
        chunks.find(segment(1), 0, 60).unwrap();
        assert_eq!((chunks.free_bytes(), chunks.shrink(100)), (300, 100));
    }

    #[test]
    fn threads_that_race_reserve_each_chunk_once() {
        const CHUNKS: u64 = 100_000;
        let chunks = ChunkCache::new(Budget::new(10 * CHUNKS, 0), 10 * CHUNKS);
        let reserve =
            || Vec::from_iter((0..CHUNKS).filter_map(|at| chunks.begin(segment(1), at..at + 1, ChunkKind::Stream)));
        let reserved = std::thread::scope(|scope| {
            [scope.spawn(reserve), scope.spawn(reserve)].map(|thread| thread.join().unwrap())
        });
        assert_eq!(reserved.iter().map(Vec::len).sum::<usize>() as u64, CHUNKS);
    }

    #[tokio::test]
    async fn spare_block_uses_the_read_reserve_and_is_evicted_first() {
        let budget = Budget::new(1000, 200);
        let chunks = ChunkCache::new(budget.clone(), 300);
        let full = budget.try_take(Purpose::Buffer, 800).unwrap();
        assert!(chunks.begin(segment(1), 0..100, ChunkKind::Stream).is_none());
        chunks.begin_spare(segment(1), 0, 100).unwrap().finish(Ok(Bytes::from(vec![0; 100])));
        assert!(chunks.find(segment(1), 10, 20).is_some());
        drop(full);
        for n in 2..5 {
            chunks.begin(segment(n), 0..100, ChunkKind::Stream).unwrap().finish(Ok(Bytes::from(vec![0; 100])));
        }
        assert!(chunks.find(segment(1), 0, 1).is_none() && chunks.find(segment(2), 0, 1).is_some());
    }

    #[tokio::test]
    async fn kept_bytes_are_charged_once_and_give_way_at_once() {
        let budget = Budget::new(100_000, 10_000);
        let chunks = ChunkCache::new(budget.clone(), 30_000);
        let bytes: Bytes = (0..10_000).map(|at| (at % 251) as u8).collect();
        chunks.keep_spare(segment(1), 1000, bytes.slice(500..5000));
        chunks.keep_spare(segment(1), 500, bytes.clone());
        assert_eq!(budget.usage().0, 10_000);
        let kept = chunks.find(segment(1), 6000, 6001).unwrap();
        assert_eq!(kept.start, 5500);
        assert_eq!(kept.bytes().await.unwrap().unwrap(), bytes[5000..]);
        for n in 2..10 {
            chunks.keep_spare(segment(n), 0, bytes.clone());
        }
        assert_eq!(budget.usage().0, 30_000);
        chunks.set_share(0);
        assert_eq!(budget.usage().0, 0);
    }

    #[tokio::test]
    async fn cache_stays_within_its_share_and_evicts_read_chunks_first() {
        let budget = Budget::new(1000, 100);
        let chunks = ChunkCache::new(budget.clone(), 300);
        for n in 0..3 {
            assert!(chunks.begin(segment(9), 0..301, ChunkKind::Stream).is_none(), "larger than the share");
            chunks.begin(segment(n), 0..100, ChunkKind::Stream).unwrap().finish(Ok(Bytes::from(vec![0; 100])));
        }
        assert!(chunks.begin(segment(3), 0..100, ChunkKind::Stream).is_none(), "the others wait for their readers");
        assert!(chunks.find(segment(2), 0, 100).is_some(), "read to its end");
        chunks.begin(segment(3), 0..100, ChunkKind::Stream).unwrap().finish(Ok(Bytes::from(vec![0; 100])));
        assert!(chunks.find(segment(2), 0, 0).is_none() && chunks.find(segment(0), 0, 0).is_some());
        assert_eq!(budget.usage().0, 300);
        assert!(chunks.find(segment(3), 0, 100).is_some());
        chunks.set_share(150);
        assert_eq!(budget.usage().0, 200, "two have not been read");
        assert_eq!((chunks.shrink(u64::MAX), chunks.clear()), (0, 200));
        assert_eq!(budget.usage().0, 0);
    }
}
