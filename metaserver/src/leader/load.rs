//! Measures a shard's load in requests per second, and the size of its state.
//!
//! Not here: balancing (`placement/leaders.rs`). Invariants: counting most requests costs one
//! atomic addition; a new leader reports no load until it has a meaningful sample.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pando_types::SlotId;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The approximate window of the moving average. It is shorter while the leader is new.
const WINDOW: Duration = Duration::from_secs(60);
/// How long a replica must lead before it reports its load.
const SAMPLE_TIME_MIN: Duration = Duration::from_secs(5);

/// The slot of every request of so many is noted. A prime is in step with no pattern of requests.
const SLOT_SAMPLE_STEP: u64 = 17;
/// The samples are halved at this number, so that they follow the load and stay few.
const SLOT_SAMPLES_MAX: u64 = 4096;
/// How often the size of the state is estimated.
const SIZE_INTERVAL: Duration = Duration::from_secs(5);

/// A request counter and its moving average.
#[derive(Default)]
pub(crate) struct Load {
    requests: AtomicU64,
    /// `None` unless the replica leads.
    mean: Mutex<Option<Mean>>,
    by_slot: Mutex<BTreeMap<SlotId, u64>>,
    size: Mutex<Option<StateSize>>,
}

#[derive(Clone, Copy)]
struct StateSize {
    slots: u32,
    bytes: u64,
    at: Instant,
}

#[derive(Clone, Copy)]
struct Mean {
    since: Instant,
    until: Instant,
    /// The counter's value at `until`.
    requests: u64,
    per_second: f64,
}

impl Load {
    /// Counts one request.
    pub fn add(&self, slot: SlotId) {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        if !number.is_multiple_of(SLOT_SAMPLE_STEP) {
            return;
        }
        let mut by_slot = self.by_slot.lock();
        if number.is_multiple_of(SLOT_SAMPLE_STEP * SLOT_SAMPLES_MAX) {
            by_slot.values_mut().for_each(|count| *count /= 2);
            by_slot.retain(|_, count| *count > 0);
        }
        *by_slot.entry(slot).or_default() += 1;
    }

    /// A sample of the recent requests for each slot.
    pub fn by_slot(&self) -> BTreeMap<SlotId, u64> {
        self.by_slot.lock().clone()
    }

    /// Updates the size of the state if it is old. After a split, the load is measured anew.
    pub fn observe_size(&self, slots: u32, estimate: impl FnOnce() -> u64) {
        let before = *self.size.lock();
        let is_split = before.is_some_and(|known| known.slots != slots);
        if is_split {
            *self.lock() = None;
        }
        if is_split || before.is_none_or(|known| known.at.elapsed() >= SIZE_INTERVAL) {
            let bytes = estimate();
            *self.size.lock() = Some(StateSize { slots, bytes, at: Instant::now() });
        }
    }

    pub fn state_bytes(&self) -> Option<u64> {
        self.size.lock().map(|size| size.bytes)
    }

    /// Updates the average. Call it about once per second.
    pub fn observe(&self, leads: bool) {
        let (now, requests) = (Instant::now(), self.requests.load(Ordering::Relaxed));
        let mut mean = self.lock();
        let known = mean.unwrap_or(Mean { since: now, until: now, requests, per_second: 0.0 });
        *mean = leads.then(|| known.extend_to(now, requests));
    }

    /// Requests per second, if that is known.
    pub fn per_second(&self) -> Option<u32> {
        let mean = *self.lock();
        mean.filter(|mean| mean.until - mean.since >= SAMPLE_TIME_MIN).map(|mean| mean.per_second.round() as u32)
    }

    fn lock(&self) -> MutexGuard<'_, Option<Mean>> {
        self.mean.lock()
    }
}

impl Mean {
    /// Adds the requests up to `now`, weighted by their interval's share of the window.
    fn extend_to(self, now: Instant, requests: u64) -> Mean {
        let (step, all) = (now - self.until, (now - self.since).min(WINDOW));
        if step.is_zero() {
            return self;
        }
        let recent = (requests - self.requests) as f64 / step.as_secs_f64();
        let share = step.div_duration_f64(all).min(1.0);
        Mean { until: now, requests, per_second: self.per_second + (recent - self.per_second) * share, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a constant request rate.
    async fn busy(load: &Load, seconds: u64, per_second: u64) {
        for _ in 0..2 * seconds {
            tokio::time::advance(Duration::from_millis(500)).await;
            (0..per_second / 2).for_each(|_| load.add(SlotId(1)));
            load.observe(true);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn load_is_reported_after_a_short_sample_and_decays_slowly() {
        let load = Load::default();
        (0..999).for_each(|_| load.add(SlotId(1)));
        load.observe(true);
        busy(&load, 4, 100).await;
        assert_eq!(load.per_second(), None, "it has only just begun to lead");
        busy(&load, 4, 100).await;
        assert_eq!(load.per_second(), Some(100), "requests from before the leadership do not count");
        busy(&load, 2, 1000).await;
        assert!(load.per_second().is_some_and(|n| (150..400).contains(&n)), "{:?}", load.per_second());
        busy(&load, 600, 1000).await;
        busy(&load, 6, 0).await;
        assert!(load.per_second().is_some_and(|n| (850..950).contains(&n)), "a pause: {:?}", load.per_second());
        load.observe(false);
        assert_eq!(load.per_second(), None);
    }
}
