//! Finds out whether a program has lost an exclusive lock. Such a lock can protect any other file,
//! as that of SQLite protects the journal.
//!
//! Not here: which program holds a lock (the front end), and the locked file (`file/fencing.rs`).
//! Invariant: a program that has no such lock never waits for a shard here.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use pando_types::file_lock::Lock;
use pando_types::{FsError, InodeId, SessionId};
use parking_lot::Mutex;

use super::{FileLockState, LockedFile, Locks, confirmation_ttl, has_exclusive};
use crate::file::Metadata;

/// The program that makes a call.
pub trait LockHolder: Send + Sync {
    /// Quick, because it is asked about all locks during an outage.
    fn may_hold(&self, file: InodeId, lock: &Lock) -> bool;
    /// Asked only about a lost lock that the program may hold.
    fn has_closed(&self, file: InodeId, lock: &Lock) -> bool;
}

/// What a file's exclusive locks depend on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LockStanding {
    /// At least one of them is lost.
    Lost,
    HeldBy(SessionId),
}

/// The files that have exclusive locks. Those of the live session need no further check.
#[derive(Default)]
pub(super) struct ExclusiveFiles {
    files: Mutex<BTreeSet<(LockStanding, InodeId)>>,
    has_any: AtomicBool,
}

impl ExclusiveFiles {
    /// Call it after each change of a file's state.
    pub(super) fn update(&self, inode: InodeId, state: &mut FileLockState) {
        let standing = match state.exclusive_locks() {
            [_, true] => Some(LockStanding::Lost),
            [true, false] => state.session.map(LockStanding::HeldBy),
            [false, false] => None,
        };
        if standing == state.standing {
            return;
        }
        let mut files = self.files.lock();
        if let Some(old) = std::mem::replace(&mut state.standing, standing) {
            files.remove(&(old, inode));
        }
        files.extend(standing.map(|new| (new, inode)));
        self.has_any.store(!files.is_empty(), Ordering::Release);
    }

    /// The files whose locks are lost, or belong to another session than `live`.
    fn doubtful(&self, live: Option<SessionId>) -> Vec<InodeId> {
        let files = self.files.lock();
        let is_doubtful = |(standing, _): &&(LockStanding, InodeId)| Some(*standing) != live.map(LockStanding::HeldBy);
        let below = Vec::from_iter(files.iter().take_while(is_doubtful));
        let above = files.iter().rev().take(files.len() - below.len()).take_while(is_doubtful);
        below.into_iter().chain(above).map(|(_, inode)| *inode).collect()
    }
}

impl FileLockState {
    /// The exclusive locks that programs rely on, and that the live session does not hold.
    fn doubtful_locks(&self, live: Option<SessionId>) -> Vec<Lock> {
        let is_live = self.session == live;
        let is_taken_again =
            |lost: &Lock| is_live && self.table.locks().iter().any(|held| held.exclusive && held.owner == lost.owner);
        let lost = self.lost.locks().iter().filter(|lock| !is_taken_again(lock));
        let ended = self.table.locks().iter().filter(|_| !is_live);
        lost.chain(ended).filter(|lock| lock.exclusive && !self.is_unlocking(lock)).copied().collect()
    }
}

impl Locks {
    /// Whether any program has an exclusive lock, or has lost one.
    #[doc(hidden)]
    pub fn has_any_exclusive(&self) -> bool {
        self.exclusive.has_any.load(Ordering::Acquire)
    }

    /// Whether such a lock is lost, or may be.
    #[doc(hidden)]
    pub fn has_any_doubtful(&self) -> bool {
        self.has_any_exclusive()
            && (self.has_silent_shard() || !self.exclusive.doubtful(self.meta.session()).is_empty())
    }

    /// The files on which the program has an exclusive lock, or has lost one.
    #[doc(hidden)]
    pub fn files_locked_by(&self, program: &dyn LockHolder) -> Vec<InodeId> {
        let mut inodes = self.exclusive.doubtful(None);
        inodes.retain(|inode| {
            let locks = self.files.get(inode).map(|file| file.state.lock().doubtful_locks(None));
            locks.is_some_and(|locks| locks.iter().any(|lock| program.may_hold(*inode, lock)))
        });
        inodes
    }

    /// Fails if the program has lost an exclusive lock, and waits while that is unknown.
    pub(crate) async fn check_holder(self: &Arc<Self>, program: &dyn LockHolder) -> Result<(), FsError> {
        let live = self.meta.session().filter(|_| !self.has_silent_shard());
        for inode in self.exclusive.doubtful(live) {
            let Some(file) = self.files.get(&inode).map(|file| file.clone()) else { continue };
            let live = self.meta.session().filter(|_| self.is_confirmed(inode));
            let doubtful = file.state.lock().doubtful_locks(live);
            if doubtful.iter().any(|lock| program.may_hold(inode, lock)) {
                self.settle(&file).await?;
                self.refuse_holder_of_lost(&file, program)?;
            }
        }
        Ok(())
    }

    /// Afterwards the file's exclusive locks are lost, or its shard has lately confirmed them.
    async fn settle(self: &Arc<Self>, file: &LockedFile) -> Result<(), FsError> {
        loop {
            self.reclaim_file(file).await?;
            let is_held = file.with(|state| !state.is_lost && has_exclusive(state.table.locks()));
            if !is_held || self.is_confirmed(file.inode) {
                return Ok(());
            }
            self.confirm(file).await?;
        }
    }

    fn refuse_holder_of_lost(&self, file: &LockedFile, program: &dyn LockHolder) -> Result<(), FsError> {
        let inode = file.inode;
        let lost = file.with(|state| state.doubtful_locks(state.session));
        let is_own = |lock: &&Lock| program.may_hold(inode, lock) && !program.has_closed(inode, lock);
        let Some(Lock { pid, .. }) = lost.iter().find(is_own) else { return Ok(()) };
        let path = self.namespace.path(inode);
        Err(FsError::unavailable(format!(
            "process {pid} has lost its lock on {path}, and can change nothing until it unlocks that file"
        )))
    }

    /// Whether a shard with locks has been silent long enough to end the session.
    fn has_silent_shard(&self) -> bool {
        self.shards.lock().values().any(|confirmed| confirmed.is_none_or(|at| at.elapsed() >= confirmation_ttl()))
    }
}
