//! Holds back new requests while a mount is handed over to another process.
//!
//! If the kernel can resend, fuser's threads stop before a request, and the successor gets it
//! again. Otherwise they stop after a request, so that none is read and left unanswered.
//! Invariant: while a closed gate is quiet, no request writes to a file.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use pando_client::mount_state::{MountState, StateRecord};
use parking_lot::{Condvar, Mutex};

use crate::mount_options::loop_threads;
use crate::unanswered::{LatestRequest, OpenRequest};

pub(crate) struct RequestGate {
    state: MountState,
    kernel_resends: AtomicBool,
    is_closed: AtomicBool,
    /// The requests that must end before a hand-over.
    running: AtomicUsize,
    stopped_threads: Mutex<usize>,
    opened: Condvar,
    latest: Mutex<StateRecord>,
}

/// Counts a request as running until it is dropped.
pub(crate) struct RunningRequest {
    gate: Arc<RequestGate>,
    _record: StateRecord,
}

/// Keeps the gate closed until it is dropped.
pub(crate) struct ClosedGate(Arc<RequestGate>);

impl RequestGate {
    pub(crate) fn new(state: MountState) -> Arc<RequestGate> {
        Arc::new(RequestGate {
            state,
            kernel_resends: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            running: AtomicUsize::new(0),
            stopped_threads: Mutex::default(),
            opened: Condvar::new(),
            latest: Mutex::default(),
        })
    }

    pub(crate) fn set_kernel_resends(&self, resends: bool) {
        self.kernel_resends.store(resends, Ordering::Relaxed);
    }

    pub(crate) fn kernel_resends(&self) -> bool {
        self.kernel_resends.load(Ordering::Relaxed)
    }

    /// Call it on fuser's thread before a request. A hand-over need not wait for a request that
    /// `can_run_again`.
    pub(crate) fn enter(self: &Arc<Self>, number: u64, can_run_again: bool) -> Option<RunningRequest> {
        if !self.kernel_resends() {
            self.running.fetch_add(1, Ordering::SeqCst);
            self.save_latest(number);
            return Some(RunningRequest { gate: self.clone(), _record: self.state.add(|| OpenRequest(number)) });
        }
        if can_run_again {
            return None;
        }
        loop {
            // Count first: whoever closes the gate then either sees this request or stops it.
            self.running.fetch_add(1, Ordering::SeqCst);
            let running = RunningRequest { gate: self.clone(), _record: StateRecord::default() };
            if !self.is_closed.load(Ordering::SeqCst) {
                return Some(running);
            }
            drop(running);
            self.wait_until_open();
        }
    }

    /// Call it on fuser's thread before that reads the next request.
    pub(crate) fn leave(&self) {
        if !self.kernel_resends() && self.is_closed.load(Ordering::SeqCst) {
            self.wait_until_open();
        }
    }

    pub(crate) fn save_latest(&self, number: u64) {
        self.state.save(&mut self.latest.lock(), || LatestRequest(number));
    }

    fn wait_until_open(&self) {
        let mut stopped = self.stopped_threads.lock();
        *stopped += 1;
        self.opened.wait_while(&mut stopped, |_| self.is_closed.load(Ordering::SeqCst));
        *stopped -= 1;
    }

    pub(crate) fn close(self: &Arc<Self>) -> ClosedGate {
        let _stopped = self.stopped_threads.lock();
        self.is_closed.store(true, Ordering::SeqCst);
        ClosedGate(self.clone())
    }
}

impl ClosedGate {
    /// Whether the process could end without failing a request.
    pub(crate) fn is_quiet(&self) -> bool {
        let may_end_threads = self.0.kernel_resends() || *self.0.stopped_threads.lock() == loop_threads();
        may_end_threads && self.0.running.load(Ordering::SeqCst) == 0
    }
}

impl Drop for RunningRequest {
    fn drop(&mut self) {
        self.gate.running.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Drop for ClosedGate {
    fn drop(&mut self) {
        let _stopped = self.0.stopped_threads.lock();
        self.0.is_closed.store(false, Ordering::SeqCst);
        self.0.opened.notify_all();
    }
}
