//! Waits for buffer memory as long as the slow transfers that hold it make progress.
//!
//! Not here: the order in which waiting tasks get memory (`memory/budget.rs`).

use std::sync::Arc;
use std::time::Duration;

use pando_tasks::OutageWaits;

use crate::file::Files;
use crate::memory::budget::{Budget, MemoryGrant, MemoryTimeout, Purpose};

impl Files {
    /// Takes memory from the budget. Fails if no slow transfer made progress during `wait`, and no
    /// call waited for the end of an outage.
    pub(super) async fn take_memory(
        &self,
        purpose: Purpose,
        bytes: u64,
        wait: Duration,
    ) -> Result<MemoryGrant, MemoryTimeout> {
        take(&self.budget, purpose, bytes, wait, || self.segments.store.slow_progress() + self.waits().failures()).await
    }

    pub(crate) fn waits(&self) -> &OutageWaits {
        self.workers.supervisor().waits()
    }
}

async fn take(
    budget: &Arc<Budget>,
    purpose: Purpose,
    bytes: u64,
    wait: Duration,
    progress: impl Fn() -> u64,
) -> Result<MemoryGrant, MemoryTimeout> {
    loop {
        let before = progress();
        match budget.take(purpose, bytes, wait).await {
            Err(MemoryTimeout) if progress() != before => {}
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
        let _held = budget.try_take(Purpose::Buffer, 10).unwrap();
        let progress = || began.elapsed().as_secs().min(500);
        assert!(take(&budget, Purpose::Buffer, 1, Duration::from_secs(100), progress).await.is_err());
        assert_eq!(began.elapsed().as_secs(), 600);
    }
}
