//! Releases orphans in batches. An orphan is an inode without a name that the server keeps until
//! this client has closed it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use pando_types::InodeId;
use pando_types::limits::INODES_PER_RECLAIM_MAX;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::file::metadata::Metadata;
use crate::file::open_files::Files;

/// The limit of orphans that wait for their release. Any others are released when the session ends.
const ORPHANS_MAX: usize = 1 << 20;
/// The pause after a failed release.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

/// The closed orphans that wait for their release.
#[derive(Default)]
pub(crate) struct ClosedOrphans {
    waiting: Mutex<Vec<InodeId>>,
    added: Arc<Notify>,
}

impl ClosedOrphans {
    /// Queues an orphan for release.
    pub(crate) fn release(&self, inode: InodeId) {
        let mut waiting = self.lock();
        if waiting.len() < ORPHANS_MAX {
            waiting.push(inode);
            self.added.notify_one();
        }
    }

    /// Releases all queued orphans. Returns false if some could not be released.
    pub(crate) async fn flush(&self, metadata: &dyn Metadata) -> bool {
        let mut all = std::mem::take(&mut *self.lock());
        all.sort_by_key(|inode| metadata.shard(*inode));
        let mut left = Vec::new();
        for shard in all.chunk_by(|a, b| metadata.shard(*a) == metadata.shard(*b)) {
            for batch in shard.chunks(INODES_PER_RECLAIM_MAX) {
                if let Err(error) = metadata.release_orphans(batch.to_vec()).await {
                    tracing::debug!(%error, "closed orphans could not be released yet");
                    left.extend_from_slice(batch);
                }
            }
        }
        let done = left.is_empty();
        self.lock().extend(left);
        done
    }

    fn lock(&self) -> MutexGuard<'_, Vec<InodeId>> {
        self.waiting.lock()
    }
}

/// Releases queued orphans until [`Files`] is dropped.
pub(super) async fn run(files: Weak<Files>) {
    let Some(added) = files.upgrade().map(|f| f.orphans.added.clone()) else { return };
    loop {
        let _ = tokio::time::timeout(RELEASE_INTERVAL, added.notified()).await;
        let Some(files) = files.upgrade() else { return };
        let any = !files.orphans.lock().is_empty();
        if any && !files.orphans.flush(&*files.metadata).await {
            tokio::time::sleep(RELEASE_INTERVAL).await;
        }
    }
}
