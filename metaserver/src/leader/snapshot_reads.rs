//! Answers a client's reads of snapshots: inodes as they were at the end of a generation.
//!
//! That state is immutable, so intent locks and delegations do not apply. Invariant: a generation
//! is read only after it has ended in this shard.

use pando_engine::IntentLocks;
use pando_engine::keys::slots::Slots;
use pando_engine::kv::any::AnyView;
use pando_engine::read::{self, SnapshotView};
use pando_tasks::run_blocking;
use pando_types::limits::CHANGES_PER_PAGE_MAX;
use pando_types::request::{ChangesPage, ListChanges, Query, Response};
use pando_types::{Errno, FsError, Generation, InodeId};

use super::Leader;
use super::read::run_query;

impl Leader {
    /// Answers a confirmed query about an inode in a snapshot. Fails with ESTALE if the snapshot
    /// was deleted.
    pub fn read_snapshot(&self, generation: Generation, inode: InodeId, query: &Query) -> Result<Response, FsError> {
        let read = |view: &AnyView<'_>, slots: &Slots, _: &IntentLocks| {
            let has_ended = read::generation(view, self.replica.shard)? > generation;
            // This can be slow in a directory that has grown since the snapshot.
            let run =
                || run_blocking(|| run_query(&SnapshotView::new(view, generation), slots, inode, query, |_| Ok(())));
            has_ended.then(run).transpose()
        };
        let answer = self.replica.read_confirmed(inode.slot(), read);
        self.check_snapshot_exists(generation)?;
        answer?.ok_or_else(|| FsError::unavailable("this snapshot is being made"))
    }

    /// Lists the directories that changed between two generations. Fails with ESTALE if the first
    /// generation has no snapshot.
    pub async fn list_changes(&self, request: ListChanges) -> Result<ChangesPage, FsError> {
        let ListChanges { shard, from, to, cursor } = request;
        let read = move |view: &AnyView<'_>| {
            read::changed_directories(view, shard, (from, to), cursor.as_deref(), CHANGES_PER_PAGE_MAX)
        };
        let (directories, cursor) = self.replica.read_long(read).await?;
        self.check_snapshot_exists(from)?;
        Ok(ChangesPage { directories, cursor })
    }

    /// Call after a read: if the snapshot was deleted by then, the read may have missed history.
    fn check_snapshot_exists(&self, generation: Generation) -> Result<(), FsError> {
        match self.replica.summary().snapshots.lack_generation(generation) {
            true => Err(FsError::user(Errno::ESTALE)),
            false => Ok(()),
        }
    }
}
