//! Decides when the kernel's read around a page fault is waste, so that it should read single
//! pages. Pure.
//!
//! The size of a program's samples only shows after a refusal. So this policy tries, and backs off
//! if the samples turn out to be long.
//!
//! Invariant: a range is not refused twice in a row, because that would fail the program.

use std::collections::VecDeque;
use std::ops::Range;

use pando_types::RangeSet;
use pando_types::limits::CHECKSUM_BLOCK_BYTES;

/// A smaller read costs the store about as much as a single page does.
const READ_AROUND_BYTES_MIN: u64 = 256 << 10;
/// Refusals begin after this many scattered reads.
const PLACES_FIRST: u64 = 16;
/// After a long sample, they begin after this many times as many.
const BACKOFF: u64 = 16;
/// A longer sample is read faster with the kernel's read-around.
const SAMPLE_BYTES_MAX: u64 = 128 << 10;
/// The latest refusals are remembered, because their programs may still be reading there.
const REFUSED_MAX: usize = 128;

/// The scattered reads of one file.
#[derive(Debug)]
pub(super) struct PageFaults {
    places: u64,
    places_min: u64,
    /// The newest is last.
    refused: VecDeque<Range<u64>>,
}

impl Default for PageFaults {
    fn default() -> PageFaults {
        PageFaults { places: 0, places_min: PLACES_FIRST, refused: VecDeque::new() }
    }
}

impl PageFaults {
    /// Records a read that is part of `run`. Returns the ranges that were refused by mistake.
    pub(super) fn read(&mut self, read: &Range<u64>, run: &Range<u64>) -> RangeSet {
        let length = read.end - read.start;
        if read == run && length >= READ_AROUND_BYTES_MIN {
            self.places += 1;
        }
        let is_long_sample = length <= CHECKSUM_BLOCK_BYTES as u64
            && (SAMPLE_BYTES_MAX + 1..READ_AROUND_BYTES_MIN).contains(&(run.end - run.start));
        if !is_long_sample || !self.was_refused(read) {
            return RangeSet::default();
        }
        self.places = 0;
        self.places_min = self.places_min.saturating_mul(BACKOFF);
        self.refused.drain(..).map(|range| (range.start, range.end)).collect()
    }

    /// Whether to refuse a range that touches no earlier read.
    pub(super) fn refuses(&mut self, range: Range<u64>) -> bool {
        let is_read_around = range.end - range.start >= READ_AROUND_BYTES_MIN;
        if !is_read_around || self.places < self.places_min || self.was_refused(&range) {
            return false;
        }
        if self.refused.len() == REFUSED_MAX {
            self.refused.pop_front();
        }
        self.refused.push_back(range);
        true
    }

    fn was_refused(&self, range: &Range<u64>) -> bool {
        self.refused.iter().any(|refused| refused.start < range.end && range.start < refused.end)
    }
}
