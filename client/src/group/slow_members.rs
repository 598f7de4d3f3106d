//! Leaves out a member that sends much more slowly than the other sources.
//!
//! Only the transfer counts, not the member's wait for the store.
//! Invariant: a read that has no other source, as of staged data, waits for a slow member too.

use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

/// A transfer is judged after this time.
const SAMPLE_TIME: Duration = Duration::from_secs(1);
/// A member that sends more per second, in all its connections together, is never slow.
const SLOW_BYTES_MAX: u64 = 8 << 20;
/// The last transfer from any source must be this many times as fast. On a crowded network it is
/// slow too.
const SLOW_FACTOR: u64 = 4;
/// The time of a smaller transfer is mostly latency.
const SAMPLE_BYTES_MIN: usize = 256 << 10;
/// A slow member is tried again after this time.
const LEFT_OUT_TIME: Duration = Duration::from_secs(60);

/// The bytes per second of the last large transfer from a member or from the store.
#[derive(Default)]
pub(super) struct ReferenceRate(AtomicU64);

impl ReferenceRate {
    pub fn note(&self, bytes: usize, time: Duration) {
        if bytes >= SAMPLE_BYTES_MIN {
            self.0.store((bytes as f64 / time.as_secs_f64()) as u64, Relaxed);
        }
    }
}

#[derive(Default)]
pub(super) struct MemberRate {
    pub received_bytes: AtomicU64,
    slow_since: Mutex<Option<Instant>>,
}

impl MemberRate {
    pub fn is_slow(&self) -> bool {
        self.slow_since.lock().is_some_and(|since| since.elapsed() < LEFT_OUT_TIME)
    }

    /// Gives a transfer up if the member is slow. `on_slow` gets its rate when that is first found.
    pub async fn watch<T>(
        &self,
        reference: &ReferenceRate,
        transfer: impl Future<Output = io::Result<T>>,
        on_slow: impl FnOnce(u64),
    ) -> io::Result<Option<T>> {
        let mut transfer = std::pin::pin!(transfer);
        while !self.is_slow() {
            let before = self.received_bytes.load(Relaxed);
            if let Ok(result) = timeout(SAMPLE_TIME, &mut transfer).await {
                return result.map(Some);
            }
            let rate = (self.received_bytes.load(Relaxed) - before) / SAMPLE_TIME.as_secs();
            if rate < SLOW_BYTES_MAX && rate * SLOW_FACTOR < reference.0.load(Relaxed) && !self.is_slow() {
                *self.slow_since.lock() = Some(Instant::now());
                on_slow(rate);
                break;
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn send_at_one_megabyte_per_second(member: &MemberRate) -> io::Result<()> {
        for _ in 0..40 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            member.received_bytes.fetch_add(100_000, Relaxed);
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn member_is_left_out_for_a_minute_only_if_other_sources_are_faster() {
        for (other_bytes, is_slow) in [(2 << 20, false), (50 << 20, true)] {
            let member = MemberRate::default();
            let reference = ReferenceRate::default();
            reference.note(other_bytes, Duration::from_secs(1));
            let received = member.watch(&reference, send_at_one_megabyte_per_second(&member), drop).await.unwrap();
            assert_eq!([received.is_none(), member.is_slow()], [is_slow; 2]);
            tokio::time::sleep(LEFT_OUT_TIME).await;
            assert!(!member.is_slow());
        }
    }
}
