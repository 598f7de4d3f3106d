//! The servers that have failed lately, and so get none of the reads that any replica may answer.
//!
//! Not here: finding a leader (`router.rs`), which tries all replicas in any case.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A server is avoided for so many times as long as its failure has taken, within these limits.
const AVOIDED_FACTOR: u32 = 30;
const AVOIDED_TIME_MIN: Duration = Duration::from_secs(2);
const AVOIDED_TIME_MAX: Duration = Duration::from_secs(60);

/// Until when each address is avoided.
#[derive(Default)]
pub(crate) struct AvoidedServers(Mutex<HashMap<String, Instant>>);

impl AvoidedServers {
    /// Records the failure of a request that was sent at `sent`.
    pub(crate) fn add(&self, address: &str, sent: Instant) {
        let now = Instant::now();
        let pause = (sent.elapsed() * AVOIDED_FACTOR).clamp(AVOIDED_TIME_MIN, AVOIDED_TIME_MAX);
        let mut avoided = self.0.lock();
        avoided.retain(|_, until| now < *until);
        let until = avoided.entry(address.to_owned()).or_insert(now);
        *until = (*until).max(now + pause);
    }

    pub(crate) fn contains(&self, address: &str) -> bool {
        self.0.lock().get(address).is_some_and(|until| Instant::now() < *until)
    }
}
