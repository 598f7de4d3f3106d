//! Fetches bytes before they are read, in the background and only into free memory.
//!
//! Not here: which bytes (`prefetch.rs`, `file_plan.rs`, `neighbours.rs` and `spans.rs`).
//! Invariant: a prefetch that fails is not reported. The read that needs its bytes fetches them.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use pando_types::limits::PACKED_FILE_BYTES_MAX;
use pando_types::{Extent, InodeId, SegmentId};

use super::chunks::{ChunkFetch, ChunkKind};
use super::neighbours::Region;
use super::plan_table::SharedPlan;
use super::prefetch::{FETCH_BYTES, SLOW_WINDOW_MAX, StreamRead};
use crate::file::Files;
use crate::file::handle::ReadCaches;
use crate::file::open_file::OpenFile;
use crate::file::state::{ByteSource, FileState};
use crate::group::read::SegmentRead;

/// A range of a segment that is fetched with one request.
struct ChunkRequest {
    segment: SegmentId,
    range: Range<u64>,
    kind: ChunkKind,
    /// The data of the segment probably ends with the range.
    is_last: bool,
    is_direct: bool,
}

impl Files {
    /// Records a read, and starts the fetches that the policies choose. Direct reads get nothing
    /// from the reads of other files.
    pub(super) fn prefetch(self: &Arc<Self>, file: &Arc<OpenFile>, offset: u64, length: u64, caches: ReadCaches) {
        let file_bytes = file.query(|state| state.size());
        let is_far = self.segments.store.is_far();
        let mut window_max = self.look_ahead_bytes(file.inode);
        if !is_far {
            window_max = window_max.min(SLOW_WINDOW_MAX);
        }
        if is_far && caches == ReadCaches::All && offset == 0 && file_bytes <= PACKED_FILE_BYTES_MAX as u64 {
            self.prefetch_neighbours(file, window_max);
        }
        // A stream would also fetch what the kernel has already.
        let is_planned = |shared: &Arc<SharedPlan>| shared.plan.lock().has_prefetched(&(offset..offset + length));
        if self.is_cached_by_segment(file_bytes) || caches == ReadCaches::All && file.plan.get().is_some_and(is_planned)
        {
            return;
        }
        let free_bytes = self.chunks.free_bytes();
        let read = StreamRead { offset, length, file_bytes, window_max, free_bytes, now: Instant::now() };
        let ahead = file.streams.lock().read(read);
        if !ahead.is_empty() {
            let reached = self.prefetch_range(file, ahead.clone(), caches);
            file.streams.lock().prefetched(ahead.start..reached);
        }
    }

    /// The most bytes that the host's memory and the file's limits allow to be fetched ahead.
    pub(super) fn look_ahead_bytes(&self, inode: InodeId) -> u64 {
        self.pressure.borrow().look_ahead_bytes().min(self.prefetch_bytes_max(inode))
    }

    /// Returns the offset up to which the range is taken care of.
    pub(super) fn prefetch_range(self: &Arc<Self>, file: &OpenFile, range: Range<u64>, caches: ReadCaches) -> u64 {
        let (extents, known_end) = file.query(|state| stored_extents(state, range.clone()));
        // A logged segment is mostly not in the store.
        for extent in extents.into_iter().filter(|extent| !extent.segment.is_logged()) {
            let end = extent.segment_offset + extent.length;
            let mut at = extent.segment_offset;
            if let Some(since) = caches.memory_since() {
                self.chunks.evict_older(extent.segment, at..end, since);
            }
            while let Some(gap) = self.chunks.first_gap(extent.segment, at..end) {
                at = gap.start;
                let to = gap.end.min(at - at % FETCH_BYTES + FETCH_BYTES);
                let is_last = at == 0 && to == end && file.query(|state| ends_extent(state, extent));
                let request = ChunkRequest {
                    segment: extent.segment,
                    range: at..to,
                    kind: ChunkKind::Stream,
                    is_last,
                    is_direct: caches.needs_store(),
                };
                if !self.prefetch_chunk(file.inode, request) {
                    return extent.offset + (at - extent.segment_offset);
                }
                at = to;
            }
        }
        known_end
    }

    fn prefetch_neighbours(self: &Arc<Self>, file: &OpenFile, bytes_max: u64) {
        let (extents, _) = file.query(|state| stored_extents(state, 0..state.size()));
        let [extent] = extents[..] else { return };
        if extent.segment.is_foreign() || extent.segment.is_logged() || self.has_shared_copy(file, extent) {
            return;
        }
        let is_hit = match self.chunks.kind_at(extent.segment, extent.segment_offset + extent.length - 1) {
            Some(ChunkKind::Region) => true,
            Some(ChunkKind::Stream) => return,
            Some(ChunkKind::Spare) | None => false,
        };
        let wanted = self.neighbours.lock().read(extent, is_hit).min(bytes_max / FETCH_BYTES);
        let next = |region: &Region| region.next(self.segments.known_length(region.segment));
        for Region { segment, start } in std::iter::successors(Some(Region::of(extent)), next).take(wanted as usize) {
            if self.chunks.kind_at(segment, start) == Some(ChunkKind::Region) {
                continue;
            }
            if !self.prefetch_region(file.inode, segment, start..start + FETCH_BYTES) {
                return;
            }
        }
    }

    /// Fetches whole checksum blocks, as far as the segment has them. Returns false if it has none
    /// of them, or memory is short.
    pub(super) fn prefetch_region(self: &Arc<Self>, inode: InodeId, segment: SegmentId, blocks: Range<u64>) -> bool {
        let range = blocks.start..self.segments.known_length(segment).unwrap_or(u64::MAX).min(blocks.end);
        !range.is_empty()
            && self.prefetch_chunk(
                inode,
                ChunkRequest { segment, range, kind: ChunkKind::Region, is_last: true, is_direct: false },
            )
    }

    /// Returns false if memory is short.
    fn prefetch_chunk(self: &Arc<Self>, inode: InodeId, request: ChunkRequest) -> bool {
        let Some(fetching) = self.chunks.begin(request.segment, request.range.clone(), request.kind) else {
            return self.chunks.covers(request.segment, &request.range);
        };
        self.workers.supervisor().spawn("read-ahead", self.clone().fetch_chunk(inode, request, fetching));
        true
    }

    async fn fetch_chunk(self: Arc<Self>, inode: InodeId, request: ChunkRequest, fetching: ChunkFetch) {
        let ChunkRequest { segment, range, kind, is_last, is_direct } = request;
        let length = range.end - range.start;
        // The length of a region is only known afterwards.
        let paid = self.prepaid_bytes(if kind == ChunkKind::Region { 1 } else { length });
        let account = self.pay_read(inode, segment, paid).await;
        let permit = self.fetches.acquire(length).await;
        let fetched =
            self.segments.fetch(SegmentRead { segment, range: range.clone(), is_near_end: is_last, is_direct }).await;
        let fetched_bytes = fetched.as_ref().map_or(0, |fetched| fetched.store_bytes.min(length));
        if fetched.is_ok() {
            permit.finish();
        } else {
            drop(permit);
        }
        self.pay_surplus(account, fetched_bytes.saturating_sub(paid)).await;
        fetching.finish(fetched.map(|fetched| fetched.slice(range)));
    }
}

/// The stored extents in a range, and the offset up to which the content map is known. Its other
/// pages are only fetched when a read reaches them.
pub(super) fn stored_extents(state: &FileState, range: Range<u64>) -> (Vec<Extent>, u64) {
    let mut extents: Vec<Extent> = Vec::new();
    let mut at = range.start;
    while at < range.end {
        let Ok((source, end)) = state.source(at, range.end) else { break };
        if let ByteSource::Stored(extent) = source {
            match extents.last_mut() {
                Some(last) if last.leads_to(extent) => last.length += extent.length,
                _ => extents.push(extent),
            }
        }
        at = end;
    }
    (extents, at)
}

/// Whether the file does not go on in the same segment after `part`.
pub(super) fn ends_extent(state: &FileState, part: Extent) -> bool {
    let (following, _) = stored_extents(state, part.end()..state.size().min(part.end() + 1));
    !following.first().is_some_and(|next| part.leads_to(*next))
}
