//! One scrape's text, in the Prometheus format.

use std::sync::atomic::AtomicU64;
use std::time::{SystemTime, UNIX_EPOCH};

pub use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;
use prometheus_client::encoding::prometheus_text::encode;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;

use crate::timings::Timings;

/// The names and values of a series' labels.
type Labels = Vec<(&'static str, String)>;

/// Collects metrics for one scrape. Every name gets the prefix `pando_`.
pub struct Page(Registry);

impl Default for Page {
    fn default() -> Page {
        Page(Registry::with_prefix("pando"))
    }
}

impl Page {
    /// Adds a counter if the name ends in `_total`, else a gauge.
    pub fn number(&mut self, name: &str, help: &str, value: u64) {
        match name.strip_suffix("_total") {
            Some(name) => self.0.register(name, help, ConstCounter::new(value)),
            None => self.0.register(name, help, ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX))),
        }
    }

    /// Adds a gauge in seconds.
    pub fn seconds(&mut self, name: &str, help: &str, value: std::time::Duration) {
        self.0.register(name, help, ConstGauge::new(value.as_secs_f64()));
    }

    /// Adds a gauge in seconds since 1970, if there is a time.
    pub fn time(&mut self, name: &str, help: &str, time: Option<SystemTime>) {
        if let Some(time) = time {
            self.seconds(name, help, time.duration_since(UNIX_EPOCH).unwrap_or_default());
        }
    }

    /// Adds the end of a client's certificate, if it has one.
    pub fn client_certificate(&mut self, end: Option<SystemTime>) {
        self.time("certificate_end_time_seconds", "When this client's certificate expires, since 1970", end);
    }

    /// Like [`Page::labelled_counters`], for a gauge.
    pub fn labelled_gauges(&mut self, name: &str, help: &str, rows: impl Iterator<Item = (Labels, u64)>) {
        let family = Family::<Labels, Gauge>::default();
        for (labels, value) in rows {
            family.get_or_create(&labels).set(i64::try_from(value).unwrap_or(i64::MAX));
        }
        self.0.register(name, help, family);
    }

    /// Adds a counter with one series for each row. The caller bounds the rows, and the labels'
    /// values need no escaping. The name gets the suffix `_total`.
    pub fn labelled_counters(&mut self, name: &str, help: &str, rows: impl Iterator<Item = (Labels, f64)>) {
        let family = Family::<Labels, Counter<f64, AtomicU64>>::default();
        for (labels, value) in rows {
            family.get_or_create(&labels).inc_by(value);
        }
        self.0.register(name, help, family);
    }

    /// Adds `pando_build_info`.
    pub fn version(&mut self, version: &'static str) {
        self.0.register("build", "The version of this program", Info::new([("version", version)]));
    }

    pub(crate) fn timings(&mut self, name: &str, help: &str, timings: &Timings) {
        self.0.register(name, help, timings.sample());
    }

    /// The text that Prometheus reads.
    pub fn text(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.0).expect("a string takes any text");
        text
    }
}
