//! The kernel's own handles on local copies: one for each inode, as long as anybody reads the copy.
//!
//! Not here: which files are read so (`passing.rs`).

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use fuser::{BackingId, FileHandle, ReplyOpen};
use pando_types::InodeId;

use crate::convert::open_flags;
use crate::fs::OpenReply;
use crate::passing::Passing;

/// See the module.
#[derive(Default)]
pub(crate) struct Backings(Mutex<State>);

#[derive(Default)]
struct State {
    inodes: HashMap<InodeId, Weak<BackingId>>,
    handles: HashMap<u64, (InodeId, Arc<BackingId>)>,
}

impl Backings {
    /// Answers an open. If the kernel refuses the copy, the file is read through the page cache.
    pub(crate) fn answer(&self, reply: ReplyOpen, inode: InodeId, opened: OpenReply, passing: Option<&Passing>) {
        let handle = FileHandle(opened.handle);
        let Some(passing) = passing else { return reply.opened(handle, open_flags(opened.caching)) };
        // Held until a refusal is recorded: all opens of an inode must get the same answer.
        let mut state = self.lock();
        let Some(copy) = passing.copy(inode) else {
            drop(state);
            return reply.opened(handle, open_flags(opened.caching));
        };
        let known = state.inodes.get(&inode).and_then(Weak::upgrade);
        match known.map_or_else(|| reply.open_backing(copy.file()).map(Arc::new), Ok) {
            Ok(backing) => {
                state.inodes.insert(inode, Arc::downgrade(&backing));
                state.handles.insert(opened.handle, (inode, backing.clone()));
                drop(state);
                reply.opened_passthrough(handle, open_flags(opened.caching), &backing);
            }
            Err(error) => {
                passing.refused(inode, &error);
                reply.opened(handle, open_flags(opened.caching));
            }
        }
    }

    /// The kernel has closed a handle.
    pub(crate) fn release(&self, handle: u64) {
        let mut state = self.lock();
        let Some((inode, backing)) = state.handles.remove(&handle) else { return };
        drop(backing);
        if state.inodes.get(&inode).is_some_and(|known| known.strong_count() == 0) {
            state.inodes.remove(&inode);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
