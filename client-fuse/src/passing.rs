//! Files that the kernel reads from their copies on a local disk by itself (FUSE passthrough), and how others are opened beside them.
//!
//! For mounts on which nobody can write: the client would not learn of what is written to a copy through a mapping. Linux keeps pages of an
//! inode either for itself or for a copy, and EIO is what a program gets for a mix. Invariants: while anybody reads a copy, every open of the
//! inode is told with that copy; a copy is begun with only while no other handle is open, since any may have pages.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pando_client::LocalCopy;
use pando_types::{Errno, InodeId};
use tokio::time::Instant;

use crate::fs::{Caching, OpenReply};
use crate::running::{POLL, RELEASE_TIME_MAX};

/// See the module.
#[derive(Default)]
pub(crate) struct Passing(Mutex<State>);

#[derive(Default)]
struct State {
    inodes: HashMap<InodeId, Handles>,
    handles: HashMap<u64, InodeId>,
    /// The mount was made writable, or the kernel refuses copies: no further one is used.
    is_stopped: bool,
}

#[derive(Default)]
struct Handles {
    count: usize,
    copy: Option<Arc<LocalCopy>>,
}

impl Passing {
    /// How a handle is told to the kernel that would be told like this without copies.
    pub(crate) fn open(
        &self,
        inode: InodeId,
        usual: OpenReply,
        copy: impl FnOnce() -> Option<Arc<LocalCopy>>,
    ) -> OpenReply {
        // Asked without the lock: it looks at a disk.
        let is_unused = self.lock().is_stopped && self.copy(inode).is_none();
        let copy = if is_unused || usual.caching == Caching::DirectReader { None } else { copy() };
        let mut state = self.lock();
        state.handles.insert(usual.handle, inode);
        let may_begin = !state.is_stopped;
        let handles = state.inodes.entry(inode).or_default();
        handles.count += 1;
        if handles.count == 1 && may_begin {
            handles.copy = copy.clone();
        }
        let caching = match (&handles.copy, copy) {
            (None, _) => usual.caching,
            (Some(known), Some(copy)) if Arc::ptr_eq(known, &copy) => Caching::Copy,
            // It has changed meanwhile, or shall be read without any cache.
            (Some(_), _) => Caching::BesideCopy,
        };
        OpenReply { caching, ..usual }
    }

    /// The kernel has refused the first handle on an inode's copy.
    pub(crate) fn refused(&self, inode: InodeId, error: &std::io::Error) {
        let mut state = self.lock();
        state.inodes.entry(inode).and_modify(|handles| handles.copy = None);
        if error.kind() != std::io::ErrorKind::OutOfMemory && !std::mem::replace(&mut state.is_stopped, true) {
            tracing::warn!(
                "the kernel refuses FUSE passthrough ({error}), so the local cache is read more slowly; give the \
                 mount CAP_SYS_ADMIN and a cache folder on a plain disk"
            );
        }
    }

    /// The mount was remounted writable, or the kernel has no passthrough.
    pub(crate) fn stop(&self) {
        self.lock().is_stopped = true;
    }

    /// Returns once a file may be opened for writing. ETXTBSY while a program reads its copy: the
    /// kernel would write to the copy.
    pub(crate) async fn admit_writer(&self, inode: InodeId) -> Result<(), Errno> {
        self.stop();
        let deadline = Instant::now() + RELEASE_TIME_MAX;
        while self.copy(inode).is_some() {
            if Instant::now() >= deadline {
                return Err(Errno::ETXTBSY);
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// The kernel has closed a handle.
    pub(crate) fn close(&self, handle: u64) {
        let mut state = self.lock();
        let Some(inode) = state.handles.remove(&handle) else { return };
        if let Some(handles) = state.inodes.get_mut(&inode) {
            handles.count -= 1;
            if handles.count == 0 {
                state.inodes.remove(&inode);
            }
        }
    }

    /// The copy with which opens of an inode are told.
    pub(crate) fn copy(&self, inode: InodeId) -> Option<Arc<LocalCopy>> {
        self.lock().inodes.get(&inode)?.copy.clone()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
