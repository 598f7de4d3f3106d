//! Counts what each job does in each directory, and decides when that is reported.
//!
//! Not here: the requests (`namespace/use_reports.rs`). Invariants: a counter with unreported uses
//! waits in the queue, unless that is full. The reports of a counter get rarer until they are
//! hourly, and all counters with the same interval are due together. Nothing wakes an idle client.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use pando_metaclient::clock;
use pando_types::InodeId;
use pando_types::uses::{DirectoryUse, NamedJob, TimeSpan};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::cache::recent::Recent;

/// The seconds between the reports of a counter, by the number of its earlier ones.
const INTERVALS: [u64; 5] = [2, 16, 128, 1024, 3600];
/// Uses are collected for at least this long, so that they share a log entry.
const DELAY_MIN: Duration = Duration::from_secs(1);
/// A report that has failed is sent again after this time.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The list of a job is told again of a directory that is still read, so that it does not expire.
const INDEX_INTERVAL: Duration = Duration::from_secs(86_400);
/// The counters that are remembered, at about 300 bytes each, and those that wait for a report.
const COUNTERS_MAX: usize = 32 << 10;
const WAITING_MAX: usize = 64 << 10;

pub(crate) struct UseCounters {
    known: Recent<(InodeId, Option<Arc<NamedJob>>), Arc<UseCounter>>,
    queue: Mutex<UseQueue>,
    queued: Notify,
    /// The intervals are counted from here.
    start: Instant,
}

#[derive(Default)]
struct UseQueue {
    by_time: BTreeMap<Instant, Vec<Arc<UseCounter>>>,
    length: usize,
}

/// The uses of one directory by one job, or by all programs without a job.
pub(crate) struct UseCounter {
    pub directory: InodeId,
    pub job: Option<Arc<NamedJob>>,
    all: Weak<UseCounters>,
    state: Mutex<CounterState>,
}

#[derive(Default)]
struct CounterState {
    unreported: DirectoryUse,
    has_read: bool,
    has_written: bool,
    is_queued: bool,
    reports: usize,
    indexed_at: Option<Instant>,
}

/// What a counter had when it was due.
pub(crate) struct UseReport {
    pub counter: Arc<UseCounter>,
    pub used: DirectoryUse,
    /// The list of the job needs it too.
    pub is_for_index: bool,
}

impl UseCounters {
    pub fn new() -> Arc<UseCounters> {
        let known = Recent::new(COUNTERS_MAX);
        Arc::new(UseCounters { known, queue: Mutex::default(), queued: Notify::new(), start: Instant::now() })
    }

    pub fn counter(self: &Arc<Self>, directory: InodeId, job: Option<Arc<NamedJob>>) -> Arc<UseCounter> {
        let key = (directory, job);
        if let Some(counter) = self.known.find(&key) {
            return counter;
        }
        let all = Arc::downgrade(self);
        let counter = Arc::new(UseCounter { directory, job: key.1.clone(), all, state: Mutex::default() });
        self.known.insert(key, counter.clone());
        counter
    }

    /// Returns false if the queue is full.
    fn enqueue(&self, counter: &Arc<UseCounter>, delay: Duration, interval: u64) -> bool {
        let seconds = (self.start.elapsed() + delay).as_secs_f64().ceil() as u64;
        let due = self.start + Duration::from_secs(seconds.next_multiple_of(interval));
        let mut queue = self.queue.lock();
        if queue.length >= WAITING_MAX {
            return false;
        }
        if queue.by_time.first_key_value().is_none_or(|(first, _)| due < *first) {
            self.queued.notify_one();
        }
        queue.by_time.entry(due).or_default().push(counter.clone());
        queue.length += 1;
        true
    }

    /// Returns when a report is due.
    pub async fn wait(&self) {
        loop {
            let first = self.queue.lock().by_time.first_key_value().map(|(due, _)| *due);
            match first {
                None => self.queued.notified().await,
                Some(due) if tokio::time::timeout_at(due, self.queued.notified()).await.is_err() => return,
                Some(_) => {}
            }
        }
    }

    /// The reports that are due at a time, or all. With `is_hourly`, the next is not sooner.
    pub fn take(&self, due_at: Option<Instant>, is_hourly: bool) -> Vec<UseReport> {
        let mut counters = Vec::new();
        let mut queue = self.queue.lock();
        while let Some(first) = queue.by_time.first_entry().filter(|first| due_at.is_none_or(|at| *first.key() <= at)) {
            counters.extend(first.remove());
        }
        queue.length -= counters.len();
        drop(queue);
        counters.into_iter().filter_map(|counter| counter.take(is_hourly)).collect()
    }

    /// Takes back a report that has failed.
    pub fn retry(&self, report: UseReport) {
        let mut state = report.counter.state.lock();
        state.unreported.add(&report.used);
        state.indexed_at.take_if(|_| report.is_for_index);
        state.is_queued |= self.enqueue(&report.counter, RETRY_DELAY, INTERVALS[0]);
    }
}

impl UseCounter {
    pub fn add_read(self: &Arc<Self>, opens: u64, read_bytes: u64) {
        self.add(&DirectoryUse { read: Some(TimeSpan::at(clock::now())), written: None, opens, read_bytes });
    }

    /// A write counts only for a job.
    pub fn add_write(self: &Arc<Self>) {
        if self.job.is_some() {
            self.add(&DirectoryUse { written: Some(TimeSpan::at(clock::now())), ..DirectoryUse::default() });
        }
    }

    fn add(self: &Arc<Self>, used: &DirectoryUse) {
        let mut state = self.state.lock();
        state.unreported.add(used);
        let is_news = (used.read.is_some() && !state.has_read) || (used.written.is_some() && !state.has_written);
        if is_news {
            state.has_read |= used.read.is_some();
            state.has_written |= used.written.is_some();
            state.reports = 0;
            state.indexed_at = None;
        }
        if is_news || !state.is_queued {
            let interval = INTERVALS[state.reports];
            state.is_queued |= self.all.upgrade().is_some_and(|all| all.enqueue(self, DELAY_MIN, interval));
        }
    }

    /// `None` if the counter was in the queue twice, and has nothing new.
    fn take(self: Arc<Self>, is_hourly: bool) -> Option<UseReport> {
        let mut state = self.state.lock();
        state.is_queued = false;
        let used = std::mem::take(&mut state.unreported);
        used.read.or(used.written)?;
        let last = INTERVALS.len() - 1;
        state.reports = if is_hourly { last } else { last.min(state.reports + 1) };
        let is_indexed = state.indexed_at.is_some_and(|at| at.elapsed() < INDEX_INTERVAL);
        let is_for_index = self.job.is_some() && (used.written.is_some() || !is_indexed);
        if is_for_index {
            state.indexed_at = Some(Instant::now());
        }
        drop(state);
        Some(UseReport { counter: self, used, is_for_index })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job() -> Option<Arc<NamedJob>> {
        Some(Arc::new(NamedJob { root: InodeId::ROOT, uid: 0, name: "job".into() }))
    }

    async fn next(counters: &UseCounters) -> Vec<UseReport> {
        counters.wait().await;
        counters.take(Some(Instant::now()), false)
    }

    #[tokio::test(start_paused = true)]
    async fn thousand_directories_that_are_read_for_a_day_take_few_rounds_and_lose_no_byte() {
        let counters = UseCounters::new();
        let mut rounds = 0;
        let mut bytes = 0;
        let mut indexed = 0;
        while counters.start.elapsed() < Duration::from_secs(80_000) {
            (1..=1000).for_each(|id| counters.counter(InodeId(id), job()).add_read(1, 5));
            let reports = next(&counters).await;
            rounds += 1;
            bytes += reports.iter().map(|report| report.used.read_bytes).sum::<u64>();
            indexed += reports.iter().filter(|report| report.is_for_index).count();
        }
        assert_eq!((rounds, bytes, indexed), (27, 27 * 5000, 1000));
    }

    #[tokio::test(start_paused = true)]
    async fn first_write_is_reported_at_once_although_reads_wait_for_an_hour() {
        let counters = UseCounters::new();
        let counter = counters.counter(InodeId(5), job());
        counter.add_read(1, 0);
        assert_eq!(counters.take(None, true).len(), 1);
        counter.add_read(1, 7);
        counter.add_write();
        let [report] = &next(&counters).await[..] else { panic!("one report") };
        assert!(report.used.written.is_some() && report.used.read_bytes == 7 && report.is_for_index);
        assert_eq!(counters.start.elapsed().as_secs(), 2);
        assert!(counters.take(None, false).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn failed_report_comes_again_with_what_was_added() {
        let counters = UseCounters::new();
        let counter = counters.counter(InodeId(5), job());
        counter.add_read(1, 3);
        counters.retry(next(&counters).await.remove(0));
        counter.add_read(0, 4);
        let [report] = &next(&counters).await[..] else { panic!("one report") };
        assert_eq!((report.used.read_bytes, report.is_for_index, counters.start.elapsed().as_secs()), (7, true, 12));
    }
}
