//! What images on their way need: a share of the node's rate, and the log that follows them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pando_types::RaftId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits::{HELD_FLUSHES_MAX, IMAGE_RESUME_TIME};

/// Limits the bytes a second of all images that a node sends.
#[derive(Default)]
pub(crate) struct ImageRate {
    /// 0 means no limit.
    pub bytes_per_second: AtomicU64,
    next_turn: Mutex<Option<Instant>>,
}

impl ImageRate {
    /// Waits until a chunk may be sent.
    pub async fn wait(&self, bytes: usize) {
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        if rate == 0 {
            return;
        }
        let turn = {
            let mut next = self.next_turn.lock();
            let turn = next.map_or(Instant::now(), |next| next.max(Instant::now()));
            *next = Some(turn + Duration::from_secs_f64(bytes as f64 / rate as f64));
            turn
        };
        tokio::time::sleep_until(turn).await;
    }
}

/// The entries that the receivers of a group's images will need next.
#[derive(Default)]
pub(crate) struct LogHolds(Mutex<BTreeMap<RaftId, LogHold>>);

struct LogHold {
    first_index: u64,
    renewed: Instant,
    flushes: u32,
}

impl LogHolds {
    /// Keeps the log from `first_index` on, for a while after each call.
    pub fn renew(&self, receiver: RaftId, first_index: u64) {
        let mut holds = self.0.lock();
        let flushes = holds.get(&receiver).filter(|old| old.first_index == first_index).map_or(0, |old| old.flushes);
        holds.insert(receiver, LogHold { first_index, renewed: Instant::now(), flushes });
    }

    /// The first entry that a purge must keep. Call it once for each flush.
    pub fn first_needed(&self, has_entry: impl Fn(RaftId, u64) -> bool) -> Option<u64> {
        let mut holds = self.0.lock();
        holds.retain(|receiver, hold| {
            hold.flushes += 1;
            hold.renewed.elapsed() < IMAGE_RESUME_TIME && !has_entry(*receiver, hold.first_index)
        });
        holds.values().filter(|hold| hold.flushes <= HELD_FLUSHES_MAX).map(|hold| hold.first_index).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn images_share_one_rate() {
        let rate = ImageRate { bytes_per_second: 1000.into(), ..ImageRate::default() };
        let begun = Instant::now();
        futures::future::join_all([500; 7].map(|bytes| rate.wait(bytes))).await;
        assert_eq!(begun.elapsed(), Duration::from_secs(3));
    }

    #[tokio::test(start_paused = true)]
    async fn log_is_held_until_its_receiver_catches_up_or_is_silent_or_too_slow() {
        let holds = LogHolds::default();
        holds.renew(RaftId(1), 5);
        holds.renew(RaftId(2), 9);
        assert_eq!(holds.first_needed(|_, _| false), Some(5));
        assert_eq!(holds.first_needed(|receiver, _| receiver == RaftId(1)), Some(9));
        tokio::time::advance(IMAGE_RESUME_TIME).await;
        assert_eq!(holds.first_needed(|_, _| false), None);
        for flush in 0..HELD_FLUSHES_MAX + 2 {
            holds.renew(RaftId(1), 20);
            assert_eq!(holds.first_needed(|_, _| false).is_some(), flush < HELD_FLUSHES_MAX);
        }
    }
}
