//! The programs that may have stored into the pages of a mapping. The kernel names none of them
//! when it writes the pages back.
//!
//! Invariant: a program that is unknown or has ended counts as the holder of every lock.

use std::sync::{Arc, OnceLock};

use pando_client::{Client, HandleId, LockHolder};
use pando_types::InodeId;
use pando_types::file_lock::Lock;

use super::{KernelRequest, Vfs, WriteArgs};
use crate::calling_program::CallingProgram;

/// Those that have the file open for writing, and their relatives. It finds them only when asked.
struct MappingPrograms {
    fs: Arc<Vfs>,
    pages: WriteArgs,
    openers: OnceLock<Vec<CallingProgram>>,
}

impl MappingPrograms {
    fn openers(&self) -> &[CallingProgram] {
        self.openers.get_or_init(|| {
            let can_write = |handle| self.fs.client.can_write(HandleId(handle));
            let mut threads =
                Vec::from_iter(self.fs.openers.of_file(self.pages.inode, can_write).into_iter().map(Some));
            // A predecessor may have opened this handle.
            threads.push(self.fs.openers.of(self.pages.handle));
            threads.into_iter().map(|thread| self.fs.calling_program(thread)).collect()
        })
    }
}

impl LockHolder for MappingPrograms {
    fn may_hold(&self, file: InodeId, lock: &Lock) -> bool {
        self.openers().iter().any(|opener| opener.may_hold(file, lock) || opener.may_be_ancestor_of_holder(file, lock))
    }

    fn has_closed(&self, file: InodeId, lock: &Lock) -> bool {
        self.openers().iter().all(|opener| opener.has_closed(file, lock))
    }
}

impl KernelRequest {
    /// The client for the write-back of pages. It refuses those of a program that has lost a lock.
    pub(super) fn client_for_pages(&self, pages: WriteArgs) -> Client {
        if !self.client.locks().has_any_exclusive() {
            return self.client.clone();
        }
        self.client.as_lock_holder(Arc::new(MappingPrograms { fs: self.fs.clone(), pages, openers: OnceLock::new() }))
    }
}
