//! Binds the changes that are made under an exclusive file lock to the session that holds it.
//!
//! A lock is lost only with its session, and the shard refuses the commands of an ended session.
//! Invariant: a fence ends only when its changes are committed or dropped.

use pando_types::{FsError, SessionId};

use crate::file::handle::HandleId;
use crate::file::state::FileState;

#[derive(Debug, Clone, Copy)]
pub(crate) struct LockFence {
    pub(crate) session: SessionId,
    /// False after the last unlock, while changes from before it are uncommitted.
    pub(crate) is_held: bool,
}

pub(crate) fn lost_lock() -> FsError {
    FsError::unavailable("the lock on this file was lost with the mount's session; close the file, and lock it again")
}

impl FileState {
    /// The only session in which the file may be committed.
    pub(crate) fn fence(&self) -> Option<SessionId> {
        self.fence.map(|fence| fence.session)
    }

    pub(crate) fn set_fence(&mut self, fence: LockFence) {
        // A new lock must not let the changes under a lost one through.
        let session = self.fence().unwrap_or(fence.session);
        self.fence = Some(LockFence { session, ..fence });
        self.has_lost_lock = false;
        self.drop_unneeded_fence();
    }

    /// Records that the programs have released their last exclusive lock.
    pub(crate) fn mark_unlocked(&mut self) {
        if let Some(fence) = &mut self.fence {
            fence.is_held = false;
        }
        self.has_lost_lock = false;
        self.drop_unneeded_fence();
    }

    pub(super) fn drop_unneeded_fence(&mut self) {
        if self.is_clean() {
            self.fence.take_if(|fence| !fence.is_held);
        }
    }

    /// Ends the fence if its session has ended, and fails if that drops changes. An active commit
    /// must end first, because it may have been applied in time.
    pub(crate) fn check_fence(&mut self, live: Option<SessionId>, last_handle: HandleId) -> Result<(), FsError> {
        self.drop_unneeded_fence();
        if self.active.is_some() {
            return Ok(());
        }
        let Some(fence) = self.fence.take_if(|fence| Some(fence.session) != live) else { return Ok(()) };
        self.last_fenced_handle = Some(last_handle);
        self.has_lost_lock = fence.is_held;
        if self.is_clean() {
            return Ok(());
        }
        self.discard(lost_lock());
        Err(lost_lock())
    }

    pub(crate) fn check_not_fenced(&self, handle: HandleId) -> Result<(), FsError> {
        if Some(handle) <= self.last_fenced_handle { Err(lost_lock()) } else { self.check_no_lost_lock() }
    }

    pub(crate) fn check_no_lost_lock(&self) -> Result<(), FsError> {
        if self.has_lost_lock { Err(lost_lock()) } else { Ok(()) }
    }
}
