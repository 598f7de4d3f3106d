//! Binds the changes that are made under an exclusive file lock to the session that holds it.
//!
//! A lock is lost only with its session, and the shard refuses the commands of an ended session.
//! Invariant: a fence ends only when its changes are committed or dropped.

use pando_metaclient::Precondition;
use pando_types::{FsError, SessionId};

use crate::file::handle::HandleId;
use crate::file::state::FileState;
use crate::file::state::phase::{Fencing, LockFence};

/// What is known of the program that changes a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FencedCaller {
    Unknown,
    /// It has lost no exclusive lock.
    Checked,
}

impl FencedCaller {
    /// The caller whose precondition has just held.
    pub(crate) fn after(precondition: &Precondition) -> FencedCaller {
        if precondition.has_check() { FencedCaller::Checked } else { FencedCaller::Unknown }
    }
}

pub(crate) fn lost_lock() -> FsError {
    FsError::unavailable("the lock on this file was lost with the mount's session; close the file, and lock it again")
}

impl FileState {
    /// The only session in which the file may be committed.
    pub(crate) fn fence(&self) -> Option<SessionId> {
        self.fencing.fence.map(|fence| fence.session)
    }

    /// What a successor cannot learn from the locks that this client still holds.
    pub(crate) fn fencing_to_save(&self) -> Option<Fencing> {
        let may_be_lost = self.fence().is_some() && !self.is_clean();
        (may_be_lost || self.fencing.last_fenced_handle.is_some()).then(|| self.fencing.clone())
    }

    pub(crate) fn inherit_fencing(&mut self, fencing: Fencing) {
        self.fencing = fencing;
    }

    pub(crate) fn set_fence(&mut self, fence: LockFence) {
        if !fence.is_held && (self.fencing.has_lost_lock || self.fence().is_some()) {
            return;
        }
        // A new lock must not let the changes under a lost one through.
        let session = self.fence().unwrap_or(fence.session);
        self.fencing.fence = Some(LockFence { session, ..fence });
        self.fencing.has_lost_lock = false;
        self.drop_unneeded_fence();
    }

    pub(crate) fn move_fence(&mut self, from: SessionId, to: SessionId) {
        if let Some(fence) = self.fencing.fence.as_mut().filter(|fence| fence.session == from) {
            fence.session = to;
        }
    }

    /// Records that the programs have released their last exclusive lock.
    pub(crate) fn mark_unlocked(&mut self) {
        if let Some(fence) = &mut self.fencing.fence {
            fence.is_held = false;
        }
        self.fencing.has_lost_lock = false;
        self.drop_unneeded_fence();
    }

    pub(super) fn drop_unneeded_fence(&mut self) {
        if self.is_clean() {
            self.fencing.fence.take_if(|fence| !fence.is_held);
        }
    }

    /// Ends the fence if its session has ended, and fails if that drops changes. An active commit
    /// must end first, because it may have been applied in time.
    pub(crate) fn check_fence(&mut self, live: Option<SessionId>, last_handle: HandleId) -> Result<(), FsError> {
        self.drop_unneeded_fence();
        if self.active.is_some() {
            return Ok(());
        }
        let Some(fence) = self.fencing.fence.take_if(|fence| Some(fence.session) != live) else { return Ok(()) };
        self.fencing.last_fenced_handle = Some(last_handle);
        self.fencing.relocked_handles.clear();
        self.fencing.has_lost_lock = fence.is_held;
        if self.is_clean() {
            return Ok(());
        }
        self.discard(lost_lock());
        Err(lost_lock())
    }

    pub(crate) fn is_fenced(&self, handle: HandleId) -> bool {
        Some(handle) <= self.fencing.last_fenced_handle && !self.fencing.relocked_handles.contains(&handle)
    }

    /// Lets a handle write again. Call it when a program that had no lock on the file takes one.
    pub(crate) fn mark_relocked(&mut self, handle: HandleId) {
        self.fencing.relocked_handles.insert(handle);
    }

    pub(crate) fn check_not_fenced(&self, handle: HandleId, caller: FencedCaller) -> Result<(), FsError> {
        if self.is_fenced(handle) { Err(lost_lock()) } else { self.check_no_lost_lock(caller) }
    }

    pub(crate) fn check_no_lost_lock(&self, caller: FencedCaller) -> Result<(), FsError> {
        if self.fencing.has_lost_lock && caller == FencedCaller::Unknown { Err(lost_lock()) } else { Ok(()) }
    }
}
