//! The client's metrics in the text format of Prometheus
//! (<https://prometheus.io/docs/instrumenting/exposition_formats/>).
//!
//! Invariant: a name keeps its meaning and its unit. The name of a counter ends in `_total`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pando_metrics::{CLIENT, Page, STORE};
use pando_tasks::Dependency;

use crate::file::Files;
use crate::segments::traffic::Traffic;

const STALLED_HELP: &str = "Time in the last 2 s in which a task of the host waited for memory";
const OUTAGE_GAUGES: [(Dependency, &str, &str); 3] = [
    (Dependency::Metadata, "metadata_outage_seconds", "How long calls have been waiting for the metadata servers"),
    (Dependency::Store, "store_outage_seconds", "How long calls have been waiting for the object store"),
    (
        Dependency::StagedData,
        "staged_data_outage_seconds",
        "How long reads have been waiting for another machine's upload",
    ),
];

impl Files {
    /// See [`crate::Client::metrics`].
    pub(crate) fn metrics(&self, inodes: usize) -> String {
        let mut page = Page::default();
        self.add_metrics(&mut page, inodes);
        STORE.add_to(&mut page);
        // This name must stay for compatibility. Prometheus expects seconds, so `/metrics` omits
        // it.
        page.number("host_stalled_milliseconds", STALLED_HELP, self.lock_signals().stalls.some_ms);
        page.text()
    }

    /// See [`crate::Client::add_metrics`].
    pub(crate) fn read_and_written_bytes(&self) -> (u64, u64) {
        let traffic = &self.segments.traffic;
        (traffic.read.load(Ordering::Relaxed), traffic.written.load(Ordering::Relaxed))
    }

    pub(crate) fn staged_bytes(&self) -> u64 {
        self.segments.staging_bytes()
    }

    pub(crate) fn add_metrics(&self, page: &mut Page, inodes: usize) {
        let (host, limit) = (*self.lock_signals(), self.budget.limit());
        let ((used, peak), group) = (self.budget.usage(), host.group.unwrap_or_default());
        let traffic = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let Traffic { read, written, fetched, stored } = self.segments.traffic.as_ref();
        let all = [
            (
                "memory_level",
                "Memory pressure: 0 free, 1 caution, 2 pressure, 3 critical",
                *self.pressure.borrow() as u64,
            ),
            ("buffer_limit_bytes", "Current limit of buffer memory", limit),
            ("buffer_bytes", "Buffer memory in use", used),
            ("buffer_peak_bytes", "Peak of buffer memory in use", peak),
            ("host_available_bytes", "Memory available to programs on this host", host.available_bytes),
            ("group_limit_bytes", "Limit of the control group with least free memory, or 0", group.limit_bytes),
            ("group_used_bytes", "Unreclaimable memory of that control group", group.used_bytes),
            ("inodes", "Inodes that the kernel remembers", inodes as u64),
            ("open_files", "Files that are open", self.table.len() as u64),
            ("uncommitted_files", "Files with uncommitted changes", self.uncommitted.load(Ordering::Relaxed) as u64),
            ("staging_bytes", "Bytes on the staging disk that wait for upload", self.segments.staging_bytes()),
            ("read_bytes_total", "Bytes that programs have read, without page cache hits", traffic(read)),
            ("written_bytes_total", "Bytes that programs have written", traffic(written)),
            ("fetched_bytes_total", "Bytes downloaded from the store", traffic(fetched)),
            ("stored_bytes_total", "Bytes uploaded to the store", traffic(stored)),
        ];
        for (name, help, value) in all {
            page.number(name, help, value);
        }
        page.seconds("host_stalled_seconds", STALLED_HELP, Duration::from_millis(host.stalls.some_ms));
        let outages = self.waits().outages();
        for (dependency, name, help) in OUTAGE_GAUGES {
            let outage = outages.iter().find(|outage| outage.dependency == dependency);
            page.seconds(name, help, outage.map_or(Duration::ZERO, |outage| outage.age));
        }
        self.segments.staging.iter().for_each(|staging| staging.add_metrics(page));
        self.segments.group().iter().for_each(|group| group.add_metrics(page));
        CLIENT.add_to(page);
    }
}
