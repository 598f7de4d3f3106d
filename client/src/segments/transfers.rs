//! The window of a client's uploads or downloads: the bytes that may be on their way at once.
//!
//! A far store is as fast as the number of connections to it, until the network or the processor
//! is full. So the window doubles while that raises the rate, and halves while that costs none.
//! The memory budget bounds it from outside, because every transfer holds its memory. Not here:
//! fewer requests to a store that says it is busy (`pando_segments`).
//!
//! Invariant: transfers start in the order in which they ask.

mod policy;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use pando_segments::Store;
use pando_tasks::MachineLimits;
use pando_types::limits::SEGMENT_BYTES_MAX;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use self::policy::WindowPolicy;

/// The uploads and the prefetch requests that keep a near store busy, on a small machine.
pub(crate) const NEAR_UPLOADS: u32 = 8;
pub(crate) const NEAR_FETCHES: u32 = 16;

/// The window counts in this unit, so that small transfers are limited in number too.
const UNIT_BYTES: u64 = 1 << 20;
/// The smallest window holds the largest transfer.
const UNITS_MIN: u32 = (SEGMENT_BYTES_MAX as u64 / UNIT_BYTES) as u32;
/// The first window of a far store is half of the largest, within these limits. They carry over
/// 1 GB/s and 10 GB/s to S3, so a checkpoint does not end before its window has grown.
const UNITS_FIRST_MIN: u32 = 128;
const UNITS_FIRST_MAX: u32 = 1024;

/// Limits the transfers in one direction.
pub(crate) struct TransferWindow {
    free: Semaphore,
    /// The units of one transfer, if that does not depend on its size.
    fixed_units: Option<u32>,
    waiting: AtomicUsize,
    state: Mutex<WindowState>,
}

struct WindowState {
    policy: WindowPolicy,
    /// The units that running transfers hold beyond a window that has shrunk.
    excess: u32,
    running: usize,
}

/// The place of one transfer in the window.
pub(crate) struct TransferPermit {
    window: Arc<TransferWindow>,
    units: u32,
    round: u64,
    began: Instant,
}

/// Counts a transfer as waiting, also if its wait is cancelled.
struct Waiting<'a>(&'a AtomicUsize);

impl TransferWindow {
    pub(crate) fn for_store(store: &Store, bytes_max: u64, near_transfers: u32) -> Arc<TransferWindow> {
        if store.is_far() {
            return TransferWindow::adaptive(bytes_max);
        }
        let by_cores = near_transfers * MachineLimits::of_process().directory_transfer_factor();
        let by_memory = bytes_max / SEGMENT_BYTES_MAX as u64;
        TransferWindow::fixed(by_memory.clamp(near_transfers.into(), by_cores.into()) as u32)
    }

    /// A window that follows the rate, up to `bytes_max`.
    pub(crate) fn adaptive(bytes_max: u64) -> Arc<TransferWindow> {
        let units_max = u32::try_from(bytes_max / UNIT_BYTES).unwrap_or(u32::MAX).max(UNITS_MIN);
        let first = (units_max / 2).clamp(UNITS_FIRST_MIN, UNITS_FIRST_MAX).min(units_max);
        TransferWindow::new(WindowPolicy::new(first, UNITS_MIN..=units_max), None)
    }

    /// A window for a number of transfers of any size. More would not make a disk faster.
    pub(crate) fn fixed(transfers: u32) -> Arc<TransferWindow> {
        TransferWindow::new(WindowPolicy::new(transfers, transfers..=transfers), Some(1))
    }

    fn new(policy: WindowPolicy, fixed_units: Option<u32>) -> Arc<TransferWindow> {
        Arc::new(TransferWindow {
            free: Semaphore::new(policy.limit() as usize),
            fixed_units,
            waiting: AtomicUsize::new(0),
            state: Mutex::new(WindowState { policy, excess: 0, running: 0 }),
        })
    }

    /// Waits for room. The store's deadlines for the earlier transfers limit the wait.
    pub(crate) async fn acquire(self: &Arc<Self>, bytes: u64) -> TransferPermit {
        let units = self.fixed_units.unwrap_or(bytes.div_ceil(UNIT_BYTES).clamp(1, u64::from(UNITS_MIN)) as u32);
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let waiting = Waiting(&self.waiting);
        self.free.acquire_many(units).await.expect("the semaphore is never closed").forget();
        drop(waiting);
        let mut state = self.state.lock();
        state.running += 1;
        TransferPermit { window: self.clone(), units, round: state.policy.round(), began: Instant::now() }
    }

    /// The number of running transfers.
    pub(crate) fn running(&self) -> usize {
        self.state.lock().running
    }

    /// Whether a transfer waits for room.
    pub(crate) fn is_full(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Makes units free, after the window has been brought down to its limit.
    fn release(&self, state: &mut WindowState, units: u32) {
        let dropped = units.min(state.excess);
        state.excess -= dropped;
        self.free.add_permits((units - dropped) as usize);
    }
}

impl TransferPermit {
    /// Ends a transfer that has succeeded. Its time shows the rate only if the window is full.
    pub(crate) fn finish(self) {
        let window = &self.window;
        if !window.is_full() {
            return;
        }
        let mut state = window.state.lock();
        let before = state.policy.limit();
        state.policy.record(self.round, self.units, self.began.elapsed());
        let after = state.policy.limit();
        state.excess += before.saturating_sub(after);
        window.release(&mut state, after.saturating_sub(before));
    }
}

impl Drop for TransferPermit {
    fn drop(&mut self) {
        let mut state = self.window.state.lock();
        state.running -= 1;
        self.window.release(&mut state, self.units);
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::stream::{self, StreamExt};
    use pando_types::limits::STORE_REQUESTS_MAX;

    use super::*;

    const GIB: u64 = 1 << 30;

    /// Moves `total` bytes as S3 does, over a network of `link` bytes a second, while `memory`
    /// holds the transfers that run or wait. Returns the rate, and the most that ran at the end.
    async fn transfer(total: u64, each: u64, memory: u64, link: f64) -> (f64, usize) {
        let window = TransferWindow::adaptive(memory);
        let requests = Semaphore::new(STORE_REQUESTS_MAX);
        let began = Instant::now();
        let one = async |_| {
            let permit = window.acquire(each).await;
            let _request = requests.acquire().await.unwrap();
            tokio::time::sleep(Duration::from_millis(45)).await;
            let running = window.running();
            let rate = (link / running.min(STORE_REQUESTS_MAX) as f64).min(70e6);
            tokio::time::sleep(Duration::from_secs_f64(each as f64 / rate)).await;
            permit.finish();
            running
        };
        let running: Vec<_> =
            stream::iter(0..total / each).map(one).buffer_unordered((memory / each) as usize).collect().await;
        assert_eq!(window.running(), 0);
        let at_the_end = running[running.len() / 2..].iter().max().unwrap();
        (total as f64 / began.elapsed().as_secs_f64(), *at_the_end)
    }

    #[tokio::test(start_paused = true)]
    async fn rate_rises_with_the_memory_to_over_ten_gigabytes_a_second() {
        // Half of a budget of 8 GiB, in the sizes of uploads and of downloads.
        for each in [16 << 20, 4 << 20] {
            let (rate, _) = transfer(100 * GIB, each, 4 * GIB, f64::MAX).await;
            assert!(rate > 10e9, "{rate} in transfers of {each}");
            let (rate, _) = transfer(10 * GIB, each, GIB / 4, f64::MAX).await;
            assert!((0.8e9..3e9).contains(&rate), "{rate} in transfers of {each}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn first_gigabyte_is_faster_with_more_memory() {
        let (small, _) = transfer(GIB, 16 << 20, GIB / 4, f64::MAX).await;
        let (large, _) = transfer(GIB, 16 << 20, GIB, f64::MAX).await;
        assert!(large > 2.0 * small, "{large} and {small}");
    }

    #[tokio::test(start_paused = true)]
    async fn window_shrinks_to_what_a_slow_network_carries() {
        let (rate, running) = transfer(20 * GIB, 4 << 20, 4 * GIB, 100e6).await;
        assert!(rate > 85e6 && running <= 16, "{rate} with {running} transfers");
    }
}
