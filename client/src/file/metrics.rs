//! What a client does, as numbers in the text format that Prometheus reads
//! (<https://prometheus.io/docs/instrumenting/exposition_formats/>).
//!
//! Invariant: a name keeps its meaning and its unit; what only grows ends in `_total`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pando_metrics::{CLIENT, Page, STORE};

use crate::file::Files;

const STALLED_HELP: &str = "Time in the last 2 s in which a task of the host waited for memory";

/// Bytes that have passed since the client began.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// To programs.
    pub(crate) read: AtomicU64,
    /// From programs.
    pub(crate) written: AtomicU64,
    /// From the store.
    pub(crate) fetched: AtomicU64,
    /// To the store.
    pub(crate) stored: AtomicU64,
}

/// Adds to a number.
pub(crate) fn count(counter: &AtomicU64, bytes: usize) {
    counter.fetch_add(bytes as u64, Ordering::Relaxed);
}

impl Files {
    /// See [`crate::Client::metrics`].
    pub(crate) fn metrics(&self, inodes: usize) -> String {
        let mut page = Page::default();
        self.add_metrics(&mut page, inodes);
        STORE.add_to(&mut page);
        // A released name. Prometheus wants seconds, so `/metrics` leaves it out.
        page.number("host_stalled_milliseconds", STALLED_HELP, self.lock_signals().stalls.some_ms);
        page.text()
    }

    /// See [`crate::Client::add_metrics`].
    pub(crate) fn add_metrics(&self, page: &mut Page, inodes: usize) {
        let (host, limit) = (*self.lock_signals(), self.budget.limit());
        let ((used, peak), group) = (self.budget.usage(), host.group.unwrap_or_default());
        let traffic = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let Traffic { read, written, fetched, stored } = self.segments.traffic.as_ref();
        let all = [
            (
                "memory_level",
                "How short memory is: 0 free, 1 caution, 2 pressure, 3 critical",
                *self.pressure.borrow() as u64,
            ),
            ("buffer_limit_bytes", "What buffers may take now", limit),
            ("buffer_bytes", "What they take", used),
            ("buffer_peak_bytes", "The most they have taken", peak),
            ("host_available_bytes", "Memory that programs of this host could take", host.available_bytes),
            ("group_limit_bytes", "Limit of the control group that has least room; 0 is none", group.limit_bytes),
            ("group_used_bytes", "What that group uses and cannot simply drop", group.used_bytes),
            ("inodes", "Inodes that the kernel remembers", inodes as u64),
            ("open_files", "Files that are open", self.table.len() as u64),
            ("uncommitted_files", "Open files with something to commit", self.unsettled.load(Ordering::Relaxed) as u64),
            ("staging_bytes", "Bytes on the staging disk that the store has not", self.segments.staging_bytes()),
            ("read_bytes_total", "Bytes that programs have read, but for what the kernel had", traffic(read)),
            ("written_bytes_total", "Bytes that programs have written", traffic(written)),
            ("fetched_bytes_total", "Bytes that the store has sent", traffic(fetched)),
            ("stored_bytes_total", "Bytes that the store has taken", traffic(stored)),
        ];
        for (name, help, value) in all {
            page.number(name, help, value);
        }
        page.seconds("host_stalled_seconds", STALLED_HELP, Duration::from_millis(host.stalls.some_ms));
        CLIENT.add_to(page);
    }
}
