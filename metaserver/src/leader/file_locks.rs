//! Grants file locks (flock and fcntl), and lets clients wait for them.
//!
//! The first client that locks a file becomes its home, and manages its locks in memory. When
//! another client wants a lock, the leader recalls the file, and the shard stores its locks.
//! Waiting clients repeat their requests, so a new leader needs no list of them.
//!
//! Not here: the conflict rules (types), the stored locks (engine). Invariants: a client stops
//! being a file's home only by handing it back or by losing its session; until then the whole file
//! counts as locked; every wait ends after [`ANSWER_AFTER`].

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use pando_engine::keys::file_lock::FileLocks;
use pando_engine::read;
use pando_types::file_lock::{LAST_BYTE, Lock, LockChange, LockReply, Owner, WaitGraph};
use pando_types::limits::SESSION_TTL_MS;
use pando_types::{Command, Envelope, Errno, FsError, InodeId, Reply, SessionId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{Leader, sweep};

/// The longest that a request waits. It is well below the client's retry timeout.
const ANSWER_AFTER: Duration = Duration::from_millis(SESSION_TTL_MS / 30);

/// The requests that wait for file locks in one shard.
#[derive(Default)]
pub(crate) struct LockWaits {
    waits: Mutex<WaitGraph>,
    /// Notified when a file's locks change.
    watched: Mutex<HashMap<InodeId, Weak<Notify>>>,
}

/// Registers a waiter for deadlock detection until it is dropped.
struct WaitGuard<'a>(&'a LockWaits, u64);

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.0.waits.lock().end(self.1);
    }
}

impl LockWaits {
    fn watch(&self, file: InodeId) -> Arc<Notify> {
        let mut watched = self.watched.lock();
        if let Some(notify) = watched.get(&file).and_then(Weak::upgrade) {
            return notify;
        }
        sweep::before_insert(&mut watched, |notify| notify.strong_count() > 0);
        let notify = Arc::new(Notify::new());
        watched.insert(file, Arc::downgrade(&notify));
        notify
    }

    fn changed(&self, file: InodeId) {
        if let Some(notify) = self.watched.lock().get(&file).and_then(Weak::upgrade) {
            notify.notify_waiters();
        }
    }

    /// Registers a waiter. Fails with EDEADLK if waiting would deadlock.
    fn wait(&self, waiter: Owner, blockers: &[Lock]) -> Result<WaitGuard<'_>, FsError> {
        let blockers = blockers.iter().map(|blocker| blocker.owner).collect();
        let number = self.waits.lock().begin(waiter, blockers).ok_or(Errno::EDEADLK)?;
        Ok(WaitGuard(self, number))
    }
}

/// The exclusive whole-file lock that is assumed for a home client that does not answer.
fn assumed_lock(holder: SessionId, wanted: &Lock) -> Lock {
    let owner = Owner { session: holder, id: 0 };
    Lock { owner, flavour: wanted.flavour, start: 0, end: LAST_BYTE, exclusive: true, pid: 0 }
}

impl Leader {
    /// Takes, releases or hands back file locks. On the client's first try, a conflict is reported
    /// without a log entry. A retry always goes through the log, which may hold its earlier
    /// success.
    pub(crate) async fn change_file_locks(&self, envelope: Envelope, is_retry: bool) -> Result<Reply, FsError> {
        let Command::Lock { inode, change } = &envelope.command else {
            return Err(FsError::bug("the command is not a change of file locks"));
        };
        let deadline = Instant::now() + ANSWER_AFTER;
        loop {
            let mut wanted = None;
            if let LockChange::Take(lock) = change {
                let lock = *wanted.insert(lock.of(envelope.op.session));
                let blockers = self.blockers(*inode, &lock, deadline).await?;
                if let Some(blocker) = blockers.first().filter(|_| !is_retry) {
                    return Ok(Reply::Lock(LockReply::Blocked(*blocker)));
                }
            }
            match (self.change(envelope.clone()).await?, wanted) {
                // Another client became the file's home first.
                (Reply::Lock(LockReply::Held(_)), _) if Instant::now() < deadline => {}
                (Reply::Lock(LockReply::Held(holder)), Some(wanted)) => {
                    return Ok(Reply::Lock(LockReply::Blocked(assumed_lock(holder, &wanted))));
                }
                (reply, _) => {
                    self.lock_waits.changed(*inode);
                    return Ok(reply);
                }
            }
        }
    }

    /// Returns the locks that conflict with `wanted`. If another client is the file's home, recalls
    /// the file and waits for it until `deadline`.
    async fn blockers(&self, file: InodeId, wanted: &Lock, deadline: Instant) -> Result<Vec<Lock>, FsError> {
        let changed = self.lock_waits.watch(file);
        loop {
            let change = changed.notified();
            tokio::pin!(change);
            change.as_mut().enable();
            let known = self
                .read_slot(file.slot(), |_| false, |view, _| read::file_locks(view, self.replica.shard, file))
                .await?;
            match known {
                None => return Ok(Vec::new()),
                Some(FileLocks::Shared(table)) => return Ok(table.blockers(wanted).copied().collect()),
                Some(FileLocks::Home(holder)) if holder == wanted.owner.session => return Ok(Vec::new()),
                Some(FileLocks::Home(holder)) if Instant::now() >= deadline => {
                    return Ok(vec![assumed_lock(holder, wanted)]);
                }
                Some(FileLocks::Home(holder)) => {
                    self.clients.recall_file_locks(holder, file);
                    let _ = tokio::time::timeout_at(deadline, change).await;
                }
            }
        }
    }

    /// Returns a lock that conflicts with `wanted`. With `wait`, first waits briefly for the
    /// conflict to end. With `detect`, fails with EDEADLK if that wait would deadlock.
    pub(crate) async fn find_blocker(
        &self,
        file: InodeId,
        wanted: Lock,
        wait: bool,
        detect: bool,
    ) -> Result<Option<Lock>, FsError> {
        let deadline = Instant::now() + ANSWER_AFTER;
        let changed = self.lock_waits.watch(file);
        loop {
            let change = changed.notified();
            tokio::pin!(change);
            change.as_mut().enable();
            let blockers = self.blockers(file, &wanted, deadline).await?;
            let Some(first) = blockers.first() else { return Ok(None) };
            if !wait || Instant::now() >= deadline {
                return Ok(Some(*first));
            }
            let _waiting = detect.then(|| self.lock_waits.wait(wanted.owner, &blockers)).transpose()?;
            let _ = tokio::time::timeout_at(deadline, change).await;
        }
    }
}
