//! Calls about file locks (flock, fcntl). Not here: the locks that a client grants locally.

use pando_types::locks::{Lock, LockChange};
use pando_types::request::{FindBlocker, KeepAlive, PollLockRecalls};
use pando_types::{Command, FsError, InodeId, Reply, SessionId, ShardId};

use super::Meta;

impl Meta {
    /// The id of the live session, which owns this client's file locks and delegations.
    pub(crate) fn session(&self) -> Option<SessionId> {
        self.0.sessions.live().map(|session| session.id)
    }

    fn live(&self) -> Result<SessionId, FsError> {
        self.session().ok_or_else(|| FsError::stale("the session of this client has ended"))
    }

    /// See [`LockChange`].
    pub(crate) async fn change_lock(&self, inode: InodeId, change: LockChange) -> Result<Reply, FsError> {
        self.change(inode.slot(), Command::Lock { inode, change }).await
    }

    /// The lock that conflicts with `wanted`, if any. With `wait`, the server answers after that
    /// lock is released or a timeout has passed. With `detect`, a deadlock fails with EDEADLK.
    pub(crate) async fn blocker(
        &self,
        inode: InodeId,
        wanted: Lock,
        wait: bool,
        detect: bool,
    ) -> Result<Option<Lock>, FsError> {
        self.ask(inode.slot(), FindBlocker { inode, wanted, wait, detect }).await
    }

    /// Polls a shard for the files whose locks it recalls. `one` is any inode of that shard.
    pub(crate) async fn lock_recalls(&self, shard: ShardId, one: InodeId) -> Result<Vec<InodeId>, FsError> {
        let session = self.live()?;
        self.ask(one.slot(), PollLockRecalls { shard, session }).await
    }

    /// Renews the session at an inode's shard. Fails as stale if the session has ended there.
    pub(crate) async fn keep_session(&self, inode: InodeId) -> Result<(), FsError> {
        let (shard, session) = (self.shard(inode), self.live()?);
        self.ask(inode.slot(), KeepAlive { shard, session }).await
    }
}
