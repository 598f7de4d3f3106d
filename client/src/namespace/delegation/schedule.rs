//! When the changes that nobody waits for are delivered.
//!
//! All delegations of a client deliver at the same moment, so that their changes share a log entry
//! and its fsync. Invariant: no change waits longer than [`DELIVERY_DELAY`].

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long changes are batched unless a caller waits. It is longer than a server's fsync, and
/// short enough that a crash loses little.
const DELIVERY_DELAY: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(super) struct DeliverySchedule(Mutex<Option<Instant>>);

impl DeliverySchedule {
    /// When to deliver a change that is made at `now`.
    pub fn next(&self, now: Instant) -> Instant {
        let mut next = self.0.lock();
        match *next {
            Some(due) if due > now => due,
            _ => *next.insert(now + DELIVERY_DELAY),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_change_joins_the_next_delivery_and_never_postpones_it() {
        let schedule = DeliverySchedule::default();
        let start = Instant::now();
        let due_ms =
            [0, 1, 4, 5, 9, 20].map(|ms| (schedule.next(start + Duration::from_millis(ms)) - start).as_millis());
        assert_eq!(due_ms, [5, 5, 5, 10, 10, 25]);
    }
}
