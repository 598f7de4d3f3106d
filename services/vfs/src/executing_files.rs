//! The files that are being executed through the mount.
//!
//! The kernel refuses to open a running program for writing, but it sends `O_TRUNC` with the open,
//! before that check. Without this table the caller would get ETXTBSY, but the file would be
//! emptied and the program would die at its next page fault.
//! Invariant: an inode is in the table as long as a handle that executes it is open.

use std::collections::HashMap;

use ahash::RandomState;
use pando_types::{Errno, InodeId};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits::{POLL_INTERVAL, RELEASE_TIME_MAX};

/// The flag of an open by exec (`__FMODE_EXEC` in Linux).
pub(crate) const FMODE_EXEC: i32 = 0x20;

/// The inode of each handle that was opened by exec.
#[derive(Default)]
pub(crate) struct ExecutingFiles(Mutex<HashMap<u64, InodeId, RandomState>>);

impl ExecutingFiles {
    /// Records a handle if its open flags show an exec.
    pub(crate) fn opened(&self, handle: u64, inode: InodeId, flags: i32) {
        if flags & FMODE_EXEC != 0 {
            self.0.lock().insert(handle, inode);
        }
    }

    pub(crate) fn released(&self, handle: u64) {
        self.0.lock().remove(&handle);
    }

    /// Fails with ETXTBSY if the file is still being executed after a short wait.
    pub(crate) async fn may_truncate(&self, inode: InodeId) -> Result<(), Errno> {
        let deadline = Instant::now() + RELEASE_TIME_MAX;
        while self.0.lock().values().any(|executing| *executing == inode) {
            if Instant::now() >= deadline {
                return Err(Errno::ETXTBSY);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn truncation_is_refused_until_the_program_ends() {
        let executing = ExecutingFiles::default();
        executing.opened(1, InodeId(7), FMODE_EXEC);
        executing.opened(2, InodeId(8), 0);
        assert_eq!(executing.may_truncate(InodeId(7)).await, Err(Errno::ETXTBSY));
        assert_eq!(executing.may_truncate(InodeId(8)).await, Ok(()), "the file is only read");
        let end = async {
            tokio::time::sleep(RELEASE_TIME_MAX / 2).await;
            executing.released(1);
        };
        let (truncated, ()) = tokio::join!(executing.may_truncate(InodeId(7)), end);
        assert_eq!(truncated, Ok(()), "the release arrives during the wait");
    }
}
