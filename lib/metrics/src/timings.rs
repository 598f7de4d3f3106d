//! Histograms of durations.
//!
//! Each read and write of a mount is counted, so counting takes no lock.

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use crate::wait::{NAMES, Wait};

/// Upper bounds of the buckets: from an answer out of memory to a call's deadline.
const BUCKETS_SECONDS: [f64; 10] = [0.0001, 0.0005, 0.002, 0.01, 0.05, 0.25, 1.0, 5.0, 30.0, f64::INFINITY];
/// Kinds are constants of the program. A mount has about 30.
const KINDS_MAX: usize = 256;

/// A histogram of durations for each kind of operation.
pub struct Timings {
    /// A hash table with linear probing, from which nothing is removed.
    histograms: [OnceLock<Box<Histogram>>; KINDS_MAX],
    /// Sums over every [`crate::Operation`] that has ended.
    operation_count: AtomicU64,
    waited_us: [AtomicU64; NAMES.len()],
}

struct Histogram {
    kind: &'static str,
    /// The sum of the durations in seconds, as the bits of an `f64`.
    sum: AtomicU64,
    buckets: [AtomicU64; BUCKETS_SECONDS.len()],
}

/// The histograms at the time of a scrape.
#[derive(Debug)]
pub(crate) struct TimingsSample(Vec<HistogramSample>);

#[derive(Debug)]
struct HistogramSample {
    kind: &'static str,
    sum_seconds: f64,
    /// Each upper bound with its count.
    buckets: Vec<(f64, u64)>,
}

impl Default for Timings {
    fn default() -> Timings {
        Timings {
            histograms: [const { OnceLock::new() }; KINDS_MAX],
            operation_count: AtomicU64::default(),
            waited_us: Default::default(),
        }
    }
}

impl Timings {
    /// Counts one operation.
    pub fn add(&self, kind: &'static str, time: Duration) {
        let hash = kind.bytes().fold(0_usize, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
        let places = self.histograms[hash % KINDS_MAX..].iter().chain(&self.histograms);
        let mut histograms = places.map(|place| place.get_or_init(|| Box::new(Histogram::new(kind))));
        histograms.find(|histogram| histogram.kind == kind).expect("there are few kinds").add(time.as_secs_f64());
    }

    pub(crate) fn sample(&self) -> TimingsSample {
        TimingsSample(self.histograms.iter().filter_map(OnceLock::get).map(|histogram| histogram.sample()).collect())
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

impl Histogram {
    fn new(kind: &'static str) -> Histogram {
        Histogram { kind, sum: AtomicU64::new(0_f64.to_bits()), buckets: Default::default() }
    }

    fn add(&self, seconds: f64) {
        let add_to_sum = |bits| Some((f64::from_bits(bits) + seconds).to_bits());
        self.sum.try_update(Ordering::Relaxed, Ordering::Relaxed, add_to_sum).expect("the update never gives up");
        self.buckets[BUCKETS_SECONDS.partition_point(|bound| *bound < seconds)].fetch_add(1, Ordering::Relaxed);
    }

    fn sample(&self) -> HistogramSample {
        let counts = self.buckets.iter().map(|count| count.load(Ordering::Relaxed));
        let buckets = BUCKETS_SECONDS.into_iter().zip(counts).collect();
        HistogramSample { kind: self.kind, sum_seconds: f64::from_bits(self.sum.load(Ordering::Relaxed)), buckets }
    }
}

impl EncodeMetric for TimingsSample {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for HistogramSample { kind, sum_seconds, buckets } in &self.0 {
            let labels = [("operation", *kind)];
            let count = buckets.iter().map(|(_, count)| count).sum();
            encoder.encode_family(&labels)?.encode_histogram::<NoLabelSet>(*sum_seconds, count, buckets, None)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::prometheus_text::encode;
    use prometheus_client::metrics::family::Family;
    use prometheus_client::metrics::histogram;
    use prometheus_client::registry::{Metric, Registry};

    use super::*;

    fn sorted_lines(metric: impl Metric) -> Vec<String> {
        let mut registry = Registry::default();
        registry.register("seconds", "help", metric);
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        let mut lines = Vec::from_iter(text.lines().map(str::to_owned));
        lines.sort();
        lines
    }

    #[test]
    fn text_equals_that_of_the_histograms_of_prometheus() {
        let timings = Timings::default();
        let new = || histogram::Histogram::new([0.0001, 0.0005, 0.002, 0.01, 0.05, 0.25, 1.0, 5.0, 30.0]);
        let family = Family::<[(&str, &str); 1], histogram::Histogram>::new_with_constructor(new);
        assert_eq!(sorted_lines(timings.sample()), sorted_lines(family.clone()));
        // These fill the table, so many of them collide.
        for kind in (0..KINDS_MAX).map(|number| &*format!("kind-{number}").leak()) {
            for time in [0, 100, 101, 1_000_000, 31_000_000, kind.len() as u64].map(Duration::from_micros) {
                timings.add(kind, time);
                family.get_or_create(&[("operation", kind)]).observe(time.as_secs_f64());
            }
        }
        assert_eq!(sorted_lines(timings.sample()), sorted_lines(family));
    }
}
