//! The prefetch policy across small files: when a read also fetches the other files of its segment,
//! and the segments that were written after it.
//!
//! A *region* is an aligned part of a segment that one request fetches. This module is pure. Not
//! here: fetching (`ahead.rs`).
//!
//! Invariant: shuffled reads of more regions than the cache holds fetch few of them.

use std::collections::VecDeque;

use pando_types::{Extent, SegmentId};

use super::prefetch::FETCH_BYTES;

/// The reads that are remembered. A program that returns to a region within so few has a working
/// set that fits into the cache.
const READS_MAX: usize = 32;
/// A region is fetched after this many recent reads in it.
const DENSE_READS: usize = 3;
/// A program that reads in order has been in the region before within this many reads.
const ORDER_READS: usize = 4;
/// A byte that is read from a region pays for fetching this many. So regions are fetched at their
/// first read while half of their bytes are used.
const CREDIT_FACTOR: u64 = 2;
const CREDIT_MAX: u64 = 8 * FETCH_BYTES;
/// How far a program that reads in order is ahead: about these bytes, and at most these regions.
const AHEAD_BYTES: u64 = 3 * FETCH_BYTES;
const AHEAD_REGIONS_MAX: u64 = 8;

/// A part of a segment, from `start` on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Region {
    pub(crate) segment: SegmentId,
    pub(crate) start: u64,
}

impl Region {
    /// The region that has the last byte of an extent.
    pub(crate) fn of(extent: Extent) -> Region {
        let last = extent.segment_offset + extent.length - 1;
        Region { segment: extent.segment, start: last - last % FETCH_BYTES }
    }

    /// The region that was probably written next. A segment of unknown length is taken to end here.
    pub(crate) fn next(self, segment_bytes: Option<u64>) -> Option<Region> {
        let end = self.start + FETCH_BYTES;
        if segment_bytes.is_some_and(|bytes| bytes > end) {
            return Some(Region { start: end, ..self });
        }
        Some(Region { segment: self.segment.next()?, start: 0 })
    }
}

/// The recent reads of small files by one client.
#[derive(Debug, Default)]
pub(crate) struct Neighbours {
    /// The newest is last.
    reads: VecDeque<Extent>,
    credit: u64,
}

impl Neighbours {
    /// Records the read of a small file, and returns how many regions should be in the cache from
    /// its own on. `is_hit` says whether a fetched region has the file.
    pub(crate) fn read(&mut self, extent: Extent, is_hit: bool) -> u64 {
        let region = Region::of(extent);
        let earlier = self.reads.iter().filter(|read| Region::of(**read) == region && **read != extent).count();
        let before =
            self.reads.iter().rev().take(ORDER_READS).find(|read| begins_region_after(extent, **read)).copied();
        let is_in_order = self.follows_last_reads(extent);
        if self.reads.len() == READS_MAX {
            self.reads.pop_front();
        }
        self.reads.push_back(extent);
        if is_hit {
            self.credit = CREDIT_MAX.min(self.credit + CREDIT_FACTOR * extent.length);
        }
        if let Some(before) = before {
            let region_bytes = before.segment_offset + before.length - Region::of(before).start;
            return 1 + (AHEAD_BYTES / region_bytes).min(AHEAD_REGIONS_MAX);
        }
        if is_in_order && !is_hit {
            return 1 + AHEAD_BYTES / FETCH_BYTES;
        }
        if is_hit || (earlier < DENSE_READS && self.credit < FETCH_BYTES) {
            return 0;
        }
        self.credit = self.credit.saturating_sub(FETCH_BYTES);
        1
    }

    /// Whether the last two reads and this one lie side by side.
    fn follows_last_reads(&self, extent: Extent) -> bool {
        let follows = |later: &Extent, earlier: &Extent| {
            later.segment == earlier.segment && later.segment_offset == earlier.segment_offset + earlier.length
        };
        let mut reads = self.reads.iter().rev();
        let (Some(last), Some(before)) = (reads.next(), reads.next()) else { return false };
        follows(&extent, last) && follows(last, before)
    }
}

/// Whether `extent` is the first file of the region that follows that of `before`.
fn begins_region_after(extent: Extent, before: Extent) -> bool {
    let region = Region::of(extent);
    let last = Region::of(before);
    extent.segment_offset <= region.start
        && [None, Some(u64::MAX)].iter().any(|bytes| last.next(*bytes) == Some(region))
}

#[cfg(test)]
mod tests {
    use pando_types::SessionId;

    use super::*;
    use crate::file::testing::Random;

    const FILE_BYTES: u64 = 100_000;
    const CACHED_REGIONS: usize = 64;

    #[derive(Debug)]
    struct Requests {
        files: u64,
        regions: u64,
    }

    /// Reads files by their numbers, of which each segment has `per_segment`.
    fn requests(per_segment: u64, files: impl IntoIterator<Item = u64>) -> Requests {
        let mut neighbours = Neighbours::default();
        let mut cache: VecDeque<Region> = VecDeque::new();
        let mut requests = Requests { files: 0, regions: 0 };
        for file in files {
            let segment = SegmentId { session: SessionId(1), sequence: file / per_segment };
            let segment_offset = file % per_segment * FILE_BYTES;
            let extent = Extent { offset: 0, length: FILE_BYTES, segment, segment_offset };
            let wanted = neighbours.read(extent, cache.contains(&Region::of(extent)));
            let next = |region: &Region| region.next(Some(per_segment * FILE_BYTES));
            for region in std::iter::successors(Some(Region::of(extent)), next).take(wanted as usize) {
                if !cache.contains(&region) {
                    cache.truncate(CACHED_REGIONS - 1);
                    cache.push_front(region);
                    requests.regions += 1;
                }
            }
            requests.files += u64::from(!cache.contains(&Region::of(extent)));
        }
        requests
    }

    fn shuffled(count: u64) -> Vec<u64> {
        let mut random = Random::new(7);
        let mut files = Vec::from_iter(0..count);
        files.sort_by_cached_key(|_| random.below(u64::MAX));
        files
    }

    #[test]
    fn files_in_order_cost_one_request_for_each_region() {
        for (per_segment, regions) in [(40, 100), (160, 100), (1, 4000)] {
            let requests = requests(per_segment, 0..4000);
            assert!(requests.files <= 3 && requests.regions <= regions + 8, "{per_segment}: {requests:?}");
        }
    }

    #[test]
    fn third_file_in_order_fetches_the_following_regions_too() {
        assert_eq!((requests(40, 0..2).regions, requests(40, 0..3).regions), (0, 4));
        assert_eq!(requests(40, [0, 2, 1]).regions, 0);
    }

    #[test]
    fn directories_in_any_order_of_names_are_fetched_by_region() {
        let files = (0..10).flat_map(|directory| shuffled(400).into_iter().map(move |file| directory * 400 + file));
        let requests = requests(40, files);
        assert!(requests.files + requests.regions < 160, "{requests:?}");
    }

    #[test]
    fn shuffled_epoch_beyond_the_cache_wastes_little() {
        for regions in [200, 2000] {
            let requests = requests(40, shuffled(regions * 40));
            assert!(requests.regions < regions / 2, "{regions}: {requests:?}");
        }
    }
}
