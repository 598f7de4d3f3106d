//! The queue of orphans to release. An orphan is an inode without a name that the server keeps
//! until this client has closed it.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pando_metaclient::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_types::limits::INODES_PER_RECLAIM_MAX;
use pando_types::{FsError, InodeId};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::file::metadata::Metadata;

/// The limit of orphans that wait for their release. Any others are released when the session ends.
const ORPHANS_MAX: usize = 1 << 20;
/// A shard that is down delays the orphans of the others for this long.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(30);

/// The closed orphans that wait for their release.
#[derive(Default)]
pub(crate) struct ClosedOrphans {
    waiting: Mutex<Vec<InodeId>>,
    pub(super) added: Arc<Notify>,
    /// The files that renames have replaced, and that are kept for a moment.
    pub(super) replaced: Mutex<HashSet<InodeId>>,
    /// Held while orphans are being released.
    releasing: tokio::sync::Mutex<()>,
    /// The number of releases so far.
    pub(super) releases: AtomicU64,
    /// One for each orphan that is not released yet, open or closed.
    pub(super) records: Mutex<HashMap<InodeId, StateRecord>>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SavedOrphan(pub(super) InodeId);

impl Saved for SavedOrphan {
    const KIND: StateKind = StateKind::Orphan;
}

impl ClosedOrphans {
    pub(super) fn save(&self, state: &MountState, inode: InodeId) {
        if state.is_enabled() {
            self.records.lock().entry(inode).or_insert_with(|| state.add(|| SavedOrphan(inode)));
        }
    }

    /// Queues an orphan for release.
    pub(crate) fn release(&self, inode: InodeId) {
        let mut waiting = self.lock();
        if waiting.len() < ORPHANS_MAX {
            waiting.push(inode);
            self.added.notify_one();
        } else {
            self.records.lock().remove(&inode);
        }
    }

    /// Releases all queued orphans. Those that fail stay in the queue.
    pub(crate) async fn flush(&self, metadata: &dyn Metadata) -> Result<(), FsError> {
        let _releasing = self.releasing.lock().await;
        // The queue keeps them until the end, because the caller may be cancelled.
        let mut all = self.lock().clone();
        all.sort_by_key(|inode| metadata.shard(*inode));
        let mut left = Vec::new();
        let mut result = Ok(());
        for shard in all.chunk_by(|a, b| metadata.shard(*a) == metadata.shard(*b)) {
            for batch in shard.chunks(INODES_PER_RECLAIM_MAX) {
                let released = timeout(RELEASE_TIME_MAX, metadata.release_orphans(batch.to_vec())).await;
                if let Err(error) = released.unwrap_or_else(|_| Err(FsError::unavailable("a shard does not answer"))) {
                    result = Err(error);
                    left.extend_from_slice(batch);
                    continue;
                }
                for inode in batch {
                    self.records.lock().remove(inode);
                }
            }
        }
        self.releases.fetch_add(u64::from(left.len() < all.len()), Ordering::Relaxed);
        self.lock().splice(..all.len(), left);
        result
    }

    pub(crate) fn is_releasing(&self) -> bool {
        self.releasing.try_lock().is_err()
    }

    /// Whether the servers keep any file for this client that it may have closed.
    pub(crate) fn is_holding(&self) -> bool {
        let is_replacing = !self.replaced.lock().is_empty();
        is_replacing || !self.lock().is_empty()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Vec<InodeId>> {
        self.waiting.lock()
    }
}
