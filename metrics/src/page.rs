//! One scrape's text, in the Prometheus format.

pub use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;
use prometheus_client::encoding::prometheus_text::encode;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;

use crate::timings::Timings;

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

    /// Adds `pando_build_info`.
    pub fn version(&mut self, version: &'static str) {
        self.0.register("build", "The version of this program", Info::new([("version", version)]));
    }

    pub(crate) fn timings(&mut self, name: &str, help: &str, timings: &Timings) {
        self.0.register(name, help, timings.0.clone());
    }

    /// The text that Prometheus reads.
    pub fn text(&self) -> String {
        let mut text = String::new();
        encode(&mut text, &self.0).expect("a string takes any text");
        text
    }
}
