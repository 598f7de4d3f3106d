//! The retry policy of the store: a fixed schedule of pauses, limited in number and in time.
//!
//! A "busy" response does not count as a failed try. It has a longer schedule with jitter, because
//! many clients get it at the same moment.
//!
//! Invariant: no try begins after [`StoreRetryPolicy::give_up_after`]. The exception is the second
//! try on a remote store, because concurrent transfers may have extended the first (`objects.rs`).

use std::time::Duration;

/// Longest pause after a busy answer.
const BUSY_PAUSE_MAX: Duration = Duration::from_secs(10);

/// The schedule of a call's tries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreRetryPolicy {
    /// The limit of tries. At least one is always made.
    pub tries: u32,
    /// Pause after the first failed try.
    pub first_pause: Duration,
    /// Each pause is this many times the one before it.
    pub factor: u32,
    /// No try begins later than this after the start of the first.
    pub give_up_after: Duration,
    /// How long a try may show no progress, in addition to the time for its bytes.
    pub try_timeout: Duration,
    /// The slowest expected transfer rate. The transfer time at this rate is added to the deadline.
    pub bytes_per_second_min: u64,
    /// How long a busy store is retried.
    pub busy_patience: Duration,
    /// Deadline of one page of a bucket's listing.
    pub page_timeout: Duration,
    /// How long a segment that another machine has stored may seem to be missing.
    pub visibility_delay: Duration,
}

impl StoreRetryPolicy {
    /// For S3: pauses of 0.2, 0.6, 1.8 and 5.4 s, within 10 s. A try may take 5 s plus 1 s per MB.
    pub const REMOTE: StoreRetryPolicy = StoreRetryPolicy {
        tries: 5,
        first_pause: Duration::from_millis(200),
        factor: 3,
        give_up_after: Duration::from_secs(10),
        try_timeout: Duration::from_secs(5),
        bytes_per_second_min: 1_000_000,
        busy_patience: Duration::from_secs(120),
        page_timeout: Duration::from_secs(300),
        visibility_delay: Duration::ZERO,
    };

    /// For a local directory. A try may take a minute, because an fsync may have to wait for the
    /// cached writes of other programs.
    pub const LOCAL: StoreRetryPolicy =
        StoreRetryPolicy { try_timeout: Duration::from_secs(60), ..StoreRetryPolicy::REMOTE };

    /// For a directory on a network: by default NFS caches for up to 60 s that a name is absent.
    pub const SHARED: StoreRetryPolicy =
        StoreRetryPolicy { visibility_delay: Duration::from_secs(65), ..StoreRetryPolicy::LOCAL };

    /// The policy for a request that a person waits for: two tries.
    pub(crate) fn interactive(self) -> StoreRetryPolicy {
        let busy_patience = self.busy_patience.min(self.give_up_after);
        StoreRetryPolicy { tries: self.tries.min(2), busy_patience, page_timeout: self.try_timeout, ..self }
    }

    /// The pause after busy response number `count` (from 1), or `None` to give up.
    pub(crate) fn busy_pause(&self, count: u32, elapsed: Duration) -> Option<Duration> {
        let longest = self.first_pause.saturating_mul(2u32.saturating_pow(count)).min(BUSY_PAUSE_MAX);
        (elapsed < self.busy_patience).then(|| longest.mul_f64(0.25 + 0.75 * fastrand::f64()))
    }

    /// The pause after failed try number `failed` (from 1), or `None` to give up. `elapsed` is the
    /// time since the call began.
    pub(crate) fn pause(&self, failed: u32, elapsed: Duration) -> Option<Duration> {
        if failed >= self.tries {
            return None;
        }
        let pause = self.first_pause.saturating_mul(self.factor.saturating_pow(failed - 1));
        (elapsed.saturating_add(pause) < self.give_up_after).then_some(pause)
    }

    /// The deadline of a try that moves this many bytes.
    pub(crate) fn try_deadline(&self, bytes: u64) -> Duration {
        self.try_timeout + Duration::from_secs(bytes / self.bytes_per_second_min.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_after_busy_answers_differ_and_are_bounded() {
        let pause = |_| StoreRetryPolicy::REMOTE.busy_pause(99, Duration::ZERO).unwrap();
        let pauses: std::collections::BTreeSet<_> = (0..20).map(pause).collect();
        assert!(pauses.len() > 10 && pauses.last() <= Some(&BUSY_PAUSE_MAX), "{pauses:?}");
    }

    #[test]
    fn pauses_grow_and_end() {
        let policy = StoreRetryPolicy::REMOTE;
        let pauses: Vec<_> = (1..=5).map(|n| policy.pause(n, Duration::ZERO).map(|p| p.as_millis())).collect();
        assert_eq!(pauses, [Some(200), Some(600), Some(1800), Some(5400), None]);
        assert_eq!(policy.pause(1, Duration::from_millis(9_900)), None, "no try begins after the end");
        assert_eq!(policy.try_deadline(16_000_000), Duration::from_secs(21));
        assert_eq!(policy.interactive().pause(2, Duration::ZERO), None);
    }
}
