//! flock and fcntl locks: what a system call asks for, who waits, and the end of locks with their descriptors.
//!
//! Not here: who holds what (the client). Invariants: a caller who waits is answered when it has a signal to handle; a process's
//! byte ranges go when it closes any descriptor of the file, those of an open file with its last one.

use std::time::Duration;

use pando_client::{Client, HandleId, Locking};
use pando_types::locks::{Flavour, Lock, Owner};
use pando_types::{Errno, FsError, InodeId, SessionId};

use super::Fs;
use crate::interrupts::Waiter;
use crate::thread::LockCall;

/// The kernel tells of a last close a moment after the program has gone on, who may have told another by then. So a lock in the way is
/// looked at again, after this if it is of this mount, and after the second if of another.
const CLOSE_TIME_MAX: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(10)];
/// A deadlock is reported only if it lasts this long, on one mount and between mounts. It may run
/// through a closed file whose owner number is reused, or through an interrupted wait, which a
/// shard remembers for a second.
const DEADLOCK_TIME_MIN: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(1100)];

/// A request of getlk or setlk.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LockRequest {
    pub(crate) inode: InodeId,
    pub(crate) handle: u64,
    pub(crate) owner: u64,
    /// First and last byte.
    pub(crate) range: (u64, u64),
    /// F_RDLCK, F_WRLCK or F_UNLCK.
    pub(crate) kind: i32,
    pub(crate) pid: u32,
    pub(crate) flavour: Flavour,
    pub(crate) waiter: Waiter,
}

impl LockRequest {
    fn lock(&self) -> Lock {
        let owner = Owner { session: SessionId::LEADER, id: self.owner };
        let ((start, end), exclusive) = (self.range, self.kind == libc::F_WRLCK);
        Lock { owner, flavour: self.flavour, start, end, exclusive, pid: self.pid }
    }
}

impl Fs<Client> {
    /// The lock that is in the way of this one.
    pub(crate) async fn getlk(&self, request: LockRequest) -> Result<Option<Lock>, FsError> {
        if self.volume.is_frozen(request.inode) {
            return Ok(None);
        }
        self.volume.locks().blocker(request.inode, request.lock()).await
    }

    /// EAGAIN, or EINTR and EDEADLK if it may `wait`.
    pub(crate) async fn setlk(&self, request: LockRequest, wait: bool) -> Result<(), FsError> {
        // Programs that only read lock as well; nobody can change what is in a snapshot.
        if self.volume.is_frozen(request.inode) {
            return Ok(());
        }
        if request.kind != libc::F_UNLCK {
            let taken = self.take_lock(request, request.lock(), wait).await;
            // A caller that was interrupted may have closed the file before the lock came.
            if self.volume.handle_attr(HandleId(request.handle)).is_err() {
                self.handle_closed(request.inode, request.handle).await;
            }
            return taken;
        }
        let mut account = self.ledger.account(request.inode, request.owner).await;
        self.volume.locks().release(request.inode, request.lock()).await?;
        account.unlocked(request.lock());
        Ok(())
    }

    async fn take_lock(&self, request: LockRequest, wanted: Lock, wait: bool) -> Result<(), FsError> {
        let (mut looked, mut deadlocked) = (false, false);
        loop {
            let Some(blocker) = self.try_lock(request, wanted).await? else { return Ok(()) };
            let remote = usize::from(blocker.owner.session != SessionId::LEADER);
            if !wait {
                if std::mem::replace(&mut looked, true) {
                    return Err(Errno::EAGAIN.into());
                }
                tokio::time::sleep(CLOSE_TIME_MAX[remote]).await;
                continue;
            }
            // As Linux: nobody looks for circles of flock and of locks of open files.
            let detect =
                wanted.flavour == Flavour::Range && request.waiter.thread.lock_call().await? != Some(LockCall::Ofd);
            let waiting = async move {
                match self.volume.locks().wait(request.inode, wanted, blocker, detect).await {
                    Err(error) if error.errno == Errno::EDEADLK && !deadlocked => {
                        tokio::time::sleep(DEADLOCK_TIME_MIN[remote]).await;
                        Ok(true)
                    }
                    waited => waited.map(|()| false),
                }
            };
            tokio::select! {
                biased;
                waited = waiting => deadlocked = waited?,
                () = self.interrupts.arrived(request.waiter.request) => return Err(Errno::EINTR.into()),
            }
        }
    }

    /// Takes a lock, or returns the one that is in its way.
    async fn try_lock(&self, request: LockRequest, wanted: Lock) -> Result<Option<Lock>, FsError> {
        let mut account = self.ledger.account(request.inode, request.owner).await;
        if account.is_full() {
            return Err(Errno::ENOLCK.into());
        }
        let taken = self.volume.locks().take(request.inode, wanted).await;
        match &taken {
            Ok(Locking::Blocked(blocker)) => return Ok(Some(*blocker)),
            Err(error) if error.errno == Errno::ENOLCK => {}
            // After any other failure the shard may have granted it.
            _ => account.locked(request.handle, wanted),
        }
        if taken? == (Locking::Held { anew: true }) {
            let since = self.volume.moment();
            self.refresh_size(&self.volume.handle_attr(HandleId(request.handle))?, since).await;
        }
        Ok(None)
    }

    /// A process closes a descriptor. It waits for the reply, so `owner` is still its number; if it
    /// is interrupted, other lock requests wait instead.
    pub(crate) async fn close_descriptor(&self, inode: InodeId, handle: u64, owner: u64) -> Result<(), FsError> {
        let flushed = self.flush(handle).await;
        if self.ledger.has_account(inode, owner) {
            self.release_locks(inode, owner, None).await;
        }
        flushed
    }

    /// The last descriptor of an open file was closed, some time ago.
    pub(crate) async fn handle_closed(&self, inode: InodeId, handle: u64) {
        for owner in self.ledger.close(inode, handle) {
            self.release_locks(inode, owner, Some(handle)).await;
        }
    }

    async fn release_locks(&self, inode: InodeId, owner: u64, handle: Option<u64>) {
        let mut account = self.ledger.account(inode, owner).await;
        for range in account.ranges_of(handle) {
            if let Err(error) = self.volume.locks().release(inode, range).await {
                tracing::warn!(%inode, %error, "a closed file stays locked until this mount ends");
            }
            account.unlocked(range);
        }
    }
}
