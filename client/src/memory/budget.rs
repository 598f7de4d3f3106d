//! The memory budget. Every byte of file data that the client holds is granted here first.
//!
//! Not here: which buffers are freed under pressure (`file/reclaim.rs`).
//!
//! Invariants:
//! - Nothing is granted beyond the limit, which may be lowered below the bytes in use. The
//!   exception is the read reserve: reads in progress can always use it, so that neither full write
//!   buffers nor a lower limit can stop them.
//! - Requests of one purpose are served in order.
//! - Every wait has a deadline.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

use pando_metrics::Wait;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

/// The use of requested memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Written or prefetched bytes. They may not use the read reserve.
    Buffer,
    /// A block of which a read needs only a part. It may use the read reserve.
    Spare,
    /// The answer of a read in progress.
    Read,
}

/// A wait for memory was longer than its deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no buffer memory became free in time; the object store may be slow or out of order")]
pub(crate) struct MemoryTimeout;

/// The memory budget of one client. Only requests that wait take a lock.
#[derive(Default)]
pub(crate) struct Budget {
    limit: AtomicU64,
    /// The part of `limit` that only reads may use.
    reserve: AtomicU64,
    /// The rest of `limit`.
    buffer_limit: AtomicU64,
    used: AtomicU64,
    /// The part of `used` that reads in progress hold.
    reading: AtomicU64,
    peak: AtomicU64,
    buffers: WaitQueue,
    reads: WaitQueue,
    /// Notified when memory should be freed.
    pub(crate) pressure: Notify,
}

/// A waiter raises `length` before it looks for memory, and a release looks at `length` after it
/// has freed memory. So one of them sees the other.
#[derive(Default)]
struct WaitQueue {
    waiters: Mutex<VecDeque<Waiter>>,
    length: AtomicUsize,
}

struct Waiter {
    bytes: u64,
    granted: oneshot::Sender<MemoryGrant>,
}

/// Granted memory. It returns to the budget when this is dropped.
pub(crate) struct MemoryGrant {
    budget: Arc<Budget>,
    bytes: u64,
    is_read: bool,
}

impl WaitQueue {
    fn is_empty(&self) -> bool {
        self.length.load(SeqCst) == 0
    }

    fn change(&self, change: impl FnOnce(&mut VecDeque<Waiter>)) {
        let mut waiters = self.waiters.lock();
        change(&mut waiters);
        self.length.store(waiters.len(), SeqCst);
    }
}

impl Budget {
    /// A budget of `limit` bytes, of which only reads may use `reserve`.
    pub(crate) fn new(limit: u64, reserve: u64) -> Arc<Budget> {
        assert!(reserve < limit, "writes need memory too");
        let buffer_limit = (limit - reserve).into();
        Arc::new(Budget { limit: limit.into(), reserve: reserve.into(), buffer_limit, ..Budget::default() })
    }

    /// Changes the limit. Existing grants stay valid, and reclaim is asked to free any excess.
    pub(crate) fn set_limit(self: &Arc<Self>, limit: u64, reserve: u64) {
        assert!(reserve < limit, "writes need memory too");
        self.buffer_limit.store(limit - reserve, SeqCst);
        self.limit.store(limit, SeqCst);
        self.reserve.store(reserve, SeqCst);
        self.serve();
        self.pressure.notify_one();
    }

    /// Takes memory if it is free and no earlier request waits for it.
    pub(crate) fn try_take(self: &Arc<Self>, purpose: Purpose, bytes: u64) -> Option<MemoryGrant> {
        let is_first = self.reads.is_empty() && (purpose != Purpose::Buffer || self.buffers.is_empty());
        if is_first { self.try_grant(purpose, bytes) } else { None }
    }

    /// Counts buffers that a predecessor has filled, even beyond the limit. Writers then wait.
    pub(crate) fn overdraw(self: &Arc<Self>, bytes: u64) -> MemoryGrant {
        self.grant(self.used.fetch_add(bytes, SeqCst), bytes, false)
    }

    /// Waits for memory behind earlier requests. A request that can never fit fails at once.
    pub(crate) async fn take(
        self: &Arc<Self>,
        purpose: Purpose,
        bytes: u64,
        wait: Duration,
    ) -> Result<MemoryGrant, MemoryTimeout> {
        if bytes > self.limit_for(purpose) {
            return Err(MemoryTimeout);
        }
        let (sender, granted) = oneshot::channel();
        self.queue(purpose).change(|waiters| waiters.push_back(Waiter { bytes, granted: sender }));
        self.serve();
        self.pressure.notify_one();
        // A grant that arrives just after the timeout is dropped with the channel, and so is
        // returned.
        match Wait::Memory.during(tokio::time::timeout(wait, granted)).await {
            Ok(Ok(grant)) => Ok(grant),
            _ => {
                self.serve();
                Err(MemoryTimeout)
            }
        }
    }

    /// Whether a request is waiting, or usage is above the limit.
    pub(crate) fn is_short(&self) -> bool {
        !self.buffers.is_empty() || !self.reads.is_empty() || self.used.load(SeqCst) > self.limit()
    }

    /// The limit for this purpose.
    pub(crate) fn limit_for(&self, purpose: Purpose) -> u64 {
        match purpose {
            Purpose::Buffer => self.buffer_limit.load(SeqCst),
            Purpose::Spare | Purpose::Read => self.limit(),
        }
    }

    pub(crate) fn limit(&self) -> u64 {
        self.limit.load(SeqCst)
    }

    /// The bytes that are granted now, and their peak.
    pub(crate) fn usage(&self) -> (u64, u64) {
        (self.used.load(SeqCst), self.peak.load(SeqCst))
    }

    fn try_grant(self: &Arc<Self>, purpose: Purpose, bytes: u64) -> Option<MemoryGrant> {
        let is_read = purpose == Purpose::Read;
        if is_read && add_within(&self.reading, bytes, self.reserve.load(SeqCst)).is_some() {
            return Some(self.grant(self.used.fetch_add(bytes, SeqCst), bytes, true));
        }
        let used = add_within(&self.used, bytes, self.limit_for(purpose))?;
        if is_read {
            self.reading.fetch_add(bytes, SeqCst);
        }
        Some(self.grant(used, bytes, is_read))
    }

    /// The grant for bytes that were just added to `used`.
    fn grant(self: &Arc<Self>, used: u64, bytes: u64, is_read: bool) -> MemoryGrant {
        if used + bytes > self.peak.load(SeqCst) {
            self.peak.fetch_max(used + bytes, SeqCst);
        }
        MemoryGrant { budget: self.clone(), bytes, is_read }
    }

    fn release(&self, bytes: u64, is_read: bool) {
        self.used.fetch_sub(bytes, SeqCst);
        if is_read {
            self.reading.fetch_sub(bytes, SeqCst);
        }
    }

    /// Grants free memory to waiting requests. Those for cancelled requests are dropped outside the
    /// lock, because that serves the queues again.
    fn serve(self: &Arc<Self>) {
        let mut refused = Vec::new();
        for purpose in [Purpose::Read, Purpose::Buffer] {
            if self.queue(purpose).is_empty() {
                continue;
            }
            self.queue(purpose).change(|waiters| {
                while let Some(waiter) = waiters.pop_front() {
                    if waiter.granted.is_closed() {
                        continue;
                    }
                    let Some(grant) = self.try_grant(purpose, waiter.bytes) else { return waiters.push_front(waiter) };
                    refused.extend(waiter.granted.send(grant).err());
                }
            });
        }
    }

    fn queue(&self, purpose: Purpose) -> &WaitQueue {
        match purpose {
            Purpose::Buffer => &self.buffers,
            Purpose::Spare | Purpose::Read => &self.reads,
        }
    }
}

/// Adds to a counter unless that would pass `limit`. Returns the former value.
fn add_within(counter: &AtomicU64, bytes: u64, limit: u64) -> Option<u64> {
    counter.try_update(SeqCst, SeqCst, |former| Some(former + bytes).filter(|sum| *sum <= limit)).ok()
}

impl MemoryGrant {
    /// An empty grant.
    pub(crate) fn none(budget: &Arc<Budget>) -> MemoryGrant {
        MemoryGrant { budget: budget.clone(), bytes: 0, is_read: false }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds another grant of the same budget and kind.
    pub(crate) fn merge(&mut self, mut other: MemoryGrant) {
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Moves up to `bytes` into a new grant.
    pub(crate) fn split(&mut self, bytes: u64) -> MemoryGrant {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        MemoryGrant { budget: self.budget.clone(), bytes, is_read: self.is_read }
    }
}

impl Drop for MemoryGrant {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.budget.release(self.bytes, self.is_read);
            self.budget.serve();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOON: Duration = Duration::from_millis(20);
    const LONG: Duration = Duration::from_secs(20);

    #[tokio::test]
    async fn first_come_first_served_and_never_over_the_limit() {
        let budget = Budget::new(100, 20);
        let first = budget.try_take(Purpose::Buffer, 80).unwrap();
        assert!(budget.try_take(Purpose::Buffer, 1).is_none());
        let order = Arc::new(Mutex::new(Vec::new()));
        let mut tasks = Vec::new();
        for bytes in [70, 1, 5] {
            let (budget, order) = (budget.clone(), order.clone());
            tasks.push(tokio::spawn(async move {
                let grant = budget.take(Purpose::Buffer, bytes, LONG).await.unwrap();
                order.lock().push(bytes);
                drop(grant);
            }));
            tokio::task::yield_now().await;
        }
        assert!(budget.is_short());
        assert!(budget.try_take(Purpose::Buffer, 0).is_none(), "others wait");
        assert!(budget.try_take(Purpose::Read, 20).is_some(), "the reserve is there for reads");
        drop(first);
        for task in tasks {
            task.await.unwrap();
        }
        assert_eq!(*order.lock(), [70, 1, 5]);
        let (used, peak) = budget.usage();
        assert_eq!(used, 0);
        assert!(peak <= 100);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn threads_never_pass_the_limit_and_no_waiter_is_missed() {
        let budget = Budget::new(100, 20);
        let tasks = (0..8).map(|task| {
            let budget = budget.clone();
            tokio::spawn(async move {
                for _ in 0..2000 {
                    let _grant = match budget.try_take(Purpose::Buffer, 30 + task) {
                        Some(grant) => grant,
                        None => budget.take(Purpose::Buffer, 30 + task, LONG).await.unwrap(),
                    };
                    tokio::task::yield_now().await;
                }
            })
        });
        futures::future::try_join_all(tasks).await.unwrap();
        assert!(matches!(budget.usage(), (0, 60..=80)) && !budget.is_short());
    }

    #[tokio::test]
    async fn timed_out_request_leaks_no_memory() {
        let budget = Budget::new(100, 20);
        let grant = budget.try_take(Purpose::Buffer, 80).unwrap();
        assert_eq!(budget.take(Purpose::Buffer, 10, SOON).await.err(), Some(MemoryTimeout));
        assert_eq!(budget.take(Purpose::Buffer, 81, LONG).await.err(), Some(MemoryTimeout), "can never be granted");
        assert!(!budget.is_short());
        drop(grant);
        assert_eq!(budget.usage().0, 0);
        let mut all = budget.take(Purpose::Buffer, 80, SOON).await.unwrap();
        let part = all.split(30);
        drop(all);
        assert_eq!(budget.usage().0, 30);
        let mut sum = MemoryGrant::none(&budget);
        sum.merge(part);
        assert_eq!(sum.bytes(), 30);
        drop(sum);
        assert_eq!(budget.usage().0, 0);
    }

    #[tokio::test]
    async fn lower_limit_causes_shortage_and_higher_limit_serves_waiters() {
        let budget = Budget::new(100, 10);
        let mut held = budget.try_take(Purpose::Buffer, 90).unwrap();
        budget.set_limit(50, 5);
        assert!(budget.is_short() && budget.try_take(Purpose::Spare, 1).is_none());
        let reading = budget.try_take(Purpose::Read, 5).expect("reads can still use the reserve");
        assert!(budget.try_take(Purpose::Read, 1).is_none());
        drop(reading);
        drop(held.split(60));
        assert!(!budget.is_short() && budget.try_take(Purpose::Buffer, 20).is_none());
        let waiting = tokio::spawn({
            let budget = budget.clone();
            async move { budget.take(Purpose::Buffer, 45, LONG).await.map(|grant| grant.bytes()) }
        });
        tokio::task::yield_now().await;
        budget.set_limit(100, 10);
        assert_eq!(waiting.await.unwrap(), Ok(45));
    }

    #[tokio::test]
    async fn concurrent_requests_all_finish_within_the_limit() {
        let budget = Budget::new(1000, 100);
        let tasks: Vec<_> = (0..200u64)
            .map(|n| {
                let budget = budget.clone();
                tokio::spawn(async move {
                    for round in 0..20 {
                        let bytes = 1 + (n * 7 + round * 13) % 400;
                        let grant = budget.take(Purpose::Buffer, bytes, LONG).await.unwrap();
                        tokio::task::yield_now().await;
                        drop(grant);
                    }
                })
            })
            .collect();
        for task in tasks {
            task.await.unwrap();
        }
        let (used, peak) = budget.usage();
        assert_eq!(used, 0);
        assert!(peak <= 900 && peak > 300, "{peak}");
    }
}
