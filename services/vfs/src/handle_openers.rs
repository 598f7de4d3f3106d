//! The threads that have opened the file handles. An `flock` belongs to all who share its handle,
//! and so does a mapping.
//!
//! Invariant: each handle that allows a writable mapping has an entry, also after a take-over. The
//! opener of a predecessor's other handles is unknown.

use ahash::RandomState;
use dashmap::DashMap;
use pando_client::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_client::{InheritedHandle, OpenMode};
use pando_types::{FsError, InodeId};
use serde::{Deserialize, Serialize};

use crate::calling_thread::{CallingThreads, ThreadId};

/// No thread has this id.
const UNKNOWN: ThreadId = ThreadId(0);

pub(crate) struct HandleOpeners {
    state: MountState,
    by_handle: DashMap<u64, HandleOpener, RandomState>,
}

struct HandleOpener {
    file: InodeId,
    thread: ThreadId,
    mapping: MappingUse,
    record: StateRecord,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MappingUse {
    Impossible,
    Possible,
    /// There has been a page fault, so the opener's process has replaced its thread.
    Seen,
}

#[derive(Serialize, Deserialize)]
struct SavedOpener {
    handle: u64,
    thread: u32,
}

impl Saved for SavedOpener {
    const KIND: StateKind = StateKind::HandleOpener;
}

fn allows_writable_mapping(mode: OpenMode) -> bool {
    mode.read && mode.write
}

impl HandleOpeners {
    pub(crate) fn new(state: MountState) -> HandleOpeners {
        HandleOpeners { state, by_handle: DashMap::default() }
    }

    pub(crate) fn inherit(&self, handles: &[InheritedHandle]) -> Result<(), FsError> {
        for handle in handles.iter().filter(|handle| allows_writable_mapping(handle.mode)) {
            let record = StateRecord::default();
            let opener = HandleOpener { file: handle.inode, thread: UNKNOWN, mapping: MappingUse::Possible, record };
            self.by_handle.insert(handle.id.0, opener);
        }
        for (SavedOpener { handle, thread }, record) in self.state.inherit()? {
            if let Some(mut opener) = self.by_handle.get_mut(&handle) {
                opener.thread = ThreadId(thread);
                opener.record = record;
            }
        }
        Ok(())
    }

    pub(crate) fn opened(&self, handle: u64, file: InodeId, mode: OpenMode, thread: Option<ThreadId>) {
        let thread = thread.unwrap_or(UNKNOWN);
        let mut opener = HandleOpener { file, thread, mapping: MappingUse::Impossible, record: StateRecord::default() };
        if allows_writable_mapping(mode) {
            opener.mapping = MappingUse::Possible;
            opener.record = self.state.add(|| SavedOpener { handle, thread: thread.0 });
        }
        self.by_handle.insert(handle, opener);
    }

    /// A mapping often outlives the thread that has made it. Finding that thread's process is too
    /// slow for every open. If the thread has ended already, the one that uses the mapping counts.
    pub(crate) fn note_page_fault(&self, handle: u64, faulting: Option<ThreadId>, threads: &CallingThreads) {
        let is_first = |opener: &HandleOpener| opener.mapping == MappingUse::Possible;
        let Some(thread) = self.by_handle.get(&handle).filter(|opener| is_first(opener)).map(|opener| opener.thread)
        else {
            return;
        };
        let ancestry = threads.ancestry(Some(thread)).or_else(|| threads.ancestry(faulting));
        let process = ancestry.and_then(|ancestry| ancestry.first().copied()).unwrap_or(thread);
        if let Some(mut opener) = self.by_handle.get_mut(&handle) {
            opener.thread = process;
            opener.mapping = MappingUse::Seen;
            self.state.save(&mut opener.record, || SavedOpener { handle, thread: process.0 });
        }
    }

    pub(crate) fn released(&self, handle: u64) {
        self.by_handle.remove(&handle);
    }

    pub(crate) fn of(&self, handle: u64) -> Option<ThreadId> {
        self.by_handle.get(&handle).map(|opener| opener.thread)
    }

    /// The opener of each handle of a file, except of `excluded`. It visits all handles.
    pub(crate) fn of_other_handles(&self, file: InodeId, excluded: &[u64]) -> Vec<ThreadId> {
        let others = self.by_handle.iter().filter(|opener| opener.file == file && !excluded.contains(opener.key()));
        others.map(|opener| opener.thread).collect()
    }

    /// The same for the handles that allow a writable mapping.
    pub(crate) fn of_mappings(&self, file: InodeId) -> Vec<ThreadId> {
        let mappable =
            self.by_handle.iter().filter(|opener| opener.file == file && opener.mapping != MappingUse::Impossible);
        mappable.map(|opener| opener.thread).collect()
    }
}
