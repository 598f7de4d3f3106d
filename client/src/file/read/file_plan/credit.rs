//! Stops the read plans of a directory where they go unused. Pure.
//!
//! Invariant: the plans fetch at most [`FIRST_BYTES`] and 16 times the bytes that were used, and at
//! most the cache's size and twice the bytes that were used.

use std::time::{Duration, Instant};

/// The bytes that plans may fetch before any of them are read.
const FIRST_BYTES: u64 = 512 << 20;
/// At the start, a byte that is read pays for this many, so that a few round trips fill the cache.
const GROWTH: u64 = 16;
/// In the long run it pays for this many, so plans go on while half of their bytes are used.
const CREDIT_FACTOR: u64 = 2;
/// After this time without a prefetch, another program may be reading.
const FORGET_TIME: Duration = Duration::from_secs(600);

/// What the plans of one directory have fetched, and how much of that was read.
#[derive(Debug, Default)]
pub(crate) struct PlanCredit {
    prefetched_bytes: u64,
    used_bytes: u64,
    last_prefetch: Option<Instant>,
}

impl PlanCredit {
    pub(crate) fn add_used(&mut self, bytes: u64) {
        self.used_bytes = self.prefetched_bytes.min(self.used_bytes + bytes);
    }

    pub(crate) fn add_prefetched(&mut self, bytes: u64, now: Instant) {
        self.prefetched_bytes += bytes;
        self.last_prefetch = Some(now);
    }

    /// The bytes that may be prefetched now.
    pub(crate) fn allowed_bytes(&mut self, cache_bytes: u64, now: Instant) -> u64 {
        if self.last_prefetch.is_some_and(|last| now.saturating_duration_since(last) > FORGET_TIME) {
            *self = PlanCredit::default();
        }
        let at_start = FIRST_BYTES.saturating_add(self.used_bytes.saturating_mul(GROWTH));
        let in_long_run = cache_bytes.saturating_add(self.used_bytes.saturating_mul(CREDIT_FACTOR));
        at_start.min(in_long_run).saturating_sub(self.prefetched_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    /// The bytes that are prefetched of 1,000 GiB, if each tenth in `tenths_used` is read.
    fn prefetched(tenths_used: u64) -> u64 {
        let now = Instant::now();
        let mut credit = PlanCredit::default();
        for _ in 0..1000 {
            let bytes = credit.allowed_bytes(8 * GIB, now).min(GIB);
            credit.add_prefetched(bytes, now);
            credit.add_used(bytes / 10 * tenths_used);
        }
        credit.prefetched_bytes
    }

    #[test]
    fn plans_go_on_only_while_they_are_used() {
        assert_eq!(prefetched(0), FIRST_BYTES);
        assert!(prefetched(1) <= 10 * GIB);
        assert!(prefetched(5) >= 999 * GIB);
    }

    #[test]
    fn unused_plans_are_forgotten_after_a_while() {
        let now = Instant::now();
        let mut credit = PlanCredit::default();
        credit.add_prefetched(FIRST_BYTES, now);
        assert_eq!(credit.allowed_bytes(GIB, now + FORGET_TIME), 0);
        assert_eq!(credit.allowed_bytes(GIB, now + 2 * FORGET_TIME), FIRST_BYTES);
    }
}
