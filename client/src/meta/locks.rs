//! Locks of programs: what a file's shard is asked about them.

use pando_types::locks::{Lock, LockChange};
use pando_types::request::{FindBlocker, KeepAlive, PollLockRecalls};
use pando_types::{Command, FsError, InodeId, Reply, SessionId, ShardId};

use super::Meta;

impl Meta {
    /// The session that this client's locks are of.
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

    /// What is in the way of a lock. `wait`: after it has gone, or a while; `detect`: EDEADLK instead, if it never would.
    pub(crate) async fn blocker(
        &self,
        inode: InodeId,
        wanted: Lock,
        wait: bool,
        detect: bool,
    ) -> Result<Option<Lock>, FsError> {
        self.ask(inode.slot(), FindBlocker { inode, wanted, wait, detect }).await
    }

    /// The files of a shard whose locks others want to know: answered when there are some, or after a while. `one` is any of them.
    pub(crate) async fn lock_recalls(&self, shard: ShardId, one: InodeId) -> Result<Vec<InodeId>, FsError> {
        let session = self.live()?;
        self.ask(one.slot(), PollLockRecalls { shard, session }).await
    }

    /// Whether an inode's shard still knows the session, as it does from now on for a session's time.
    pub(crate) async fn keep_session(&self, inode: InodeId) -> Result<(), FsError> {
        let (shard, session) = (self.shard(inode), self.live()?);
        self.ask(inode.slot(), KeepAlive { shard, session }).await
    }
}
