//! Decides whether a file lock belongs to a calling thread's process, or to one of its ancestors.
//!
//! Invariant: a caller that is not visible may hold any lock whose taker is not visible.

use std::collections::HashMap;
use std::sync::OnceLock;

use pando_client::LockHolder;
use pando_types::InodeId;
use pando_types::file_lock::Lock;
use parking_lot::Mutex;

use crate::calling_thread::{CallingThreads, ThreadId};

/// It lasts for one request, and inspects no process until it is asked.
pub(crate) struct CallingProgram {
    threads: CallingThreads,
    thread: Option<ThreadId>,
    ancestry: OnceLock<Option<Vec<ThreadId>>>,
    /// Whether the processes that have taken locks are visible.
    takers: Mutex<HashMap<u32, bool>>,
}

impl CallingProgram {
    pub(crate) fn new(threads: CallingThreads, thread: Option<ThreadId>) -> CallingProgram {
        CallingProgram { threads, thread, ancestry: OnceLock::new(), takers: Mutex::default() }
    }

    fn ancestry(&self) -> Option<&[ThreadId]> {
        self.ancestry.get_or_init(|| self.threads.ancestry(self.thread)).as_deref()
    }

    fn is_taker_visible(&self, lock: &Lock) -> bool {
        let is_visible = || self.threads.ancestry(Some(ThreadId(lock.pid))).is_some();
        *self.takers.lock().entry(lock.pid).or_insert_with(is_visible)
    }

    fn has_open(&self, process: ThreadId, file: InodeId) -> Option<bool> {
        self.threads.descriptors(Some(process), file).map(|numbers| !numbers.is_empty())
    }
}

impl LockHolder for CallingProgram {
    fn may_hold(&self, file: InodeId, lock: &Lock) -> bool {
        match (self.ancestry(), self.is_taker_visible(lock)) {
            (None, is_taker_visible) => !is_taker_visible,
            (Some(ancestry), true) => ancestry.contains(&ThreadId(lock.pid)),
            // The lock lives on in an inherited descriptor, as after `flock 9` in a shell.
            (Some(ancestry), false) => ancestry.iter().any(|process| self.has_open(*process, file) == Some(true)),
        }
    }

    /// The kernel reports the last close of a file only after it has returned.
    fn has_closed(&self, file: InodeId, lock: &Lock) -> bool {
        let mut ancestry = self.ancestry().unwrap_or_default().iter();
        self.has_open(ThreadId(lock.pid), file) == Some(false)
            && !ancestry.any(|process| self.has_open(*process, file) == Some(true))
    }
}
