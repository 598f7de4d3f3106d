//! The prefetch policy within one file: finds sequential reads, and decides how far to fetch ahead.
//!
//! A *run* is a range that was read without a gap, in whatever order. The window after a run grows
//! with the run's length, and lies before a run that grows backwards. The kernel's reads around a
//! page fault are a short run, and start nothing unless the earlier runs went on.
//!
//! This module is pure. Not here: fetching (`ahead.rs`) and caching (`chunks.rs`).
//!
//! Invariants:
//! - At most [`RUNS_MAX`] runs of a file are tracked.
//! - Random reads prefetch nothing, and no range is prefetched that was read before.

use std::ops::Range;
use std::time::{Duration, Instant};

use pando_types::RangeSet;
use pando_types::limits::{CHECKSUM_BLOCK_BYTES, PACKED_FILE_BYTES_MAX};

/// The size of one prefetch request: a small block.
pub(crate) const FETCH_BYTES: u64 = 4 << 20;
/// The limit of tracked runs in one file. Beyond it the reads are random, and all are forgotten.
const RUNS_MAX: usize = 256;
/// The window is this many times the run, so that it is full after two round trips.
const GROWTH: u64 = 16;
/// First window, in bytes.
const WINDOW_MIN: u64 = 1 << 20;
/// A run inside the file is a stream if it is longer than this many reads.
const STREAM_READS: u64 = 4;
/// The most that a new run gets because of earlier ones.
const USUAL_RUN_MAX: u64 = 32 << 20;
/// The largest read of the kernel, and all that it reads around a page fault.
pub(crate) const KERNEL_READ_BYTES: u64 = 1 << 20;
/// A read this far behind the end of its run begins another pass. Nearer ones come from programs
/// that read the file side by side.
const PASS_BYTES: u64 = 8 << 20;
/// A window beyond this must be justified by the rate of the reads. A slow reader would not reach
/// its chunks before they count as idle.
pub(crate) const SLOW_WINDOW_MAX: u64 = 64 << 20;
/// The rate is measured over one or two of these periods.
const RATE_PERIOD: Duration = Duration::from_secs(1);

/// The reads of one file.
#[derive(Debug, Default)]
pub(crate) struct ReadStreams {
    read: RangeSet,
    /// The bytes that were read or prefetched.
    fetched: RangeSet,
    longest_read: u64,
    /// How long the newest run is expected to become.
    usual_run: u64,
    period_began: Option<Instant>,
    period_bytes: u64,
    last_period_bytes: u64,
}

/// One read, and the state of the client.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamRead {
    pub(crate) offset: u64,
    pub(crate) length: u64,
    pub(crate) file_bytes: u64,
    pub(crate) window_max: u64,
    /// The bytes that the cache can take in addition to those that wait for their readers.
    pub(crate) free_bytes: u64,
    pub(crate) now: Instant,
}

impl ReadStreams {
    /// Records a read, and returns the range to prefetch, which may be empty.
    pub(crate) fn read(&mut self, read: StreamRead) -> Range<u64> {
        let end = (read.offset + read.length).min(read.file_bytes);
        if read.offset >= end {
            return 0..0;
        }
        self.record(read, end);
        let run = self.read.start_of(read.offset).unwrap_or(read.offset)..self.read.end_of(end - 1).unwrap_or(end);
        // `memcpy` often reads a mapping from its end.
        let is_backward = run.start > 0 && run.start == read.offset && run.end > end;
        if is_backward { self.before(read, run.end) } else { self.after(read, run.start..end) }
    }

    /// The range to prefetch before a read that begins a run.
    fn before(&self, read: StreamRead, run_end: u64) -> Range<u64> {
        let frontier = self.fetched.start_of(read.offset).unwrap_or(read.offset);
        let ahead = read.offset - frontier;
        let window = self.window(read, read.offset..run_end, ahead);
        let mut from = read.offset.saturating_sub(window);
        if window >= 2 * FETCH_BYTES {
            from = from.next_multiple_of(FETCH_BYTES);
        } else if ahead > window / 2 {
            return 0..0;
        }
        let from = from.max(self.fetched.previous_end(frontier).unwrap_or(0));
        if from < frontier { from..frontier } else { 0..0 }
    }

    /// The range to prefetch after a read that ends a run.
    fn after(&self, read: StreamRead, run: Range<u64>) -> Range<u64> {
        let end = run.end;
        let frontier = self.fetched.end_of(end - 1).unwrap_or(end);
        let window = self.window(read, run, frontier - end);
        let mut to = end.saturating_add(window);
        if window >= 2 * FETCH_BYTES {
            to -= to % FETCH_BYTES;
        } else if frontier - end > window / 2 {
            return 0..0;
        }
        let to = to.min(read.file_bytes).min(self.fetched.next_start(frontier).unwrap_or(u64::MAX));
        if to <= frontier {
            return 0..0;
        }
        // One request brings all of a small file, also the bytes of this read.
        let is_whole_file = read.offset == 0 && frontier == end && read.file_bytes <= PACKED_FILE_BYTES_MAX as u64;
        if is_whole_file { 0..to } else { frontier..to }
    }

    /// Records that a range is being prefetched.
    pub(crate) fn prefetched(&mut self, range: Range<u64>) {
        self.fetched.insert(range.start, range.end);
    }

    fn record(&mut self, read: StreamRead, end: u64) {
        let is_next_pass = self
            .read
            .end_of(read.offset)
            .is_some_and(|run_end| run_end >= end + PASS_BYTES || (read.offset == 0 && run_end >= read.file_bytes));
        if is_next_pass || self.read.len() >= RUNS_MAX {
            self.read = RangeSet::default();
            self.fetched = RangeSet::default();
        }
        if self.fetched.end_of(read.offset.saturating_sub(1)).is_none() && self.fetched.end_of(end).is_none() {
            self.usual_run = self.median_run();
        }
        self.read.insert(read.offset, end);
        self.fetched.insert(read.offset, end);
        self.longest_read = self.longest_read.max(end - read.offset);
        let age = read.now - *self.period_began.get_or_insert(read.now);
        if age >= RATE_PERIOD {
            self.last_period_bytes = if age < 2 * RATE_PERIOD { self.period_bytes } else { 0 };
            self.period_bytes = 0;
            self.period_began = Some(read.now);
        }
        self.period_bytes += end - read.offset;
    }

    /// The window of a run, of which `ahead` bytes are prefetched already.
    fn window(&self, read: StreamRead, run: Range<u64>, ahead: u64) -> u64 {
        // Each stream leaves a third of the room to the others.
        let room = (read.free_bytes + ahead) / 3 * 2;
        let by_rate = SLOW_WINDOW_MAX.max(2 * (self.period_bytes + self.last_period_bytes));
        self.earned_window(read, run, ahead).min(read.window_max).min(room).min(by_rate)
    }

    fn earned_window(&self, read: StreamRead, run: Range<u64>, ahead: u64) -> u64 {
        let length = run.end - run.start;
        let is_first_read = length <= read.length;
        let stream_bytes = (STREAM_READS * self.longest_read.min(KERNEL_READ_BYTES)).max(CHECKSUM_BLOCK_BYTES as u64);
        let is_long = length > stream_bytes && length > 2 * read.length;
        let is_usual = length <= self.usual_run && !(is_long && self.usual_run == USUAL_RUN_MAX);
        if run.start > 0 && is_usual {
            return self.usual_run - length;
        }
        if run.start > 0 && !is_long {
            return if is_first_read || length <= KERNEL_READ_BYTES { 0 } else { length };
        }
        let unread_elsewhere = (self.fetched.bytes() - self.read.bytes()).saturating_sub(ahead);
        // The reader skips, or has many streams. Either way a window must prove itself first.
        if unread_elsewhere > self.read.bytes() {
            return length / 2;
        }
        let window = length.saturating_mul(GROWTH).max(WINDOW_MIN);
        // The program may only want a header.
        if is_first_read && length <= KERNEL_READ_BYTES { window.min(FETCH_BYTES - length) } else { window }
    }

    /// The median length of the runs, unless that is the length of one read.
    fn median_run(&self) -> u64 {
        let mut lengths = Vec::from_iter(self.read.iter().map(|(start, end)| end - start));
        lengths.sort_unstable();
        let median = lengths.get(lengths.len().saturating_sub(1) / 2).copied().unwrap_or(0);
        if median > self.longest_read.max(KERNEL_READ_BYTES) { median.min(USUAL_RUN_MAX) } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1 << 10;
    const MIB: u64 = 1 << 20;

    struct Reader {
        streams: ReadStreams,
        next: StreamRead,
        /// The time between two reads.
        pause: Duration,
        prefetched: RangeSet,
        /// The bytes of reads that had to wait for a request of their own.
        missed: u64,
    }

    impl Reader {
        fn new(file_bytes: u64) -> Reader {
            let now = Instant::now();
            let next = StreamRead { offset: 0, length: 0, file_bytes, window_max: u64::MAX, free_bytes: 1 << 40, now };
            let streams = ReadStreams::default();
            Reader { streams, next, pause: Duration::ZERO, prefetched: RangeSet::default(), missed: 0 }
        }

        fn read(&mut self, offset: u64, length: u64) -> Range<u64> {
            self.next.now += self.pause;
            let ahead = self.streams.read(StreamRead { offset, length, ..self.next });
            assert!(ahead.end <= self.next.file_bytes && self.streams.read.len() <= RUNS_MAX);
            let before = self.prefetched.bytes();
            self.prefetched.insert(ahead.start, ahead.end);
            assert_eq!(self.prefetched.bytes() - before, ahead.end - ahead.start, "{ahead:?} is fetched again");
            self.streams.prefetched(ahead.clone());
            self.missed += if self.prefetched.contains(offset, offset + length) { 0 } else { length };
            ahead
        }

        /// Reads in steps of 1 MiB, and returns the largest window.
        fn stream(&mut self, range: Range<u64>) -> u64 {
            let windows = range.step_by(MIB as usize).map(|at| self.read(at, MIB).end.saturating_sub(at + MIB));
            windows.max().unwrap()
        }
    }

    #[test]
    fn window_of_a_fast_stream_fills_its_part_of_the_cache() {
        let mut reader = Reader::new(100 << 30);
        reader.pause = Duration::from_micros(100);
        assert!(reader.stream(0..10_000 * MIB) > 10_000 * MIB);
        assert_eq!(reader.missed, MIB);
    }

    #[test]
    fn window_of_a_slow_stream_stays_small() {
        let mut reader = Reader::new(100 << 30);
        reader.pause = Duration::from_millis(100);
        assert_eq!(reader.stream(0..1000 * MIB), SLOW_WINDOW_MAX);
    }

    #[test]
    fn window_keeps_to_the_free_memory_and_grows_again() {
        let mut reader = Reader::new(100 << 30);
        reader.next.free_bytes = 0;
        assert_eq!(reader.stream(0..100 * MIB), 0);
        reader.next.free_bytes = 60 * MIB;
        assert_eq!(reader.read(100 * MIB, MIB), 101 * MIB..140 * MIB);
    }

    #[test]
    fn random_reads_and_page_faults_fetch_nothing_ahead() {
        for (reads, length) in [(1, 4 * KIB), (1, 8 * MIB), (1, MIB), (4, 256 * KIB)] {
            let mut reader = Reader::new(100 << 30);
            for place in 1..1000 {
                let start = place * 7919 % 1000 * 100 * MIB + 12_288;
                (0..reads).for_each(|read| _ = reader.read(start + read * length, length));
            }
            assert_eq!(reader.prefetched.bytes(), 0, "{reads} reads of {length}");
        }
    }

    #[test]
    fn reader_of_slices_gets_less_after_its_first_window_was_wasted() {
        let mut reader = Reader::new(100 << 30);
        (1..=50).for_each(|slice| _ = reader.stream(slice * 256 * MIB..(slice * 256 + 16) * MIB));
        assert!(reader.prefetched.bytes() < 3 * 50 * 16 * MIB / 2, "{}", reader.prefetched.bytes() / MIB);
    }

    #[test]
    fn short_slices_of_equal_length_cost_one_wait_each() {
        let mut reader = Reader::new(100 << 30);
        (1..=50).for_each(|slice| _ = reader.stream(slice * 32 * MIB..(slice * 32 + 4) * MIB));
        assert!(reader.missed <= 52 * MIB, "{}", reader.missed / MIB);
        assert!(reader.prefetched.bytes() <= 160 * MIB, "{}", reader.prefetched.bytes() / MIB);
    }

    #[test]
    fn mapping_that_is_copied_from_its_end_is_prefetched() {
        let mut reader = Reader::new(100 << 30);
        (1000..2000).rev().for_each(|step| _ = reader.read(step * 512 * KIB, 512 * KIB));
        assert_eq!(reader.missed, 1536 * KIB);
    }

    #[test]
    fn read_of_a_header_fetches_one_block() {
        assert_eq!(Reader::new(100 << 30).read(0, MIB), MIB..FETCH_BYTES);
    }

    #[test]
    fn many_readers_of_one_file_are_all_followed() {
        let mut reader = Reader::new(100 << 30);
        for step in 0..200 {
            (0..32).for_each(|stream| _ = reader.read((stream << 30) + step * MIB, MIB));
        }
        assert!(reader.missed <= 32 * 6 * MIB, "{}", reader.missed / MIB);
    }

    #[test]
    fn parallel_reads_of_the_kernel_are_one_stream() {
        let mut reader = Reader::new(100 << 30);
        for step in 0..100 {
            [1, 0, 3, 2].into_iter().for_each(|part| _ = reader.read((step * 4 + part) << 18, 1 << 18));
        }
        assert_eq!(reader.missed, MIB / 2);
    }

    #[test]
    fn second_pass_over_an_open_file_is_prefetched_too() {
        let mut reader = Reader::new(100 * MIB);
        for pass in 1..=2 {
            reader.prefetched = RangeSet::default();
            reader.stream(0..100 * MIB);
            assert_eq!(reader.missed, pass * MIB);
        }
    }

    #[test]
    fn first_read_of_a_small_file_fetches_all_of_it_unless_it_reads_all() {
        assert_eq!(Reader::new(315 * KIB).read(0, 16 * KIB), 0..315 * KIB);
        assert!(Reader::new(315 * KIB).read(0, 316 * KIB).is_empty());
    }
}
