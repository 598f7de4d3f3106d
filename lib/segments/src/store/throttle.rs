//! Limits concurrent requests, and lowers the limit while the store reports that it is busy.
//!
//! Not here: the pauses between tries ([`super::retry`]).

use std::time::Duration;

use pando_types::limits::{STORE_REQUESTS_MAX, STORE_REQUESTS_MIN};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// Busy answers within this time halve the limit once.
const HALVING_INTERVAL: Duration = Duration::from_millis(500);
/// The limit doubles after each such time without a busy answer.
const DOUBLING_INTERVAL: Duration = Duration::from_secs(2);
const HALVINGS_MAX: u32 = (STORE_REQUESTS_MAX / STORE_REQUESTS_MIN).ilog2();

/// An adaptive limit for concurrent requests.
#[derive(Debug)]
pub(super) struct Throttle {
    permits: Semaphore,
    /// How often the limit was halved, and the time of the last halving.
    halved: Mutex<Option<(u32, Instant)>>,
}

impl Throttle {
    pub(super) fn new() -> Throttle {
        Throttle { permits: Semaphore::new(STORE_REQUESTS_MAX), halved: Mutex::default() }
    }

    /// Waits for a permit. The deadlines of earlier requests limit the wait.
    pub(super) async fn admit(&self) -> SemaphorePermit<'_> {
        let halvings = remaining(*self.halved.lock());
        self.permits.acquire_many(1 << halvings).await.expect("the semaphore is never closed")
    }

    /// Notes a busy answer.
    pub(super) fn slow_down(&self) {
        let mut halved = self.halved.lock();
        if halved.is_none_or(|(_, at)| at.elapsed() >= HALVING_INTERVAL) {
            *halved = Some(((remaining(*halved) + 1).min(HALVINGS_MAX), Instant::now()));
        }
    }
}

fn remaining(halved: Option<(u32, Instant)>) -> u32 {
    halved.map_or(0, |(count, at)| count.saturating_sub(at.elapsed().div_duration_f32(DOUBLING_INTERVAL) as u32))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn busy_answers_lower_the_limit_and_it_recovers() {
        let throttle = Throttle::new();
        let limit = async || STORE_REQUESTS_MAX / throttle.admit().await.num_permits();
        for expected in [64, 32, 16, 8, 4, 4] {
            (0..100).for_each(|_| throttle.slow_down());
            assert_eq!(limit().await, expected);
            tokio::time::sleep(HALVING_INTERVAL).await;
        }
        tokio::time::sleep(DOUBLING_INTERVAL).await;
        assert_eq!(limit().await, 8);
        tokio::time::sleep(4 * DOUBLING_INTERVAL).await;
        assert_eq!(limit().await, STORE_REQUESTS_MAX);
    }
}
