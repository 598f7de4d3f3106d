//! Unlocks that wait, because the file's data cannot be committed or its shard does not answer.
//!
//! Invariant: the shard gets a file's delayed unlocks before any later lock.

use std::sync::Arc;
use std::time::Duration;

use pando_metaclient::mount_state::{Saved, StateKind, StateRecord};
use pando_types::file_lock::Lock;
use pando_types::limits::LOCKS_PER_FILE_MAX;
use pando_types::{Errno, ErrorKind, FsError, InodeId};
use serde::{Deserialize, Serialize};

use super::{FileLockState, LockedFile, Locks};

/// Other clients may be waiting for the lock, but each failed commit is a line in the log.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

pub(super) struct DelayedUnlock {
    range: Lock,
    _record: StateRecord,
}

#[derive(Serialize, Deserialize)]
struct SavedUnlock {
    inode: InodeId,
    range: Lock,
}

impl Saved for SavedUnlock {
    const KIND: StateKind = StateKind::DelayedUnlock;
}

impl FileLockState {
    /// Whether its program has released all of this lock.
    pub(super) fn is_unlocking(&self, lock: &Lock) -> bool {
        self.delayed.iter().any(|DelayedUnlock { range, .. }| {
            (range.owner, range.flavour) == (lock.owner, lock.flavour)
                && range.start <= lock.start
                && lock.end <= range.end
        })
    }
}

impl Locks {
    /// Releases a range at the shard, now or as soon as possible. The caller holds `requesting`.
    pub(super) async fn release_or_delay(&self, file: &Arc<LockedFile>, range: Lock) -> Result<(), FsError> {
        let inode = file.inode;
        let delayed = file.with(|state| state.delayed.len());
        if delayed >= LOCKS_PER_FILE_MAX {
            return Err(FsError::user(Errno::ENOLCK));
        }
        if delayed == 0 {
            match self.release_at_shard(inode, file, range).await {
                Err(error) if error.kind == ErrorKind::Unavailable => {
                    tracing::warn!(%inode, %error, "a file stays locked until its data and its unlock have arrived");
                }
                result => return result,
            }
        }
        let _record = self.meta.mount_state().add(|| SavedUnlock { inode, range });
        self.delay(file.clone(), DelayedUnlock { range, _record });
        Ok(())
    }

    pub(super) fn inherit_unlocks(&self) -> Result<(), FsError> {
        for (SavedUnlock { inode, range }, _record) in self.meta.mount_state().inherit()? {
            self.delay(self.file(inode), DelayedUnlock { range, _record });
        }
        Ok(())
    }

    fn delay(&self, file: Arc<LockedFile>, unlock: DelayedUnlock) {
        let count = file.with(|state| {
            state.delayed.push_back(unlock);
            state.delayed.len()
        });
        if count > 1 {
            return;
        }
        let locks = self.this.clone();
        self.workers.spawn("delayed-unlock", async move {
            loop {
                tokio::time::sleep(RETRY_PAUSE).await;
                let Some(locks) = locks.upgrade() else { return };
                let _requesting = file.requesting.lock().await;
                if locks.send_delayed(&file).await.is_ok() {
                    return locks.remove_if_unused(file.inode, &file);
                }
            }
        });
    }

    /// The caller holds `requesting`.
    pub(super) async fn send_delayed(&self, file: &LockedFile) -> Result<(), FsError> {
        while let Some(range) = file.with(|state| state.delayed.front().map(|unlock| unlock.range)) {
            match self.release_at_shard(file.inode, file, range).await {
                Err(error) if error.kind != ErrorKind::User => return Err(error),
                Err(error) => tracing::warn!(inode = %file.inode, %error, "the shard refuses to unlock a file"),
                Ok(()) => {}
            }
            file.with(|state| state.delayed.pop_front());
        }
        Ok(())
    }
}
