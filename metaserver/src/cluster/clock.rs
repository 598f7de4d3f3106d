//! The two clocks of a node: wall time, and the generation, which counts snapshots.
//!
//! Only `replica/propose.rs` stamps log entries with them; timeouts use the monotonic clock. The
//! time is the machine's while it agrees with the cluster's (`node/clock_survey.rs`), and the
//! cluster's otherwise. Invariant: the time stands still after a small step back, and follows only
//! a large one.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pando_types::{Generation, Timestamp};
use tokio::sync::watch;
use tokio::time::Instant;

/// How long the first change after a start waits for another node's clock: several surveys.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// A generation in a request is ignored if it is further ahead than this. A node that is so far
/// behind catches up by the first answer of another.
const GENERATIONS_AHEAD_MAX: u64 = 1 << 20;

/// A node's wall time and generation. Clones share their state.
#[derive(Clone)]
pub struct Clock {
    wall: Arc<dyn Fn() -> Timestamp + Send + Sync>,
    latest: Arc<AtomicI64>,
    generation: Arc<AtomicU64>,
    reference: watch::Sender<TimeReference>,
}

/// The time against which the machine's clock is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimeReference {
    /// No other node can be asked, so the machine's clock is trusted.
    Alone,
    /// There are other nodes, and none has answered since the start.
    Unchecked,
    /// The cluster's time at an instant. It advances with the monotonic clock, so a jump of the
    /// machine's clock is noticed at once.
    Cluster(Timestamp, Instant),
}

impl Clock {
    /// Creates a clock that reads the machine's time from `wall`.
    pub fn new(wall: impl Fn() -> Timestamp + Send + Sync + 'static) -> Clock {
        let (latest, generation) = (AtomicI64::new(i64::MIN), AtomicU64::new(Generation::FIRST.0));
        let reference = watch::Sender::new(TimeReference::Alone);
        Clock { wall: Arc::new(wall), latest: Arc::new(latest), generation: Arc::new(generation), reference }
    }

    /// Creates a clock that reads the system time.
    pub fn system() -> Clock {
        Clock::new(|| {
            Timestamp(SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64))
        })
    }

    pub(crate) fn set_reference(&self, reference: TimeReference) {
        self.reference.send_replace(reference);
    }

    /// The time to stamp a change with.
    pub(crate) fn now(&self) -> Timestamp {
        let time = self.cluster_time().unwrap_or_else(|| self.wall());
        let latest = Timestamp(self.latest.fetch_max(time.0, Ordering::Relaxed));
        if latest.is_far_after(time) {
            self.latest.store(time.0, Ordering::Relaxed);
            return time;
        }
        latest.max(time)
    }

    /// The machine's time, not checked against the cluster's.
    pub(crate) fn wall(&self) -> Timestamp {
        (self.wall)()
    }

    /// The cluster's time, once it is known.
    pub(crate) fn cluster_time(&self) -> Option<Timestamp> {
        let wall = self.wall();
        match *self.reference.borrow() {
            TimeReference::Alone => Some(wall),
            TimeReference::Unchecked => None,
            TimeReference::Cluster(time, at) => {
                let time = time.plus(at.elapsed());
                Some(if wall.agrees_with(time) { wall } else { time })
            }
        }
    }

    /// Whether the machine's clock is known to agree with the cluster's time.
    pub(crate) fn is_wall_right(&self) -> bool {
        self.cluster_time().is_some_and(|time| time.agrees_with(self.wall()))
    }

    /// Waits until the cluster's time is known. Uses the machine's time if no other node answers.
    pub(crate) async fn wait_checked(&self) {
        if *self.reference.borrow() != TimeReference::Unchecked {
            return;
        }
        let mut changes = self.reference.subscribe();
        let _ = tokio::time::timeout(CHECK_TIMEOUT, changes.wait_for(|known| *known != TimeReference::Unchecked)).await;
        self.reference.send_modify(|known| {
            if *known == TimeReference::Unchecked {
                *known = TimeReference::Alone;
            }
        });
    }

    /// The latest generation that this node knows of.
    pub(crate) fn generation(&self) -> Generation {
        Generation(self.generation.load(Ordering::Acquire))
    }

    /// Advances the generation to one that a replica or another node has reached.
    pub(crate) fn advance_to(&self, generation: Generation) {
        self.generation.fetch_max(generation.0, Ordering::AcqRel);
    }

    /// Advances the generation to the one in a message, so that a change caused by the message does
    /// not get an earlier generation than its sender has seen.
    pub(crate) fn observe(&self, generation: Generation) {
        if generation.0 <= self.generation().0.saturating_add(GENERATIONS_AHEAD_MAX) {
            self.advance_to(generation);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_stands_still_after_a_small_step_back() {
        let wall = Arc::new(AtomicI64::new(7));
        let clock = Clock::new({
            let wall = wall.clone();
            move || Timestamp(wall.load(Ordering::Relaxed))
        });
        assert_eq!(clock.now(), Timestamp(7));
        wall.store(3, Ordering::Relaxed);
        assert_eq!(clock.clone().now(), Timestamp(7));
        wall.store(9, Ordering::Relaxed);
        assert_eq!(clock.now(), Timestamp(9));
    }

    #[test]
    fn large_step_back_is_followed() {
        let wall = AtomicI64::new(1 << 62);
        let clock = Clock::new(move || Timestamp(wall.swap(7, Ordering::Relaxed)));
        assert_eq!([clock.now(), clock.now()], [Timestamp(1 << 62), Timestamp(7)]);
    }

    #[tokio::test(start_paused = true)]
    async fn first_stamp_waits_for_cluster_time_until_a_timeout() {
        let clock = Clock::new(|| Timestamp(1 << 62));
        clock.set_reference(TimeReference::Unchecked);
        let mut checked = Box::pin(clock.wait_checked());
        assert!(futures::poll!(&mut checked).is_pending());
        clock.set_reference(TimeReference::Cluster(Timestamp(7), Instant::now()));
        checked.await;
        assert_eq!((clock.now(), clock.is_wall_right()), (Timestamp(7), false));
        clock.set_reference(TimeReference::Unchecked);
        clock.wait_checked().await;
        assert_eq!((clock.now(), clock.is_wall_right()), (Timestamp(1 << 62), true));
    }

    #[test]
    fn generation_far_ahead_in_a_message_is_ignored() {
        let clock = Clock::system();
        clock.observe(Generation(7));
        clock.observe(Generation(3));
        clock.observe(Generation(u64::MAX));
        assert_eq!(clock.clone().generation(), Generation(7));
        clock.advance_to(Generation(1 << 40));
        assert_eq!(clock.generation(), Generation(1 << 40));
    }
}
