//! Measures how long the log's disk has finished no fsync, although one was asked for.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

#[derive(Default)]
pub(super) struct SyncStall(Mutex<PendingSyncs>);

#[derive(Default)]
struct PendingSyncs {
    count: usize,
    since: Option<Instant>,
}

impl SyncStall {
    pub fn begin(&self) {
        let mut pending = self.0.lock();
        pending.count += 1;
        pending.since.get_or_insert_with(Instant::now);
    }

    pub fn end(&self) {
        let mut pending = self.0.lock();
        pending.count -= 1;
        pending.since = (pending.count > 0).then(Instant::now);
    }

    pub fn time(&self) -> Duration {
        self.0.lock().since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stall_counts_from_the_last_finished_sync_while_another_waits() {
        let stall = SyncStall::default();
        stall.begin();
        stall.begin();
        for _ in 0..2 {
            tokio::time::advance(Duration::from_secs(7)).await;
            assert_eq!(stall.time().as_secs(), 7);
            stall.end();
        }
        tokio::time::advance(Duration::from_secs(7)).await;
        assert_eq!(stall.time(), Duration::ZERO);
    }
}
