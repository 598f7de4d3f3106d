//! Decides whether a file lock belongs to a calling thread's process, or to one of its ancestors.
//!
//! Invariant: a caller that is not visible may hold any lock whose holders are not visible.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use pando_client::LockHolder;
use pando_types::InodeId;
use pando_types::file_lock::{Flavour, Lock};
use parking_lot::Mutex;

use crate::calling_thread::{CallingThreads, ThreadId};
use crate::handle_openers::HandleOpeners;
use crate::lock_ledger::LockLedger;

/// It lasts for one request, and inspects no process until it is asked.
pub(crate) struct CallingProgram {
    threads: CallingThreads,
    openers: Arc<HandleOpeners>,
    ledger: Arc<LockLedger>,
    thread: Option<ThreadId>,
    ancestry: OnceLock<Option<Vec<ThreadId>>>,
    /// The process of each inspected thread, if that is running and visible.
    processes: Mutex<HashMap<ThreadId, Option<ThreadId>>>,
}

impl CallingProgram {
    pub(crate) fn new(
        threads: CallingThreads,
        openers: Arc<HandleOpeners>,
        ledger: Arc<LockLedger>,
        thread: Option<ThreadId>,
    ) -> CallingProgram {
        CallingProgram { threads, openers, ledger, thread, ancestry: OnceLock::new(), processes: Mutex::default() }
    }

    fn ancestry(&self) -> Option<&[ThreadId]> {
        self.ancestry.get_or_init(|| self.threads.ancestry(self.thread)).as_deref()
    }

    fn process(&self, thread: ThreadId) -> Option<ThreadId> {
        let find = || self.threads.ancestry(Some(thread))?.first().copied();
        *self.processes.lock().entry(thread).or_insert_with(find)
    }

    /// The running processes that have taken the lock or, for `flock`, have opened its handle.
    fn holders(&self, file: InodeId, lock: &Lock) -> Vec<ThreadId> {
        let mut threads = vec![ThreadId(lock.pid)];
        if lock.flavour == Flavour::Flock {
            let handles = self.ledger.handles(file, lock.owner.id);
            threads.extend(handles.into_iter().filter_map(|handle| self.openers.of(handle)));
        }
        threads.into_iter().filter_map(|thread| self.process(thread)).collect()
    }

    /// Whether one of the processes has more descriptors of the file than they have opened.
    fn has_inherited(&self, ancestry: &[ThreadId], file: InodeId, lock: &Lock) -> bool {
        let descriptors = ancestry.iter().filter_map(|process| self.count_descriptors(*process, file)).max();
        let is_own = |opener: &ThreadId| self.process(*opener).is_some_and(|process| ancestry.contains(&process));
        descriptors.filter(|count| *count > 0).is_some_and(|count| {
            let openers = self.openers.of_other_handles(file, &self.ledger.handles(file, lock.owner.id));
            count > openers.into_iter().filter(is_own).count()
        })
    }

    /// Whether a holder may have inherited this program's mappings.
    pub(crate) fn may_be_ancestor_of_holder(&self, file: InodeId, lock: &Lock) -> bool {
        let Some([process, ..]) = self.ancestry() else { return true };
        let mut ancestries =
            self.holders(file, lock).into_iter().filter_map(|holder| self.threads.ancestry(Some(holder)));
        ancestries.any(|ancestry| ancestry.contains(process))
    }

    fn count_descriptors(&self, process: ThreadId, file: InodeId) -> Option<usize> {
        self.threads.descriptors(Some(process), file).map(|numbers| numbers.len())
    }
}

impl LockHolder for CallingProgram {
    fn may_hold(&self, file: InodeId, lock: &Lock) -> bool {
        let holders = self.holders(file, lock);
        match self.ancestry() {
            None => holders.is_empty(),
            // The lock lives on in an inherited descriptor, as in a job in the background.
            Some(ancestry) if holders.is_empty() => self.has_inherited(ancestry, file, lock),
            Some(ancestry) => holders.iter().any(|holder| ancestry.contains(holder)),
        }
    }

    /// The kernel reports the last close of a file only after it has returned.
    fn has_closed(&self, file: InodeId, lock: &Lock) -> bool {
        let holders = self.holders(file, lock);
        !holders.is_empty()
            && holders.iter().all(|holder| self.count_descriptors(*holder, file) == Some(0))
            && !self.has_inherited(self.ancestry().unwrap_or_default(), file, lock)
    }
}
