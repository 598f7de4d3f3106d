//! The one policy by which a client's calls wait through outages, and what they wait for now.
//!
//! Not here: which errors are outages; each layer knows its own.
//! Invariant: the log gets one line a minute for each dependency, however many calls wait.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Stands for no limit. Unlike [`Duration::MAX`], it can be added to an instant.
const TIMEOUT_MAX: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
/// A shorter wait is an election or a lost packet, and is not reported.
const REPORTED_AFTER: Duration = Duration::from_secs(3);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// What a call can wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dependency {
    Metadata,
    Store,
    StagedData,
}

impl Dependency {
    pub const ALL: [Dependency; 3] = [Dependency::Metadata, Dependency::Store, Dependency::StagedData];

    /// The name in metrics and in a client's reports.
    pub fn name(self) -> &'static str {
        match self {
            Dependency::Metadata => "metadata",
            Dependency::Store => "store",
            Dependency::StagedData => "staged_data",
        }
    }
}

impl fmt::Display for Dependency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Dependency::Metadata => "the metadata servers",
            Dependency::Store => "the object store",
            Dependency::StagedData => "another machine's staged data",
        })
    }
}

/// A dependency for which calls wait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outage {
    pub dependency: Dependency,
    pub age: Duration,
    /// The last error. It may name files, so it stays on this machine.
    pub cause: String,
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "calls have waited for {} for {} s: {}", self.dependency, self.age.as_secs(), self.cause)
    }
}

/// The waiting policy of one client. Clones share it.
///
/// Without a time-out, each layer gives up by its own short schedule, as a command or a server
/// should.
#[derive(Clone, Default)]
pub struct OutageWaits(Arc<SharedWaits>);

#[derive(Default)]
struct SharedWaits {
    timeout: OnceLock<Duration>,
    is_stopped: AtomicBool,
    failures: AtomicU64,
    outages: Mutex<BTreeMap<Dependency, WaitingCalls>>,
    has_failed: Notify,
}

struct WaitingCalls {
    count: usize,
    since: Instant,
    logged: Option<Instant>,
    cause: String,
}

impl WaitingCalls {
    fn describe(&self, dependency: Dependency) -> Outage {
        Outage { dependency, age: self.since.elapsed(), cause: self.cause.clone() }
    }
}

impl OutageWaits {
    /// Makes calls wait this long; [`Duration::MAX`] is no limit. Only the first value counts.
    pub fn set_timeout(&self, timeout: Duration) {
        self.0.timeout.get_or_init(|| timeout.min(TIMEOUT_MAX));
    }

    /// `None` if the layers follow their own schedules.
    pub fn timeout(&self) -> Option<Duration> {
        self.0.timeout.get().copied().filter(|_| !self.is_stopped())
    }

    pub fn has_no_limit(&self) -> bool {
        self.timeout() == Some(TIMEOUT_MAX)
    }

    /// Returns to the layers' own schedules, also for running calls, because the client ends.
    pub fn stop(&self) {
        self.0.is_stopped.store(self.0.timeout.get().is_some(), Ordering::Relaxed);
    }

    pub fn is_stopped(&self) -> bool {
        self.0.is_stopped.load(Ordering::Relaxed)
    }

    /// Whether a call that has waited this long goes on.
    pub fn allows(&self, waited: Duration) -> bool {
        self.timeout().is_some_and(|timeout| waited < timeout)
    }

    /// Begins a call, which counts as waiting only after a failure.
    pub fn begin(&self, dependency: Dependency) -> OutageWait<'_> {
        OutageWait { waits: self, dependency, begun: Instant::now(), is_counted: false }
    }

    pub fn outages(&self) -> Vec<Outage> {
        self.0.outages.lock().iter().map(|(dependency, calls)| calls.describe(*dependency)).collect()
    }

    /// A count that rises while calls wait.
    pub fn failures(&self) -> u64 {
        self.0.failures.load(Ordering::Relaxed)
    }

    /// Returns when any call waits.
    pub async fn until_outage(&self) {
        let failure = self.0.has_failed.notified();
        if self.0.outages.lock().is_empty() {
            failure.await;
        }
    }

    /// Returns when [`OutageWaits::failures`] rises.
    pub async fn next_failure(&self) {
        self.0.has_failed.notified().await;
    }
}

/// One call that may have to wait.
pub struct OutageWait<'a> {
    waits: &'a OutageWaits,
    dependency: Dependency,
    begun: Instant,
    is_counted: bool,
}

impl OutageWait<'_> {
    /// Records a failed attempt. Returns whether the policy wants another.
    pub fn note_failure(&mut self, cause: &dyn fmt::Display) -> bool {
        let waited = self.begun.elapsed();
        let goes_on = self.waits.allows(waited);
        if goes_on && waited >= REPORTED_AFTER {
            self.report(cause.to_string());
        }
        goes_on
    }

    fn report(&mut self, cause: String) {
        let shared = &self.waits.0;
        let mut outages = shared.outages.lock();
        let first = WaitingCalls { count: 0, since: self.begun, logged: None, cause: String::new() };
        let calls = outages.entry(self.dependency).or_insert(first);
        calls.count += usize::from(!std::mem::replace(&mut self.is_counted, true));
        calls.cause = cause;
        if calls.logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            calls.logged = Some(Instant::now());
            tracing::warn!("{}", calls.describe(self.dependency));
        }
        drop(outages);
        shared.failures.fetch_add(1, Ordering::Relaxed);
        shared.has_failed.notify_waiters();
    }
}

impl Drop for OutageWait<'_> {
    fn drop(&mut self) {
        if !self.is_counted {
            return;
        }
        let mut outages = self.waits.0.outages.lock();
        let calls = outages.get_mut(&self.dependency).expect("this call is counted");
        calls.count -= 1;
        if calls.count == 0 {
            let end = if self.waits.allows(self.begun.elapsed()) { "no longer wait" } else { "give up waiting" };
            tracing::warn!("calls {end} for {}, after {} s", self.dependency, calls.since.elapsed().as_secs());
            outages.remove(&self.dependency);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn outage_lasts_from_its_first_call_until_its_last_one_ends() {
        let waits = OutageWaits::default();
        waits.set_timeout(Duration::MAX);
        let mut first = waits.begin(Dependency::Store);
        assert!(first.note_failure(&"short") && waits.outages().is_empty());
        tokio::time::advance(Duration::from_secs(10)).await;
        let mut second = waits.begin(Dependency::Store);
        tokio::time::advance(Duration::from_secs(10)).await;
        assert!(first.note_failure(&"old") && second.note_failure(&"new"));
        drop(first);
        assert_eq!(waits.outages()[0].to_string(), "calls have waited for the object store for 20 s: new");
        drop(second);
        assert_eq!(waits.outages(), []);
    }

    #[test]
    fn calls_wait_only_within_a_timeout_and_until_the_client_stops() {
        let waits = OutageWaits::default();
        assert!(!waits.allows(Duration::ZERO));
        waits.set_timeout(Duration::from_secs(30));
        assert!(waits.allows(Duration::from_secs(29)) && !waits.allows(Duration::from_secs(30)));
        waits.stop();
        assert!(!waits.allows(Duration::ZERO));
    }
}
