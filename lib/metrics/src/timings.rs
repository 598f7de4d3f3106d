//! Histograms of durations.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;

use crate::wait::{NAMES, Wait};

/// Upper bounds of the buckets: from an answer out of memory to a call's deadline.
const BUCKETS_SECONDS: [f64; 9] = [0.0001, 0.0005, 0.002, 0.01, 0.05, 0.25, 1.0, 5.0, 30.0];

/// A histogram of durations for each kind of operation.
pub struct Timings {
    pub(crate) histograms: Family<[(&'static str, &'static str); 1], Histogram>,
    /// Sums over every [`crate::Operation`] that has ended.
    operation_count: AtomicU64,
    waited_us: [AtomicU64; NAMES.len()],
}

impl Default for Timings {
    fn default() -> Timings {
        Timings {
            histograms: Family::new_with_constructor(|| Histogram::new(BUCKETS_SECONDS)),
            operation_count: AtomicU64::default(),
            waited_us: Default::default(),
        }
    }
}

impl Timings {
    /// Counts one operation.
    pub fn add(&self, kind: &'static str, time: Duration) {
        self.histograms.get_or_create(&[("operation", kind)]).observe(time.as_secs_f64());
    }

    pub(crate) fn add_waits(&self, waited: &[Duration; NAMES.len()]) {
        self.operation_count.fetch_add(1, Ordering::Relaxed);
        for (sum, time) in self.waited_us.iter().zip(waited).filter(|(_, time)| !time.is_zero()) {
            sum.fetch_add(time.as_micros() as u64, Ordering::Relaxed);
        }
    }

    pub fn operation_count(&self) -> u64 {
        self.operation_count.load(Ordering::Relaxed)
    }

    pub fn waited_us(&self, wait: Wait) -> u64 {
        self.waited_us[wait as usize].load(Ordering::Relaxed)
    }
}
