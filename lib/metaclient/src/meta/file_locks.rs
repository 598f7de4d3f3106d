//! Calls about file locks (flock, fcntl). Not here: the locks that a client grants locally.

use pando_types::file_lock::{Lock, LockChange, LockReply};
use pando_types::request::{FindBlocker, KeepAlive, ReadLockHost};
use pando_types::{Command, FsError, InodeId, Reply, SessionId};

use super::Meta;
use crate::retry::across_merges;

impl Meta {
    /// The id of the live session, which owns this client's file locks and delegations.
    #[doc(hidden)]
    pub fn session(&self) -> Option<SessionId> {
        self.connection().sessions.live().map(|session| session.id)
    }

    fn live_session(&self) -> Result<SessionId, FsError> {
        self.session().ok_or_else(|| FsError::stale("the session of this client has ended"))
    }

    /// Asks the file's shard for a lock.
    #[doc(hidden)]
    pub async fn take_lock(&self, inode: InodeId, wanted: Lock) -> Result<LockReply, FsError> {
        self.calls.change(inode.slot(), Command::Lock { inode, change: LockChange::Take(wanted) }).await
    }

    /// Releases locks, or hands a file's locks back to its shard.
    #[doc(hidden)]
    pub async fn change_lock(&self, inode: InodeId, change: LockChange) -> Result<(), FsError> {
        self.calls.change::<Reply>(inode.slot(), Command::Lock { inode, change }).await.map(|_| ())
    }

    /// The lock that conflicts with `wanted`, if any. With `wait`, the server answers after that
    /// lock is released or a timeout has passed. With `detect`, a deadlock fails with EDEADLK.
    #[doc(hidden)]
    pub async fn blocker(
        &self,
        inode: InodeId,
        wanted: Lock,
        wait: bool,
        detect: bool,
    ) -> Result<Option<Lock>, FsError> {
        self.calls.ask(inode.slot(), FindBlocker { inode, wanted, wait, detect }).await
    }

    /// The host of a session that has a lock on the file, if its shard knows that.
    #[doc(hidden)]
    pub async fn lock_host(&self, inode: InodeId, holder: SessionId) -> Option<String> {
        let host = self.calls.ask(inode.slot(), ReadLockHost { inode, holder }).await.ok()?;
        String::from_utf8(host).ok().filter(|host| !host.is_empty())
    }

    /// Renews the session at an inode's shard. Fails as stale if the session has ended there.
    #[doc(hidden)]
    pub async fn renew_session(&self, inode: InodeId) -> Result<(), FsError> {
        let session = self.live_session()?;
        across_merges(|| self.calls.ask(inode.slot(), KeepAlive { shard: self.shard(inode), session })).await
    }
}
