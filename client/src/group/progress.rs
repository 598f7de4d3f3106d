//! Tells a busy disk or store from one that hangs: the busy one finishes some of its work.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

pub(super) struct WorkProgress {
    stall_max: Duration,
    /// The running operations, and when one last ended or the first began.
    state: Mutex<(usize, Instant)>,
}

/// An operation, until this is dropped.
pub(super) struct RunningWork(Arc<WorkProgress>);

impl WorkProgress {
    pub fn new(stall_max: Duration) -> Arc<WorkProgress> {
        Arc::new(WorkProgress { stall_max, state: Mutex::new((0, Instant::now())) })
    }

    pub fn begin(self: &Arc<Self>) -> RunningWork {
        let (running, since) = &mut *self.state.lock();
        if *running == 0 {
            *since = Instant::now();
        }
        *running += 1;
        RunningWork(self.clone())
    }

    fn time_left(&self) -> Duration {
        let (running, since) = *self.state.lock();
        if running == 0 { self.stall_max } else { self.stall_max.saturating_sub(since.elapsed()) }
    }

    pub fn is_stuck(&self) -> bool {
        self.time_left().is_zero()
    }

    /// Gives up `work` when the operations are stuck.
    pub async fn unless_stuck<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = std::pin::pin!(work);
        loop {
            match tokio::time::timeout(self.time_left(), &mut work).await {
                Ok(result) => return Some(result),
                Err(_) if self.is_stuck() => return None,
                Err(_) => {}
            }
        }
    }
}

impl Drop for RunningWork {
    fn drop(&mut self) {
        let (running, since) = &mut *self.0.state.lock();
        *running -= 1;
        *since = Instant::now();
    }
}
