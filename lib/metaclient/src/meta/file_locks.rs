//! Calls about file locks (flock, fcntl). Not here: the locks that a client grants locally.

use pando_types::file_lock::{Lock, LockChange, LockReply};
use pando_types::request::{FindBlocker, KeepAlive, ReadLockHost};
use pando_types::{Command, ErrorKind, FeatureLevel, FsError, InodeId, Reply, SessionId};

use super::Meta;
use crate::retry::across_merges;

impl Meta {
    /// The id of the live session, which owns this client's file locks and delegations.
    #[doc(hidden)]
    pub fn session(&self) -> Option<SessionId> {
        self.connection().sessions.live().map(|session| session.id)
    }

    /// Asks the file's shard for a lock.
    #[doc(hidden)]
    pub async fn take_lock(&self, inode: InodeId, wanted: Lock) -> Result<LockReply, FsError> {
        self.calls.change(inode.slot(), Command::Lock { inode, change: LockChange::Take(wanted) }).await
    }

    /// Takes a file's locks over from this client's earlier session, and returns the new session.
    /// `None` if they are lost.
    #[doc(hidden)]
    pub async fn reclaim_locks(&self, inode: InodeId, earlier: SessionId) -> Result<Option<SessionId>, FsError> {
        if self.connection().router.level() < FeatureLevel::RECLAIMED_LOCKS {
            return Ok(None);
        }
        match self.calls.change(inode.slot(), Command::Lock { inode, change: LockChange::Reclaim(earlier) }).await {
            Ok(LockReply::Home { session, .. }) => Ok(Some(session)),
            Ok(other) => Err(FsError::bug(format!("a reclaim of locks was answered with {other:?}"))),
            Err(error) if error.kind == ErrorKind::Unavailable => Err(error),
            Err(_) => Ok(None),
        }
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
        let live = self.connection().sessions.live();
        let live = live.ok_or_else(|| FsError::stale("the session of this client has ended"))?;
        let renew = || self.calls.ask(inode.slot(), KeepAlive { shard: self.shard(inode), session: live.id });
        across_merges(renew).await.inspect_err(|error| {
            if error.kind == ErrorKind::Stale && live.has_joined(self.shard(inode)) {
                live.end();
            }
        })
    }
}
