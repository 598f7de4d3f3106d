//! Releases the orphans that this client has closed (`orphan_queue.rs`), in batches.

use std::collections::HashSet;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pando_tasks::Worker;
use pando_types::{FsError, InodeId};

use crate::file::open_files::Files;
use crate::file::orphan_queue::SavedOrphan;

/// How often the queue is checked for orphans that another caller could not release.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

impl Files {
    /// Takes the orphans of a predecessor, after its open files are in the table.
    pub(super) fn inherit_orphans(&self) -> Result<(), FsError> {
        for (SavedOrphan(inode), record) in self.mount_state.inherit()? {
            self.orphans.records.lock().insert(inode, record);
            self.lost_name(inode, true);
        }
        Ok(())
    }

    /// Stops keeping the replaced files that `take` removes from the set.
    pub(super) fn end_delay<I: IntoIterator<Item = InodeId>>(&self, take: impl FnOnce(&mut HashSet<InodeId>) -> I) {
        // The set stays locked, so that an orphan is always in the set or in the queue.
        let mut replaced = self.orphans.replaced.lock();
        take(&mut replaced).into_iter().for_each(|inode| self.lost_name(inode, true));
    }

    /// Releases all orphans that are not open, without the usual delays, because a quota is full.
    pub(super) async fn release_held_orphans(&self) {
        self.end_delay(std::mem::take);
        self.orphans.flush(&*self.metadata).await.ok();
    }

    /// A count that rises whenever orphans have been released.
    pub(crate) fn orphan_releases(&self) -> u64 {
        self.orphans.releases.load(Ordering::Relaxed)
    }

    /// Releases all orphans that are not open. Returns whether any was released after
    /// [`Files::orphan_releases`] returned `releases`.
    pub(crate) async fn has_released_since(&self, releases: u64) -> bool {
        self.release_held_orphans().await;
        self.orphan_releases() != releases
    }
}

/// Releases queued orphans until [`Files`] is dropped.
pub(super) async fn run(worker: Worker, files: Weak<Files>) {
    let Some(added) = files.upgrade().map(|f| f.orphans.added.clone()) else { return };
    loop {
        worker.wait(tokio::time::timeout(RELEASE_INTERVAL, added.notified())).await;
        let Some(files) = files.upgrade() else { return };
        worker.round(release_closed(&files)).await;
    }
}

async fn release_closed(files: &Files) -> Result<(), FsError> {
    let settled = files.metadata.settle_removals(&|inode| files.lost_name(inode, true)).await;
    if files.orphans.lock().is_empty() {
        return settled;
    }
    settled.and(files.orphans.flush(&*files.metadata).await)
}
