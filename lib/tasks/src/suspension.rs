//! Stops all tasks of one supervisor at their next await, as SIGSTOP stops a process.
//!
//! The simulation freezes a client with it. A client that is never resumed has crashed.
//! Invariant: a suspended task is kept, so none of its destructors runs.

use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct Suspension {
    is_suspended: AtomicBool,
    waiting: Mutex<Vec<Waker>>,
}

impl Suspension {
    pub fn set(&self, is_suspended: bool) {
        self.is_suspended.store(is_suspended, Ordering::Relaxed);
        let waiting = std::mem::take(&mut *self.waiting.lock());
        waiting.into_iter().for_each(Waker::wake);
    }

    pub fn poll_running(&self, context: &Context<'_>) -> Poll<()> {
        if !self.is_suspended.load(Ordering::Relaxed) {
            return Poll::Ready(());
        }
        let mut waiting = self.waiting.lock();
        // `set` may have taken the wakers since the first check.
        if !self.is_suspended.load(Ordering::Relaxed) {
            return Poll::Ready(());
        }
        waiting.push(context.waker().clone());
        Poll::Pending
    }
}
