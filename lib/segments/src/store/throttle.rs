//! Limits concurrent requests, and lowers the limit while many answers say the store is busy.
//!
//! Not here: the pauses between tries ([`super::retry`]).

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use pando_types::limits::STORE_REQUESTS_MIN;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// A busy answer outweighs this many successes. S3 gives a few such answers at any load.
const BUSY_WEIGHT: u32 = 20;
/// The limit falls once the busy answers outweigh the successes by this much.
const OVERLOAD_SCORE: u32 = 4 * BUSY_WEIGHT;
/// The limit after it has first fallen.
const BUSY_REQUESTS_MAX: usize = 64;
/// Busy answers within this time halve the limit once.
const HALVING_INTERVAL: Duration = Duration::from_millis(500);
/// The limit doubles after each such time without a busy answer.
const DOUBLING_INTERVAL: Duration = Duration::from_secs(2);

/// An adaptive limit for concurrent requests.
#[derive(Debug)]
pub(super) struct Throttle {
    requests_max: usize,
    permits: Semaphore,
    /// From 0 to [`OVERLOAD_SCORE`].
    busy_score: AtomicU32,
    /// How often the limit was halved, and the time of the last halving.
    halved: Mutex<Option<(u32, Instant)>>,
}

impl Throttle {
    pub(super) fn new(requests_max: usize) -> Throttle {
        let permits = Semaphore::new(requests_max);
        Throttle { requests_max, permits, busy_score: AtomicU32::new(0), halved: Mutex::default() }
    }

    /// Waits for a permit. The deadlines of earlier requests limit the wait.
    pub(super) async fn admit(&self) -> SemaphorePermit<'_> {
        let halvings = remaining(*self.halved.lock());
        self.permits.acquire_many(1 << halvings).await.expect("the semaphore is never closed")
    }

    pub(super) fn note_success(&self) {
        let _ = self.busy_score.try_update(Ordering::Relaxed, Ordering::Relaxed, |score| score.checked_sub(1));
    }

    pub(super) fn note_busy(&self) {
        let raise = |score: u32| OVERLOAD_SCORE.min(score + BUSY_WEIGHT);
        let before = self.busy_score.try_update(Ordering::Relaxed, Ordering::Relaxed, |score| Some(raise(score)));
        if before.is_ok_and(|score| raise(score) == OVERLOAD_SCORE) {
            self.slow_down();
        }
    }

    fn slow_down(&self) {
        let halvings_max = (self.requests_max / STORE_REQUESTS_MIN).ilog2();
        let mut halved = self.halved.lock();
        if halved.is_none_or(|(_, at)| at.elapsed() >= HALVING_INTERVAL) {
            let halvings = (remaining(*halved) + 1).max((self.requests_max / BUSY_REQUESTS_MAX).max(1).ilog2());
            *halved = Some((halvings.min(halvings_max), Instant::now()));
        }
    }

    /// Whether the store has recently said that it is busy.
    pub(super) fn is_slowed(&self) -> bool {
        remaining(*self.halved.lock()) > 0
    }
}

fn remaining(halved: Option<(u32, Instant)>) -> u32 {
    halved.map_or(0, |(count, at)| count.saturating_sub(at.elapsed().div_duration_f32(DOUBLING_INTERVAL) as u32))
}

#[cfg(test)]
mod tests {
    use pando_types::limits::STORE_REQUESTS_MAX;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn busy_answers_lower_the_limit_and_it_recovers() {
        let throttle = Throttle::new(STORE_REQUESTS_MAX);
        let limit = async || STORE_REQUESTS_MAX / throttle.admit().await.num_permits();
        for expected in [64, 32, 16, 8, 4, 4] {
            (0..100).for_each(|_| throttle.note_busy());
            assert_eq!(limit().await, expected);
            tokio::time::sleep(HALVING_INTERVAL).await;
        }
        tokio::time::sleep(DOUBLING_INTERVAL).await;
        assert_eq!(limit().await, 8);
        assert!(throttle.is_slowed());
        tokio::time::sleep(6 * DOUBLING_INTERVAL).await;
        assert_eq!(limit().await, STORE_REQUESTS_MAX);
        assert!(!throttle.is_slowed());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_large_share_of_busy_answers_lowers_the_limit() {
        for (successes, is_slowed) in [(999, false), (20, false), (9, true)] {
            let throttle = Throttle::new(STORE_REQUESTS_MAX);
            for _ in 0..100 {
                (0..successes).for_each(|_| throttle.note_success());
                throttle.note_busy();
            }
            assert_eq!(throttle.is_slowed(), is_slowed, "one in {}", successes + 1);
        }
    }
}
