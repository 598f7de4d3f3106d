//! Repeats the store calls that programs depend on, for as long as the client's policy says.
//!
//! Not here: the first few retries, which the store makes itself.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pando_metrics::Wait;
use pando_segments::{SegmentError, Store};
use pando_tasks::{Dependency, OutageWaits};
use tokio::time::{sleep, timeout};

/// Rejected credentials fail at once, and must not cause a busy loop.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A store that is busy or silent gives no error for minutes. It is reported after this time.
const STALL_TIME: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(super) struct StoreWaits {
    waits: OutageWaits,
    store: Store,
    answers: Arc<AtomicU64>,
}

impl StoreWaits {
    pub(super) fn new(waits: OutageWaits, store: Store) -> StoreWaits {
        StoreWaits { waits, store, answers: Arc::default() }
    }

    pub(super) async fn retry<T, F>(&self, call: impl Fn() -> F) -> Result<T, SegmentError>
    where
        F: Future<Output = Result<T, SegmentError>>,
    {
        let mut wait = self.waits.begin(Dependency::Store);
        loop {
            let mut attempt = pin!(call());
            let result = loop {
                let before = self.progress();
                if let Ok(result) = timeout(STALL_TIME, &mut attempt).await {
                    break result;
                }
                if self.progress() == before {
                    wait.note_failure(&"it is busy or does not answer");
                }
            };
            if !result.as_ref().is_err_and(|error| error.is_outage() && wait.note_failure(error)) {
                self.answers.fetch_add(1, Ordering::Relaxed);
                return result;
            }
            Wait::Store.during(sleep(RETRY_PAUSE)).await;
        }
    }

    fn progress(&self) -> u64 {
        self.answers.load(Ordering::Relaxed) + self.store.slow_progress()
    }
}
