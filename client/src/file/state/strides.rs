//! Finds a writer that follows another through small alternating ranges, at a request for each.
//!
//! It then asks for the other's ranges too. That one commits, and gives up all behind its position.

use std::time::{Duration, Instant};

use pando_types::FileRange;

/// So many requests in a row take about as long as the commit that ends them.
const REQUESTS_MAX: u32 = 32;
/// A program that computes longer between two writes loses little by the requests.
const PAUSE_MAX: Duration = Duration::from_millis(5);
/// A larger write takes longer than its request.
const WRITE_BYTES_MAX: u64 = 256 << 10;
/// The kernel writes mapped pages in parallel, so they arrive only roughly in order.
const REORDER_BYTES_MAX: u64 = 1 << 20;

/// The lease requests that have followed each other at once, in ascending order.
#[derive(Default)]
pub(crate) struct Strides {
    requests: u32,
    first_offset: u64,
    highest_offset: u64,
    answered: Option<Instant>,
}

impl Strides {
    /// Records a request, and returns the range that it should ask for.
    pub(crate) fn widen(&mut self, wanted: FileRange, now: Instant) -> FileRange {
        let is_prompt = self.answered.is_some_and(|at| now.saturating_duration_since(at) <= PAUSE_MAX);
        let is_ahead = wanted.offset >= self.highest_offset.saturating_sub(REORDER_BYTES_MAX);
        if self.requests == 0 || !is_prompt || !is_ahead || wanted.length > WRITE_BYTES_MAX {
            *self = Strides { first_offset: wanted.offset, ..Strides::default() };
        }
        self.highest_offset = self.highest_offset.max(wanted.offset);
        self.requests = (self.requests + 1) % REQUESTS_MAX;
        if self.requests > 0 {
            return wanted;
        }
        FileRange::between(wanted.offset, wanted.end().saturating_add(self.highest_offset - self.first_offset))
    }

    pub(crate) fn note_answer(&mut self, now: Instant) {
        self.answered = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The length of each request, for writes of 10 bytes.
    fn lengths(offsets: impl Iterator<Item = u64>, pause: Duration) -> Vec<u64> {
        let mut strides = Strides::default();
        let mut now = Instant::now();
        let request = |offset| {
            now += pause;
            let range = strides.widen(FileRange { offset, length: 10 }, now);
            strides.note_answer(now);
            range.length
        };
        offsets.map(request).collect()
    }

    #[test]
    fn only_a_run_of_prompt_ascending_requests_is_widened() {
        let rows = || (0..40).map(|row| row * 100);
        assert_eq!(lengths(rows(), PAUSE_MAX), [&[10; 31][..], &[3110], &[10; 8]].concat());
        assert_eq!(lengths(rows(), 2 * PAUSE_MAX), [10; 40]);
        assert_eq!(lengths(rows().rev(), PAUSE_MAX), [10; 40]);
    }
}
