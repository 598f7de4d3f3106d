//! Tells open files of their locks, so that no write outlives the lock that it was made under.
//!
//! Not here: the rules (`state/fence.rs`), and the locks themselves (`file_locks.rs`).

use std::sync::Arc;

use pando_types::{FsError, InodeId, SessionId};

use crate::file::Files;
use crate::file::handle::HandleId;
use crate::file::open_file::OpenFile;
use crate::file::open_files::LockReclaim;
use crate::file::state::phase::LockFence;

impl Files {
    /// Records that a session holds an exclusive lock on the file, or has held one.
    pub(crate) fn fence(&self, inode: InodeId, session: SessionId, is_held: bool) {
        let fence = LockFence { session, is_held };
        self.table.with(inode, |file| file.with(|state| state.set_fence(fence)));
    }

    pub(crate) fn set_lock_reclaim(&self, reclaim: LockReclaim) {
        assert!(self.reclaim_locks.set(reclaim).is_ok(), "a client has one table of locks");
    }

    /// Records that a later session has reclaimed the file's locks.
    pub(crate) fn move_fence(&self, inode: InodeId, from: SessionId, to: SessionId) {
        self.table.with(inode, |file| file.with(|state| state.move_fence(from, to)));
    }

    /// Asks for the lock of an ended session, which [`Files::check_fence`] would take as lost.
    pub(super) async fn reclaim_fence(&self, file: &OpenFile) -> Result<(), FsError> {
        let has_ended = file.query(|state| state.fence()).is_some_and(|fence| Some(fence) != self.metadata.session());
        match self.reclaim_locks.get() {
            Some(reclaim) if has_ended => reclaim(file.inode).await,
            _ => Ok(()),
        }
    }

    /// Records that a file has no exclusive lock any more, though a program may not know that.
    pub(crate) fn note_lock_end(&self, inode: InodeId, is_released: bool) {
        let Some(file) = self.table.find(inode) else { return };
        self.check_fence(&file).ok();
        if is_released {
            file.with(|state| state.mark_unlocked());
        }
    }

    /// See [`crate::Client::note_first_lock`].
    pub(crate) fn note_first_lock(&self, id: HandleId) {
        let Ok(handle) = self.handle(id) else { return };
        if handle.file.query(|state| state.is_fenced(id)) {
            handle.file.with(|state| state.mark_relocked(id));
        }
    }

    /// Drops the changes that were made under a lost lock. The handles report that error too.
    pub(super) fn check_fence(&self, file: &OpenFile) -> Result<(), FsError> {
        if file.query(|state| state.fence().is_none()) {
            return Ok(());
        }
        let checked = file.with(|state| state.check_fence(self.metadata.session(), self.last_handle()));
        checked.inspect_err(|error| self.failed(file, error))
    }

    /// Ends what a lost lock has left behind, and fetches the writes of the last holder.
    pub(crate) async fn prepare_for_lock(&self, inode: InodeId) -> Result<(), FsError> {
        if let Some(file) = self.table.find(inode)
            && file.query(|state| state.fence().is_some())
        {
            let _commit_lock = file.committing.lock().await;
            self.settle_commit(&file).await?;
            self.reclaim_fence(&file).await?;
            self.check_fence(&file).ok();
        }
        self.refresh(inode).await
    }

    /// Fails while the file has changes that could be committed after another client has its lock.
    pub(crate) async fn commit_before_unlock(self: &Arc<Self>, inode: InodeId) -> Result<(), FsError> {
        let Some(file) = self.table.find(inode).filter(|file| !file.is_clean()) else { return Ok(()) };
        match self.commit(&file).await {
            Err(error) if file.query(|state| !state.is_clean() && state.fence().is_some()) => Err(error),
            // The handles report a loss.
            _ => Ok(()),
        }
    }
}
