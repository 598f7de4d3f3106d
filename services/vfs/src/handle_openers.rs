//! The threads that have opened the file handles. An `flock` belongs to all who share its handle.
//!
//! Invariant: the opener of a handle that a predecessor has opened is unknown.

use ahash::RandomState;
use dashmap::DashMap;
use pando_types::InodeId;

use crate::calling_thread::ThreadId;

#[derive(Default)]
pub(crate) struct HandleOpeners(DashMap<u64, (InodeId, ThreadId), RandomState>);

impl HandleOpeners {
    pub(crate) fn opened(&self, handle: u64, file: InodeId, thread: Option<ThreadId>) {
        if let Some(thread) = thread {
            self.0.insert(handle, (file, thread));
        }
    }

    pub(crate) fn released(&self, handle: u64) {
        self.0.remove(&handle);
    }

    pub(crate) fn of(&self, handle: u64) -> Option<ThreadId> {
        self.0.get(&handle).map(|entry| entry.1)
    }

    /// The opener of each selected handle of a file. It visits all handles.
    pub(crate) fn of_file(&self, file: InodeId, is_selected: impl Fn(u64) -> bool) -> Vec<ThreadId> {
        let selected = self.0.iter().filter(|entry| entry.0 == file && is_selected(*entry.key()));
        selected.map(|entry| entry.1).collect()
    }
}
