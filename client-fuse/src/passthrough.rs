//! FUSE passthrough: registers local copies with the kernel as backing files.
//!
//! Not here: choosing the files (`lib/vfs/src/local_copies.rs`).
//! Invariant: an inode has one backing file, as long as any handle uses it.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use fuser::{BackingId, FileHandle, ReplyOpen};
use pando_types::InodeId;
use pando_vfs::{LocalCopies, OpenReply};
use parking_lot::Mutex;

use crate::convert::open_flags;

/// The registered backing files.
#[derive(Default)]
pub(crate) struct BackingFiles(Mutex<BackingTable>);

#[derive(Default)]
struct BackingTable {
    inodes: HashMap<InodeId, Weak<BackingId>>,
    handles: HashMap<u64, (InodeId, Arc<BackingId>)>,
}

impl BackingFiles {
    /// Answers an open. If the kernel refuses the copy, the file is read through the page cache.
    pub(crate) fn answer(
        &self,
        reply: ReplyOpen,
        inode: InodeId,
        opened: OpenReply,
        local_copies: Option<&LocalCopies>,
    ) {
        let handle = FileHandle(opened.handle);
        let Some(local_copies) = local_copies else { return reply.opened(handle, open_flags(opened.caching)) };
        // Held until a refusal is recorded: all opens of an inode must get the same answer.
        let mut state = self.0.lock();
        let Some(copy) = local_copies.copy(inode) else {
            drop(state);
            return reply.opened(handle, open_flags(opened.caching));
        };
        let registered = state.inodes.get(&inode).and_then(Weak::upgrade);
        match registered.map_or_else(|| reply.open_backing(copy.file()).map(Arc::new), Ok) {
            Ok(backing) => {
                state.inodes.insert(inode, Arc::downgrade(&backing));
                state.handles.insert(opened.handle, (inode, backing.clone()));
                drop(state);
                reply.opened_passthrough(handle, open_flags(opened.caching), &backing);
            }
            Err(error) => {
                local_copies.refused(inode, &error);
                reply.opened(handle, open_flags(opened.caching));
            }
        }
    }

    /// Forgets a closed handle. The backing file is unregistered with its last handle.
    pub(crate) fn release(&self, handle: u64) {
        let mut state = self.0.lock();
        let Some((inode, backing)) = state.handles.remove(&handle) else { return };
        drop(backing);
        if state.inodes.get(&inode).is_some_and(|registered| registered.strong_count() == 0) {
            state.inodes.remove(&inode);
        }
    }
}
