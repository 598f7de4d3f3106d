//! One background worker: it waits for work, runs a round, and backs off if that fails.
//!
//! Invariant: a worker runs one round at a time.

use std::convert::Infallible;
use std::fmt::Display;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use crate::faults::WorkerFault;
use crate::health::WorkerHealth;
use crate::panics::PanicGuard;
use crate::process;
use crate::registry::WorkerRegistry;
use crate::worker_kind::WorkerKind;

/// The pause between two rounds that a test makes fail.
const FAULT_PAUSE: Duration = Duration::from_millis(100);

/// Paces the loop of a background worker, and tells its supervisor how its rounds end.
///
/// The loop only waits for work, and does all else in a round, because a hang anywhere else is not
/// reported. Each wait is followed by a round, even an empty one, because only that ends a failure.
pub struct Worker {
    kind: WorkerKind,
    id: u64,
    health: Arc<Mutex<WorkerHealth>>,
    registry: Arc<WorkerRegistry>,
}

/// Ends a round, also if it is cancelled.
struct RoundGuard<'a>(&'a Mutex<WorkerHealth>);

impl Drop for RoundGuard<'_> {
    fn drop(&mut self) {
        self.0.lock().end_round();
    }
}

impl Worker {
    pub(crate) fn new(registry: Arc<WorkerRegistry>, kind: WorkerKind, shard: Option<u32>) -> Worker {
        let health = Arc::new(Mutex::new(WorkerHealth::new(kind, shard)));
        let id = registry.add(health.clone());
        Worker { kind, id, health, registry }
    }

    /// Waits for `work`, and returns its output. After a failed round it waits for the backoff
    /// instead, and returns `None`.
    pub async fn wait<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            output = work, if !self.has_failed() => Some(output),
            () = self.retry_due() => None,
        }
    }

    /// Waits for `interval`, or after a failed round for the backoff.
    pub async fn pause(&self, interval: Duration) {
        self.wait(sleep(interval)).await;
    }

    /// Like [`Worker::wait`], but new work also ends the backoff.
    pub async fn wait_eagerly<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            output = work => Some(output),
            () = self.retry_due() => None,
        }
    }

    /// Waits for the backoff if the last round has failed.
    pub async fn back_off(&self) {
        if self.has_failed() {
            self.retry_due().await;
        }
    }

    /// Returns when a failed round is to be repeated, and never after a good one.
    pub async fn retry_due(&self) {
        let retry_at = self.health.lock().retry_at();
        let mut faults = self.registry.faults.subscribe();
        let injected = faults.wait_for(|faults| faults.contains_key(&self.kind)).map(drop);
        match retry_at {
            Some(_) if self.health.lock().is_injected => sleep(FAULT_PAUSE).await,
            Some(at) => _ = timeout_at(at, injected).await,
            None => injected.await,
        }
    }

    /// Whether the last round has failed.
    pub fn has_failed(&self) -> bool {
        self.health.lock().retry_at().is_some()
    }

    /// Runs one round, and returns its value if it succeeds.
    pub fn round<T, E: Display>(&self, work: impl Future<Output = Result<T, E>>) -> impl Future<Output = Option<T>> {
        // Boxed, so that a waiting worker does not hold the memory of a round.
        let mut work = Box::pin(work);
        let round = async move {
            self.health.lock().start_round(Instant::now());
            let _running = RoundGuard(&self.health);
            self.suffer_fault().await;
            let result = poll_fn(|context| {
                self.health.lock().wake(Instant::now());
                work.as_mut().poll(context)
            })
            .await;
            self.record(result.as_ref().err().map(E::to_string));
            result.ok()
        };
        PanicGuard { name: self.kind.name(), owner: Some(self.registry.owner.clone()), work: round }
    }

    /// Runs one round of work that cannot fail.
    pub fn infallible_round<T>(&self, work: impl Future<Output = T>) -> impl Future<Output = T> {
        self.round(work.map(Ok::<T, Infallible>)).map(|value| value.expect("the round has no error"))
    }

    /// Runs rounds with a pause before each, until it is dropped.
    pub async fn repeat<F, E>(&self, interval: Duration, round: impl Fn() -> F)
    where
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        loop {
            self.pause(interval).await;
            self.round(round()).await;
        }
    }

    /// Runs rounds until one succeeds.
    pub async fn retry<F, E>(&self, round: impl Fn() -> F)
    where
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        self.round(round()).await;
        while self.has_failed() {
            self.retry_due().await;
            self.round(round()).await;
        }
    }

    /// Counts as a good round, inside one that goes on for as long as new work arrives.
    pub fn note_progress(&self) {
        self.record(None);
    }

    fn record(&self, mut error: Option<String>) {
        let is_injected = self.fault() == Some(WorkerFault::Fail);
        if is_injected {
            error = Some("a test has injected a failure".into());
        }
        process::count_round(self.kind, error.is_some());
        if let Some(error) = &error {
            tracing::debug!(worker = self.kind.name(), error, "a round has failed, and will be repeated");
        }
        let mut health = self.health.lock();
        health.is_injected = is_injected;
        match error {
            Some(error) => health.fail(error, Instant::now()),
            None => health.succeed(Instant::now()),
        }
    }

    fn fault(&self) -> Option<WorkerFault> {
        self.registry.faults.borrow().get(&self.kind).copied()
    }

    async fn suffer_fault(&self) {
        if self.fault() == Some(WorkerFault::Hang) {
            self.health.lock().succeed(Instant::now());
            self.health.lock().is_injected = true;
            let mut faults = self.registry.faults.subscribe();
            let removed = faults.wait_for(|faults| faults.get(&self.kind) != Some(&WorkerFault::Hang));
            removed.await.expect("the registry has the sender");
            self.health.lock().is_injected = false;
        }
        assert!(self.fault() != Some(WorkerFault::Panic), "a test has injected a panic");
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.registry.remove(self.id);
    }
}
