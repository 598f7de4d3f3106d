//! The counters and histograms of this process. docs/operate/monitoring.md lists them.
//!
//! Invariant: a released name keeps its meaning and its unit.

use pando_types::request::{FileRequest, Query, Request};
use std::sync::LazyLock;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use crate::page::Page;
use crate::timings::Timings;

/// The series of all clients in this process.
pub static CLIENT: LazyLock<ClientSeries> = LazyLock::new(ClientSeries::default);
/// The series of the metadata server in this process.
pub static SERVER: LazyLock<ServerSeries> = LazyLock::new(ServerSeries::default);
/// The series of this process's calls to the object store.
pub static STORE: LazyLock<StoreSeries> = LazyLock::new(StoreSeries::default);
/// The series of the S3 gateway in this process.
pub static GATEWAY: LazyLock<GatewaySeries> = LazyLock::new(GatewaySeries::default);

/// See [`ClientSeries::add_to`] for the meaning of each field.
#[derive(Default)]
pub struct ClientSeries {
    pub operations: Timings,
    pub io_errors: Counter,
    pub metadata_calls: Timings,
    pub metadata_retries: Counter,
    pub local_cache_hits: Counter,
    pub local_cache_misses: Counter,
    /// The time that transfers have waited for a limit on bytes. Only a mount's summary has it.
    pub held_back_us: Counter,
}

impl ClientSeries {
    /// Adds these series to a scrape.
    pub fn add_to(&self, page: &mut Page) {
        page.timings("operation_seconds", "Requests of the kernel", &self.operations);
        page.number("io_errors_total", "Requests of the kernel that ended with EIO", self.io_errors.get());
        page.timings("metadata_call_seconds", "Calls to metadata servers, each try", &self.metadata_calls);
        page.number("metadata_retries_total", "Tries of these calls that failed", self.metadata_retries.get());
        page.number("local_cache_hits_total", "Reads served by the local cache", self.local_cache_hits.get());
        page.number("local_cache_misses_total", "Reads that the local cache lacked", self.local_cache_misses.get());
    }
}

/// See [`ServerSeries::add_to`] for the meaning of each field.
#[derive(Default)]
pub struct ServerSeries {
    pub requests: Timings,
    pub failed_requests: Counter,
    /// Polls for recalls, and keep-alives.
    pub polls: Counter,
    pub scrubbed_bytes: Counter,
    /// The scrub has reached the end of a shard.
    pub scrub_passes: Counter,
    /// Questions to a client whether it has a removed file open.
    pub open_file_questions: Counter,
    pub log_entries: Timings,
}

impl ServerSeries {
    /// Adds these series to a scrape.
    pub fn add_to(&self, page: &mut Page) {
        page.timings("server_request_seconds", "Requests of clients about files", &self.requests);
        let failed = self.failed_requests.get();
        page.number("server_failed_requests_total", "Requests that met an outage, overload or damage", failed);
        page.number("server_polls_total", "Polls and keep-alives of clients", self.polls.get());
        page.number("server_scrubbed_bytes_total", "Bytes that the scrub has read", self.scrubbed_bytes.get());
        page.number("server_scrub_passes_total", "Passes of the scrub over a shard", self.scrub_passes.get());
        let questions = self.open_file_questions.get();
        page.number("server_open_file_questions_total", "Questions to clients about removed files", questions);
        page.timings("server_log_entry_seconds", "Log entries, from proposal until applied", &self.log_entries);
    }
}

/// See [`StoreSeries::add_to`] for the meaning of each field.
#[derive(Default)]
pub struct StoreSeries {
    pub calls: Timings,
    pub errors: Counter,
    pub hedges: Counter,
    /// The tries that the store has answered, and those under way. Only a mount's summary uses
    /// them.
    pub answers: Counter,
    pub running: Gauge,
}

impl StoreSeries {
    /// Adds these series to a scrape.
    pub fn add_to(&self, page: &mut Page) {
        page.timings("store_call_seconds", "Calls to the object store, each try", &self.calls);
        page.number("store_errors_total", "Tries of these calls that failed", self.errors.get());
        page.number("store_hedges_total", "Stalled tries that were sent a second time", self.hedges.get());
    }
}

/// See [`GatewaySeries::add_to`] for the meaning of each field.
#[derive(Default)]
pub struct GatewaySeries {
    pub requests: Timings,
    pub refused_requests: Counter,
    pub failed_requests: Counter,
    pub received_bytes: Counter,
    pub sent_bytes: Counter,
    pub dropped_log_lines: Counter,
}

impl GatewaySeries {
    /// Adds these series to a scrape.
    pub fn add_to(&self, page: &mut Page) {
        page.timings("s3_request_seconds", "S3 requests, until their answer begins", &self.requests);
        page.number("s3_refused_requests_total", "S3 requests with a status 4xx or 501", self.refused_requests.get());
        page.number("s3_failed_requests_total", "S3 requests with another status 5xx", self.failed_requests.get());
        page.number("s3_received_bytes_total", "Bytes in the bodies of S3 requests", self.received_bytes.get());
        page.number("s3_sent_bytes_total", "Bytes in the S3 answers that were begun", self.sent_bytes.get());
        page.number("s3_dropped_log_lines_total", "Lines that the access log lacks", self.dropped_log_lines.get());
    }
}

/// The label of a request about files. Other requests are not timed: many wait by design.
pub fn request_kind(request: &Request) -> Option<&'static str> {
    let read = match request {
        Request::Read(read) => read,
        Request::File(FileRequest::ShareFile(_) | FileRequest::PinSegments(_) | FileRequest::CheckUnchanged(_)) => {
            return Some("read");
        }
        _ => return request.envelope().map(|_| "change"),
    };
    Some(match read.query {
        Query::Lookup(_) | Query::GetAttr(_) | Query::ReadParent(_) | Query::ReadProjectId(_) => "lookup",
        Query::ReadDir(_) => "readdir",
        Query::ReadContent(_) | Query::ReadLink(_) | Query::GetXattr(_) | Query::ListXattr(_) => "read",
        Query::ReadNames(_) | Query::ReadLogged(_) | Query::ReadCopies(_) => "read",
        Query::ReadUses(_) | Query::ReadSharedBytes(_) => "read",
    })
}
