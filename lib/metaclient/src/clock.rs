//! The time that a client stamps on writes: the machine's, unless it disagrees with the cluster's.
//!
//! The reference time is global to the process, like the clock that it corrects. Not here: timeouts
//! and leases, which use monotonic clocks.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use pando_types::Timestamp;
use pando_types::limits::CLOCK_SKEW_MAX_MS;
use parking_lot::RwLock;

/// The time in an answer that took longer than this is too old to serve as a reference.
const ANSWER_AGE_MAX: Duration = Duration::from_millis(CLOCK_SKEW_MAX_MS / 4);

/// The latest cluster time that a server reported, and when it arrived.
static REFERENCE: RwLock<Option<(Timestamp, Instant)>> = RwLock::new(None);

/// Records the time in the answer to a request that was sent at `sent`.
pub(crate) fn observe(time: Option<Timestamp>, sent: Instant) {
    let Some(time) = time else { return };
    let arrived = Instant::now();
    if arrived - sent <= ANSWER_AGE_MAX {
        *REFERENCE.write() = Some((time, arrived));
    }
}

fn cluster_time() -> Option<Timestamp> {
    REFERENCE.read().map(|(time, at)| time.plus(at.elapsed()))
}

/// The machine's time, or the cluster's if the two disagree.
pub fn now() -> Timestamp {
    let wall = Timestamp(0).plus(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default());
    cluster_time().filter(|time| !time.agrees_with(wall)).unwrap_or(wall)
}

/// Returns an estimate of a shard's time, or the cluster's time if the two are far apart.
pub fn corrected(estimate: Timestamp) -> Timestamp {
    cluster_time().filter(|time| time.is_far_after(estimate) || estimate.is_far_after(*time)).unwrap_or(estimate)
}

/// The time of the later of two changes. A time in the future was stamped by a wrong clock that has
/// been corrected since, so it counts as the earlier one.
pub fn later(a: Timestamp, b: Timestamp) -> Timestamp {
    let now = now();
    std::cmp::max_by_key(a, b, |time| (!time.is_far_after(now), *time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_dated_in_the_future_does_not_hide_later_changes() {
        let (past, present, future) = (Timestamp(5), now(), Timestamp(i64::MAX));
        assert_eq!([later(past, present), later(future, present), later(present, future)], [present; 3]);
    }
}
