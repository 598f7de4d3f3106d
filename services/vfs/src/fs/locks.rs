//! File locks (`flock` and `fcntl`): taking them, waiting for them, and releasing them at close.
//!
//! Not here: deciding which owner gets a lock (the client).
//!
//! Invariants:
//! - A waiting caller gets a reply as soon as it has a signal to handle.
//! - The POSIX locks of a process end when it closes any descriptor of the file.
//! - The locks of an open file (flock, OFD) end when its last descriptor is closed.

use std::time::Duration;

use pando_client::{HandleId, Locking};
use pando_types::file_lock::{Flavour, Lock, Owner};
use pando_types::{Errno, FsError, InodeId, SessionId};

use super::{KernelRequest, Vfs};
use crate::calling_program::CallingProgram;
use crate::calling_thread::ThreadId;

/// The kernel reports a last close asynchronously, so another program may ask for the lock before
/// that. A conflicting lock is therefore checked again after this time: the first value for a lock
/// of this mount, the second for a lock of another mount.
const CLOSE_TIME_MAX: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(10)];
/// A deadlock is reported only if it lasts this long: the first value within this mount, the second
/// between mounts. A false cycle can include a closed file whose owner number was reused, or an
/// interrupted wait, which a shard remembers for a second.
const DEADLOCK_TIME_MIN: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(1100)];

/// The arguments of getlk and setlk.
#[derive(Debug, Clone, Copy)]
pub struct LockArgs {
    pub inode: InodeId,
    pub handle: u64,
    pub owner: u64,
    /// First and last byte.
    pub range: (u64, u64),
    /// F_RDLCK, F_WRLCK or F_UNLCK.
    pub kind: i32,
    pub pid: u32,
    pub flavour: Flavour,
}

impl LockArgs {
    fn lock(&self) -> Lock {
        let owner = Owner { session: SessionId::LEADER, id: self.owner };
        let ((start, end), exclusive) = (self.range, self.kind == libc::F_WRLCK);
        Lock { owner, flavour: self.flavour, start, end, exclusive, pid: self.pid }
    }
}

impl KernelRequest {
    /// Returns a lock that conflicts with the requested one.
    pub async fn getlk(&self, args: LockArgs) -> Result<Option<Lock>, FsError> {
        if self.client.is_frozen(args.inode) {
            return Ok(None);
        }
        self.check_sqlite(args.inode, args.lock()).await?;
        self.client.locks().blocker(args.inode, args.lock()).await
    }

    /// Takes or releases a lock. A conflict gives EAGAIN; with `wait`, the errors are EINTR and
    /// EDEADLK. A request that waits must run inside [`super::Vfs::serve`].
    pub async fn setlk(&self, args: LockArgs, wait: bool) -> Result<(), FsError> {
        // Programs that only read take locks too. A file in a snapshot cannot change, so every lock
        // is granted.
        if self.client.is_frozen(args.inode) {
            return Ok(());
        }
        if args.kind != libc::F_UNLCK {
            // A handle that a crash has broken would lose the lock at once.
            self.client.handle_attr(HandleId(args.handle))?;
            // A second lock of the same owner ends the refusal of its changes, as an unlock does.
            if self.fs.ledger.has_account(args.inode, args.owner) {
                self.fs.write_back_under_doubtful_lock(args.inode).await;
            }
            let taken = self.take_for_program(args, wait).await;
            // An interrupted caller may have closed the file before the lock was granted.
            if self.client.handle_attr(HandleId(args.handle)).is_err() {
                self.fs.release_handle_locks(args.inode, args.handle).await;
            }
            return taken;
        }
        self.fs.settle_changes_under_lock(args.inode).await;
        let mut account = self.fs.ledger.account(args.inode, args.owner).await;
        self.client.locks().release(args.inode, args.lock()).await?;
        account.unlocked(args.lock());
        Ok(())
    }

    async fn take_for_program(&self, args: LockArgs, wait: bool) -> Result<(), FsError> {
        let wanted = args.lock();
        if !wanted.exclusive {
            self.check_sqlite(args.inode, wanted).await?;
        }
        let may_join_lmdb = self.may_join_lmdb(args.inode, &wanted);
        let may_own_lmdb = self.may_own_lmdb(args.inode, &wanted);
        if may_own_lmdb {
            // It has set the lock file up through a mapping, and other mounts will read it.
            self.fs.kernel_cache.drop_pages(args.inode, 0).await;
        }
        self.take_lock(args, wanted, wait).await?;
        self.note_lmdb_owner(args.inode, &wanted);
        if may_join_lmdb || may_own_lmdb {
            Box::pin(self.note_lmdb(args.inode, wanted, may_join_lmdb)).await?;
        }
        if let Some(lock) = self.version_lock(args.inode, wanted).await? {
            Box::pin(self.try_lock(args, lock, false)).await?;
        }
        Ok(())
    }

    async fn take_lock(&self, args: LockArgs, wanted: Lock, wait: bool) -> Result<(), FsError> {
        let (mut has_retried, mut deadlocked) = (false, false);
        loop {
            let Some(blocker) = self.try_lock(args, wanted, wait).await? else { return Ok(()) };
            let remote = usize::from(blocker.owner.session != SessionId::LEADER);
            if !wait {
                if std::mem::replace(&mut has_retried, true) {
                    return Err(Errno::EAGAIN.into());
                }
                tokio::time::sleep(CLOSE_TIME_MAX[remote]).await;
                continue;
            }
            // Like Linux, detect no deadlocks for flock and OFD locks.
            let detect_deadlock =
                wanted.flavour == Flavour::Range && !self.fs.threads.is_in_ofd_lock(self.thread).await?;
            let waiting = async move {
                match self.client.locks().wait(args.inode, wanted, blocker, detect_deadlock).await {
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
                () = self.fs.interrupts.arrived(self.id) => return Err(Errno::EINTR.into()),
            }
        }
    }

    /// Takes a lock, or returns the conflicting lock.
    async fn try_lock(&self, args: LockArgs, wanted: Lock, waits: bool) -> Result<Option<Lock>, FsError> {
        let mut account = self.fs.ledger.account(args.inode, args.owner).await;
        if account.is_full() {
            return Err(Errno::ENOLCK.into());
        }
        let is_first = account.is_empty();
        let taken = self.client.locks().take_or_queue(args.inode, wanted, waits).await;
        match &taken {
            Ok(Locking::Blocked(blocker)) => return Ok(Some(*blocker)),
            Err(error) if error.errno == Errno::ENOLCK => {}
            // After any other failure the shard may have granted the lock.
            _ => account.locked(args.handle, wanted),
        }
        if is_first && taken.is_ok() {
            self.client.note_first_lock(HandleId(args.handle));
        }
        // A predecessor may have got the lock for this request.
        if taken? == (Locking::Held { anew: true }) || self.is_repeated() {
            let since = self.client.moment();
            self.refresh_size(&self.client.handle_attr(HandleId(args.handle))?, since).await;
        }
        Ok(None)
    }

    /// Commits a file and releases the locks of a process that closes a descriptor. The process
    /// waits for the reply, so `owner` cannot be reused yet. If the process is interrupted, other
    /// lock requests wait instead.
    pub async fn flush(&self, inode: InodeId, handle: u64, owner: u64) -> Result<(), FsError> {
        // Nobody publishes the file of a failed process, and no signal reaches one that exits.
        let is_given_up = || self.is_abandoned() || self.fs.threads.exits_with_failure(self.thread);
        let flushed = self.client.flush_until_reported(inode, HandleId(handle), is_given_up).await;
        self.fs.release_process_locks(inode, owner).await;
        flushed
    }
}

impl Vfs {
    pub(super) fn calling_program(&self, thread: Option<ThreadId>) -> CallingProgram {
        CallingProgram::new(self.threads.clone(), self.openers.clone(), self.ledger.clone(), thread)
    }

    /// The files on which a thread's program has exclusive locks.
    pub(super) fn files_locked_by(&self, thread: Option<ThreadId>) -> Vec<InodeId> {
        self.client.locks().files_locked_by(&self.calling_program(thread))
    }

    /// Releases the locks of a process that has closed a descriptor of the file.
    pub async fn release_process_locks(&self, inode: InodeId, owner: u64) {
        if self.ledger.has_account(inode, owner) {
            Box::pin(self.release_locks(inode, owner, None)).await;
        }
    }

    /// Releases the locks that were taken through a closed handle.
    pub(super) async fn release_handle_locks(&self, inode: InodeId, handle: u64) {
        for owner in self.ledger.close(inode, handle) {
            Box::pin(self.release_locks(inode, owner, Some(handle))).await;
        }
    }

    /// Call it before an unlock, so that no earlier change can hit the data of the next holder.
    async fn settle_changes_under_lock(&self, inode: InodeId) {
        self.abandoned.wait_for_changes_under_lock(inode).await;
        self.write_back_under_doubtful_lock(inode).await;
    }

    async fn release_locks(&self, inode: InodeId, owner: u64, handle: Option<u64>) {
        self.settle_changes_under_lock(inode).await;
        let mut account = self.ledger.account(inode, owner).await;
        for range in account.ranges_of(handle) {
            if let Err(error) = self.client.locks().release(inode, range).await {
                tracing::warn!(%inode, %error, "a closed file stays locked until this mount ends");
            }
            account.unlocked(range);
        }
    }
}
