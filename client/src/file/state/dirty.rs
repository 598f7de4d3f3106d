//! Dirty pages: written bytes that can still be overwritten in memory.
//!
//! Not here: bytes that are ready for upload (`sealed.rs`), and taking memory (the caller passes a
//! grant of the size that [`DirtyMap::need`] returns).
//!
//! Invariants:
//! - Every dirty byte lies in a page. A page grows as needed, up to [`PAGE_BYTES`].
//! - The map's grant covers the memory of all pages.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use pando_metaclient::mount_state::{CellHold, WriteBuffer, WriteBuffers};
use pando_types::RangeSet;
use pando_types::limits::{BLOCK_BYTES_LARGE, BLOCK_BYTES_SMALL, CHECKSUM_BLOCK_BYTES};

use crate::memory::budget::{Budget, MemoryGrant};

/// The size of a full page. It equals a checksum block of a segment, so that whole pages are
/// checksummed without a copy.
pub(crate) const PAGE_BYTES: u64 = CHECKSUM_BLOCK_BYTES as u64;
/// Smallest allocation.
const PAGE_BYTES_MIN: u64 = 512;
/// The memory for a page's entries in the maps.
const PAGE_OVERHEAD_BYTES: u64 = 256;

/// Contiguous written bytes at a file offset.
#[derive(Clone)]
pub(crate) struct ByteRun {
    /// File offset of the first byte.
    pub(crate) offset: u64,
    pub(crate) data: Bytes,
    /// The cell that has the bytes, and their offset in it. `None` if they end with this process.
    pub(crate) cell: Option<(CellHold, usize)>,
}

impl ByteRun {
    /// The part that begins `from` bytes after the start.
    pub(super) fn slice(&self, from: usize, to: usize) -> ByteRun {
        ByteRun {
            offset: self.offset + from as u64,
            data: self.data.slice(from..to),
            cell: self.cell.as_ref().map(|(cell, at)| (cell.clone(), at + from)),
        }
    }
}

/// The start and size of the block that contains `offset`. Large blocks begin at `large_from`.
pub(crate) fn block_of(offset: u64, large_from: u64) -> (u64, u64) {
    let size = if offset < large_from { BLOCK_BYTES_SMALL } else { BLOCK_BYTES_LARGE } as u64;
    (offset / size * size, size)
}

/// The range `[start, start + data.len())` of a page. Bytes between written ranges are filler.
pub(super) struct Page {
    pub(super) start: u64,
    pub(super) data: WriteBuffer,
    /// If false, all of `data` is written, which saves a search for its ranges.
    pub(super) has_gaps: bool,
}

/// The dirty pages of one file.
pub(crate) struct DirtyMap {
    pages: BTreeMap<u64, Page>,
    written: RangeSet,
    grant: MemoryGrant,
    buffers: WriteBuffers,
    /// The pages that were added, changed or removed, until a successor's records follow.
    pub(super) changed: Vec<u64>,
}

impl DirtyMap {
    pub(crate) fn new(budget: &Arc<Budget>) -> DirtyMap {
        DirtyMap {
            pages: BTreeMap::new(),
            written: RangeSet::default(),
            grant: MemoryGrant::none(budget),
            buffers: WriteBuffers::default(),
            changed: Vec::new(),
        }
    }

    pub(super) fn use_buffers(&mut self, buffers: WriteBuffers) {
        self.buffers = buffers;
    }

    pub(super) fn page(&self, number: u64) -> Option<&Page> {
        self.pages.get(&number)
    }

    /// Adds a page of a predecessor, with its written ranges.
    pub(super) fn inherit(&mut self, number: u64, page: Page, written: &[(u64, u64)], budget: &Arc<Budget>) {
        self.grant.merge(budget.overdraw(page.capacity() + PAGE_OVERHEAD_BYTES));
        self.pages.insert(number, page);
        self.changed.push(number);
        written.iter().for_each(|&(from, to)| self.written.insert(from, to));
    }

    pub(crate) fn written(&self) -> &RangeSet {
        &self.written
    }

    /// The additional memory, in bytes, that a write of this range needs.
    pub(crate) fn need(&self, offset: u64, length: u64) -> u64 {
        parts(offset, length).map(|part| self.need_of(&part)).sum()
    }

    fn need_of(&self, part: &Part) -> u64 {
        match self.pages.get(&part.page) {
            None => capacity(part.from, part.to) + PAGE_OVERHEAD_BYTES,
            Some(page) if part.from < page.start => {
                capacity(part.from, part.to.max(page.end())).max(page.capacity()) - page.capacity()
            }
            Some(page) if part.to > page.start + page.capacity() => capacity(page.start, part.to) - page.capacity(),
            Some(_) => 0,
        }
    }

    /// Copies `data` into pages. `grant` must have the size that [`DirtyMap::need`] returned.
    pub(crate) fn write(&mut self, offset: u64, data: &[u8], grant: MemoryGrant) {
        self.grant.merge(grant);
        for part in parts(offset, data.len() as u64) {
            let at = (part.page * PAGE_BYTES + part.from - offset) as usize;
            let bytes = &data[at..at + (part.to - part.from) as usize];
            let page = self.pages.entry(part.page).or_insert_with(|| Page {
                start: part.from,
                data: self.buffers.take(capacity(part.from, part.to) as usize),
                has_gaps: false,
            });
            page.has_gaps |= part.from > page.end() || part.to < page.start;
            if !page.has_room(&part) {
                let base = part.page * PAGE_BYTES;
                let written = self.written.within(base, base + PAGE_BYTES).map(|(from, to)| (from - base, to - base));
                *page = page.grown(&part, written, &self.buffers);
            }
            page.data.put((part.from - page.start) as usize, bytes);
            self.changed.push(part.page);
        }
        self.written.insert(offset, offset + data.len() as u64);
    }

    /// Appends the written bytes `[from, to)` to `out`; all of them must have been written.
    pub(crate) fn copy(&self, from: u64, to: u64, out: &mut Vec<u8>) {
        for part in parts(from, to - from) {
            let page = self.pages.get(&part.page).expect("a written byte lies in a page");
            out.extend_from_slice(&page.data[(part.from - page.start) as usize..(part.to - page.start) as usize]);
        }
    }

    /// Drops the written bytes in `[from, to)`, and frees pages that become empty.
    pub(crate) fn remove(&mut self, from: u64, to: u64) {
        if self.written.is_empty() || from >= to {
            return;
        }
        self.written.remove(from, to);
        let last = if to == u64::MAX { u64::MAX } else { to.div_ceil(PAGE_BYTES) };
        let is_emptied = |&number: &u64, page: &mut Page| {
            page.has_gaps = true;
            self.changed.push(number);
            !self.written.overlaps(number * PAGE_BYTES, (number + 1).saturating_mul(PAGE_BYTES))
        };
        for (_, page) in self.pages.extract_if(from / PAGE_BYTES..last, is_emptied) {
            drop(self.grant.split(page.capacity() + PAGE_OVERHEAD_BYTES));
        }
    }

    /// Removes pages that begin in `[from, to)`, and returns their runs in order, with their
    /// memory. Stops before the page that would exceed `bytes_max` or `ranges_max`, but always
    /// takes the first page.
    pub(crate) fn take(
        &mut self,
        from: u64,
        to: u64,
        bytes_max: u64,
        ranges_max: usize,
    ) -> (Vec<ByteRun>, MemoryGrant) {
        let [from, to] = [from, to].map(|offset| offset.checked_next_multiple_of(PAGE_BYTES).unwrap_or(u64::MAX));
        let taken = self.parts_to_take(from, to, bytes_max, ranges_max);
        let mut runs = Vec::with_capacity(taken.len());
        let Some(last) = taken.last() else { return (runs, self.grant.split(0)) };
        self.written.remove(from, last.page * PAGE_BYTES + last.to);
        let pages = self.pages.extract_if(from / PAGE_BYTES..=last.page, |_, _| true);
        let mut memory = 0;
        for ((number, page), written) in pages.zip(taken.chunk_by(|one, other| one.page == other.page)) {
            assert_eq!(number, written[0].page, "each page has written bytes");
            memory += page.capacity() + PAGE_OVERHEAD_BYTES;
            self.changed.push(number);
            let cell = page.data.hold().map(|cell| (cell, 0));
            let whole = ByteRun { offset: number * PAGE_BYTES + page.start, data: page.data.freeze(), cell };
            if page.has_gaps {
                let position = |offset: u64| (offset - page.start) as usize;
                runs.extend(written.iter().map(|part| whole.slice(position(part.from), position(part.to))));
            } else {
                runs.push(whole);
            }
        }
        (runs, self.grant.split(memory))
    }

    fn parts_to_take(&self, from: u64, to: u64, bytes_max: u64, ranges_max: usize) -> Vec<Part> {
        let mut taken: Vec<Part> = Vec::new();
        let mut bytes = 0;
        for part in self.written.within(from, to).flat_map(|(from, to)| parts(from, to - from)) {
            bytes += part.to - part.from;
            let is_first_page = taken.first().is_none_or(|first| first.page == part.page);
            if !is_first_page && (bytes > bytes_max || taken.len() >= ranges_max) {
                taken.retain(|earlier| earlier.page != part.page);
                break;
            }
            taken.push(part);
        }
        taken
    }

    /// Replaces `written` by the written ranges of a page, as file offsets.
    pub(super) fn list_written(&self, number: u64, page: &Page, written: &mut Vec<(u64, u64)>) {
        let base = number * PAGE_BYTES;
        written.clear();
        if page.has_gaps {
            written.extend(self.written.within(base, base.saturating_add(PAGE_BYTES)));
        } else {
            written.push((base + page.start, base + page.end()));
        }
    }

    pub(crate) fn clear(&mut self) {
        self.changed.extend(std::mem::take(&mut self.pages).into_keys());
        self.written = RangeSet::default();
        let all = self.grant.bytes();
        drop(self.grant.split(all));
    }
}

impl Page {
    fn end(&self) -> u64 {
        self.start + self.data.len() as u64
    }

    fn capacity(&self) -> u64 {
        self.data.capacity() as u64
    }

    fn has_room(&self, part: &Part) -> bool {
        part.from >= self.start && part.to <= self.start + self.capacity()
    }

    /// A copy of the written ranges, with room for `part`.
    fn grown(&self, part: &Part, written: impl Iterator<Item = (u64, u64)>, buffers: &WriteBuffers) -> Page {
        let start = part.from.min(self.start);
        let mut data = buffers.take(capacity(start, part.to.max(self.end())).max(self.capacity()) as usize);
        for (from, to) in written {
            data.put((from - start) as usize, &self.data[(from - self.start) as usize..(to - self.start) as usize]);
        }
        Page { start, data, has_gaps: self.has_gaps }
    }
}

/// A range inside one page.
struct Part {
    page: u64,
    from: u64,
    to: u64,
}

/// Splits a range at page boundaries.
fn parts(offset: u64, length: u64) -> impl Iterator<Item = Part> {
    let end = offset + length;
    let pages = if length == 0 { 0..0 } else { offset / PAGE_BYTES..end.div_ceil(PAGE_BYTES) };
    pages.map(move |page| {
        let base = page * PAGE_BYTES;
        Part { page, from: offset.max(base) - base, to: end.min(base + PAGE_BYTES) - base }
    })
}

/// The allocation size for `[from, to)` of a page. It is a power of two, so that growing is cheap.
fn capacity(from: u64, to: u64) -> u64 {
    (to - from).next_power_of_two().max(PAGE_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::testing::Random;
    use crate::memory::budget::Purpose;

    fn write(map: &mut DirtyMap, budget: &Arc<Budget>, offset: u64, data: &[u8]) {
        let grant = budget.try_take(Purpose::Buffer, map.need(offset, data.len() as u64)).unwrap();
        map.write(offset, data, grant);
        let memory: u64 = map.pages.values().map(|p| p.capacity() + PAGE_OVERHEAD_BYTES).sum();
        assert_eq!(map.grant.bytes(), memory, "every allocated byte is granted, and no other");
    }

    #[test]
    fn random_writes_are_kept_and_their_memory_is_counted() {
        let budget = Budget::new(1 << 30, 1);
        let mut random = Random::new(3);
        for _ in 0..50 {
            let size = 3 * PAGE_BYTES;
            let mut map = DirtyMap::new(&budget);
            let mut reference = vec![None; size as usize];
            for _ in 0..40 {
                let from = random.below(size);
                let longest = 1 << random.below(18);
                let length = 1 + random.below((size - from).min(longest));
                if random.below(5) == 0 {
                    map.remove(from, from + length);
                    reference[from as usize..(from + length) as usize].fill(None);
                    continue;
                }
                let data = random.bytes(length as usize);
                write(&mut map, &budget, from, &data);
                for (at, byte) in data.iter().enumerate() {
                    reference[from as usize + at] = Some(*byte);
                }
            }
            for (from, to) in map.written().iter().collect::<Vec<_>>() {
                let mut out = Vec::new();
                map.copy(from, to, &mut out);
                let want: Option<Vec<u8>> = reference[from as usize..to as usize].iter().copied().collect();
                assert_eq!(Some(out), want);
            }
            let (runs, grant) = map.take(0, u64::MAX, u64::MAX, usize::MAX);
            let mut taken = vec![None; size as usize];
            for run in runs {
                for (at, byte) in run.data.iter().enumerate() {
                    taken[run.offset as usize + at] = Some(*byte);
                }
            }
            assert!(taken == reference);
            assert!(map.written().is_empty() && map.pages.is_empty() && map.grant.bytes() == 0);
            drop(grant);
            assert_eq!(budget.usage().0, 0);
        }
    }

    #[test]
    fn a_small_file_costs_little_and_a_stream_costs_its_size() {
        let budget = Budget::new(1 << 30, 1);
        let mut map = DirtyMap::new(&budget);
        write(&mut map, &budget, 0, b"hello");
        assert!(budget.usage().0 < 1024);
        map.clear();
        for n in 0..1024 {
            write(&mut map, &budget, n * 4096, &[1; 4096]);
        }
        assert!(budget.usage().0 <= (4 << 20) + 64 * PAGE_OVERHEAD_BYTES);
        let (runs, _grant) = map.take(0, 1 << 20, u64::MAX, usize::MAX);
        assert_eq!(runs.iter().map(|r| r.data.len()).sum::<usize>(), 1 << 20);
        assert_eq!(map.written().bytes(), 3 << 20);
    }

    #[test]
    fn take_respects_byte_and_range_limits() {
        let budget = Budget::new(1 << 30, 1);
        let mut map = DirtyMap::new(&budget);
        for n in 0..10 {
            write(&mut map, &budget, n * PAGE_BYTES, &[1; 100]);
        }
        let (runs, _grant) = map.take(0, u64::MAX, 350, 100);
        assert_eq!(runs.len(), 3);
        let (runs, _grant) = map.take(0, u64::MAX, u64::MAX, 2);
        assert_eq!(runs.len(), 2);
        assert_eq!(map.written().len(), 5);
    }

    #[test]
    fn blocks_grow_with_the_offset() {
        let block_of = |offset| block_of(offset, 64 << 20);
        assert_eq!(block_of((4 << 20) + 1), (4 << 20, 4 << 20));
        assert_eq!(block_of((64 << 20) - 1), (60 << 20, 4 << 20));
        assert_eq!(block_of(64 << 20), (64 << 20, 16 << 20));
        assert_eq!(block_of((81 << 20) + 5), (80 << 20, 16 << 20));
    }
}
