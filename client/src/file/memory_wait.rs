//! Waits for buffer memory for as long as slow transfers, which hold it, make progress.
//!
//! Not here: who gets memory first (`memory/budget.rs`).

use std::sync::Arc;
use std::time::Duration;

use crate::file::Files;
use crate::memory::budget::{Budget, Grant, OutOfTime, Purpose};

impl Files {
    /// Takes memory; fails after `wait` in which no slow transfer has moved.
    pub(super) async fn take_memory(&self, purpose: Purpose, bytes: u64, wait: Duration) -> Result<Grant, OutOfTime> {
        take(&self.budget, purpose, bytes, wait, || self.segments.store.slow_progress()).await
    }
}

async fn take(
    budget: &Arc<Budget>,
    purpose: Purpose,
    bytes: u64,
    wait: Duration,
    progress: impl Fn() -> u64,
) -> Result<Grant, OutOfTime> {
    loop {
        let before = progress();
        match budget.take(purpose, bytes, wait).await {
            Err(OutOfTime) if progress() != before => {}
            done => return done,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wait_for_memory_ends_only_after_transfers_stall() {
        let (budget, began) = (Budget::new(10, 0), tokio::time::Instant::now());
        let _held = budget.try_take(Purpose::Keep, 10).unwrap();
        let progress = || began.elapsed().as_secs().min(500);
        assert!(take(&budget, Purpose::Keep, 1, Duration::from_secs(100), progress).await.is_err());
        assert_eq!(began.elapsed().as_secs(), 600);
    }
}
