//! Frees buffer memory when the budget is used up, and shrinks the budget under memory pressure.
//!
//! Not here: detecting that the host is short of memory (`memory/host.rs`).
//!
//! Invariants:
//! - The tasks end when [`Files`] is dropped.
//! - Whenever a task waits for memory, reclaim tries to free some.
//! - The budget never shrinks below the size that reads and writes need to make progress.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use pando_tasks::Worker;

use crate::file::open_files::{BUFFER_BYTES_MIN, Files, READ_RESERVE, chunk_share};
use crate::memory::host::{self, SampleLog};
use crate::memory::pressure::Level;
use crate::segments::transfers::NEAR_UPLOADS;

/// How many cached bytes are evicted in one step.
const STEP_BYTES: u64 = 4 << 20;
/// How often the budget is checked without a notification.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause before the next attempt when no memory could be freed.
const SHORTAGE_INTERVAL: Duration = Duration::from_millis(50);

/// The idle write buffers that may stay beyond the budget, for the writers that wait for it.
const SPARE_BYTES_MAX: u64 = 16 << 20;

/// Adjusts the budget to the memory pressure on the host. `bytes` is the budget without pressure.
pub(super) async fn follow_pressure(worker: Worker, files: Weak<Files>, bytes: u64, sample_log: Option<SampleLog>) {
    let on_sample = |signals, level: Level| {
        let files = files.upgrade()?;
        *files.lock_signals() = signals;
        files.host_memory_bytes.store(signals.limit_bytes(), std::sync::atomic::Ordering::Relaxed);
        let floor = files.floor_bytes(bytes);
        let total = level.buffer_bytes(bytes, floor);
        let group = files.segments.group();
        let limit = floor.max(total.saturating_sub(group.map_or(0, |group| group.share_buffers(level, total))));
        let is_new_level = files.pressure.send_if_modified(|current| std::mem::replace(current, level) != level);
        if is_new_level {
            tracing::info!(?level, ?signals, "the host's memory: buffers may take {} MiB", total >> 20);
        }
        if is_new_level || (group.is_some() && limit != files.budget.limit()) {
            files.budget.set_limit(limit, limit / READ_RESERVE);
            files.chunks.set_share(chunk_share(limit));
        }
        Some((limit, files.budget.usage().0))
    };
    host::watch_pressure(worker, sample_log, on_sample).await;
}

/// Frees memory whenever the budget is short.
pub(super) async fn run(worker: Worker, files: Weak<Files>) {
    let Some(budget) = files.upgrade().map(|f| f.budget.clone()) else { return };
    let mut last_release = Instant::now();
    let mut interval = IDLE_INTERVAL;
    loop {
        if !budget.is_short() {
            worker.wait(tokio::time::timeout(interval, budget.pressure.notified())).await;
        }
        let Some(files) = files.upgrade() else { return };
        files.release_idle_buffers(&mut last_release).await;
        interval = if files.write_buffers.idle_bytes() > SPARE_BYTES_MAX { SHORTAGE_INTERVAL } else { IDLE_INTERVAL };
        // A shortage is no failure: writers that are faster than the store always have one.
        let must_wait = worker.infallible_round(async { budget.is_short() && !files.free_memory() }).await;
        if must_wait {
            worker.pause(SHORTAGE_INTERVAL).await;
        }
    }
}

impl Files {
    /// The budget under critical pressure: the minimum plus the staging disk's own buffers, but at
    /// most `bytes`.
    pub(super) fn floor_bytes(&self, bytes: u64) -> u64 {
        let staging = self.segments.staging.as_ref().map_or(0, |staging| staging.memory_bytes());
        bytes.min(BUFFER_BYTES_MIN + staging)
    }

    /// Releases the idle write buffers that pass the budget, and those that were long unused.
    async fn release_idle_buffers(&self, last_release: &mut Instant) {
        let free = self.budget.limit().saturating_sub(self.budget.usage().0);
        let mut bytes = self.write_buffers.idle_bytes().saturating_sub(free + SPARE_BYTES_MAX);
        if last_release.elapsed() >= IDLE_INTERVAL {
            *last_release = Instant::now();
            bytes = bytes.max(self.write_buffers.take_unneeded_bytes());
        }
        for _ in 0..bytes.div_ceil(STEP_BYTES) {
            self.write_buffers.release(STEP_BYTES.min(bytes));
            tokio::task::yield_now().await;
        }
    }

    /// Evicts cached chunks, or else starts to upload dirty pages. Returns false if it did neither.
    fn free_memory(self: &Arc<Self>) -> bool {
        if self.chunks.shrink(STEP_BYTES) > 0 {
            return true;
        }
        // The running uploads will free memory. Sealing blocks early would create many small
        // segments.
        let is_uploading = self.uploads.is_full() || self.uploads.running() >= NEAR_UPLOADS as usize;
        if is_uploading && !self.segments.can_spill() {
            return false;
        }
        let dirtiest = self.table.uncommitted().into_iter().max_by_key(|file| file.query(|state| state.dirty_bytes()));
        let Some(file) = dirtiest else { return false };
        let sealed = file.with(|state| state.seal_all());
        let any = !sealed.is_empty();
        self.store_blocks(&file, sealed);
        any
    }
}
