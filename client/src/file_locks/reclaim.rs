//! Takes a file's locks into a new session, after an outage has ended the one that held them.
//!
//! The shard agrees unless another client has locked the file since.
//! Invariant: locks that a program may have seen as lost stay lost.

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::{self, TryStreamExt};
use pando_metaclient::BootInstant;
use pando_types::{ErrorKind, FsError, InodeId, SessionId};

use super::{FileLockState, HAND_BACK_MAX, LockedFile, Locks, SavedLocks};

impl Locks {
    /// Afterwards the file's locks belong to the live session, or are lost.
    #[doc(hidden)]
    pub async fn reclaim(&self, inode: InodeId) -> Result<(), FsError> {
        let Some(file) = self.files.get(&inode).map(|file| file.clone()) else { return Ok(()) };
        self.reclaim_file(&file).await
    }

    /// The same for all locks of a predecessor.
    pub(crate) async fn reclaim_inherited(&self, inherited: &[SavedLocks]) -> Result<(), FsError> {
        let inodes = stream::iter(Vec::from_iter(inherited.iter().map(|saved| Ok(saved.inode))));
        inodes.try_for_each_concurrent(HAND_BACK_MAX, |inode| self.reclaim(inode)).await
    }

    pub(super) async fn reclaim_file(&self, file: &LockedFile) -> Result<(), FsError> {
        while self.ended_session(file).is_some() {
            self.ask_shard(file).await?;
        }
        Ok(())
    }

    fn ask_shard<'a>(&'a self, file: &'a LockedFile) -> BoxFuture<'a, Result<(), FsError>> {
        Box::pin(async move {
            // Not `requesting`: its holder may be waiting for a commit, which waits for this.
            let _reclaiming = file.reclaiming.lock().await;
            let Some(earlier) = self.ended_session(file) else { return Ok(()) };
            let reclaimed = self.meta.reclaim_locks(file.inode, earlier).await?;
            file.with(|state| {
                if state.is_lost || state.session != Some(earlier) {
                    return;
                }
                let Some(session) = reclaimed else { return state.lose() };
                state.session = Some(session);
                self.open_files.move_fence(file.inode, earlier, session);
            });
            Ok(())
        })
    }

    /// The session of the file's locks, if it has ended and the shard has not been asked yet.
    fn ended_session(&self, file: &LockedFile) -> Option<SessionId> {
        let state = file.state.lock();
        state.session.filter(|session| !state.is_lost && Some(*session) != self.meta.session())
    }

    /// After a shard's long silence, checks that this client is still the file's home.
    pub(super) async fn confirm(self: &Arc<Self>, file: &LockedFile) -> Result<(), FsError> {
        self.reclaim_file(file).await?;
        let session = self.meta.session();
        let sent = BootInstant::now();
        match self.meta.renew_session(file.inode).await {
            Ok(()) => self.watch_shard(self.meta.shard(file.inode), Some(sent)),
            Err(error) if error.kind != ErrorKind::Stale => return Err(error),
            Err(_) if session.is_some() && session == self.meta.session() => file.with(FileLockState::lose),
            // The session has ended, so the caller's next round reclaims the locks.
            Err(_) => {}
        }
        Ok(())
    }
}
