//! Histograms of durations.

use std::time::Duration;

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;

/// Upper bounds of the buckets: from an answer out of memory to a call's deadline.
const BUCKETS_SECONDS: [f64; 9] = [0.0001, 0.0005, 0.002, 0.01, 0.05, 0.25, 1.0, 5.0, 30.0];

/// A histogram of durations for each kind of operation.
pub struct Timings(pub(crate) Family<[(&'static str, &'static str); 1], Histogram>);

impl Default for Timings {
    fn default() -> Timings {
        Timings(Family::new_with_constructor(|| Histogram::new(BUCKETS_SECONDS)))
    }
}

impl Timings {
    /// Counts one operation.
    pub fn add(&self, kind: &'static str, time: Duration) {
        self.0.get_or_create(&[("operation", kind)]).observe(time.as_secs_f64());
    }
}
