//! Grants file locks (flock and fcntl), and lets clients wait for them.
//!
//! The first client that locks a file becomes its home, and manages its locks in memory. When
//! another client wants a lock, the leader recalls the file, and the shard stores its locks.
//! Waiting clients repeat their requests, so a new leader needs no list of them.
//!
//! Not here: the conflict rules (types), the stored locks (engine). Invariants: a client stops
//! being a file's home only by handing it back or by losing its session; until then the whole file
//! counts as locked; every wait ends after [`ANSWER_AFTER`].

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use pando_engine::keys::file_lock::FileLocks;
use pando_engine::read;
use pando_types::limits::SESSION_TTL_MS;
use pando_types::locks::{LAST_BYTE, Lock, LockChange, LockReply, Owner, Waits};
use pando_types::{Command, Envelope, Errno, FsError, InodeId, Reply, SessionId};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::intents;
use crate::replicas::Replicas;
use crate::shard::Shard;
use crate::sweep;

/// The longest that a request waits. It is well below the client's retry timeout.
const ANSWER_AFTER: Duration = Duration::from_millis(SESSION_TTL_MS / 30);

/// The requests that wait for file locks in one shard.
#[derive(Default)]
pub(crate) struct Locks {
    clients: Mutex<HashMap<SessionId, Asked>>,
    waits: Mutex<Waits>,
    /// Notified when a file's locks change.
    watched: Mutex<HashMap<InodeId, Weak<Notify>>>,
}

/// What a client is to be told.
#[derive(Default)]
struct Asked {
    files: BTreeSet<InodeId>,
    more: Arc<Notify>,
}

/// Registers a waiter for deadlock detection until it is dropped.
struct Waiting<'a>(&'a Locks, u64);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        lock(&self.0.waits).end(self.1);
    }
}

impl Locks {
    fn ask(&self, client: SessionId, file: InodeId) {
        let mut clients = lock(&self.clients);
        let asked = clients.entry(client).or_default();
        asked.files.insert(file);
        asked.more.notify_one();
    }

    fn take(&self, client: SessionId) -> Vec<InodeId> {
        let asked = lock(&self.clients).remove(&client);
        asked.map(|asked| asked.files.into_iter().collect()).unwrap_or_default()
    }

    fn watch(&self, file: InodeId) -> Arc<Notify> {
        let mut watched = lock(&self.watched);
        if let Some(notify) = watched.get(&file).and_then(Weak::upgrade) {
            return notify;
        }
        sweep::before_insert(&mut watched, |notify| notify.strong_count() > 0);
        let notify = Arc::new(Notify::new());
        watched.insert(file, Arc::downgrade(&notify));
        notify
    }

    fn changed(&self, file: InodeId) {
        if let Some(notify) = lock(&self.watched).get(&file).and_then(Weak::upgrade) {
            notify.notify_waiters();
        }
    }

    /// Registers a waiter. Fails with EDEADLK if waiting would deadlock.
    fn wait(&self, waiter: Owner, blockers: &[Lock]) -> Result<Waiting<'_>, FsError> {
        let blockers = blockers.iter().map(|blocker| blocker.owner).collect();
        let number = lock(&self.waits).begin(waiter, blockers).ok_or(Errno::EDEADLK)?;
        Ok(Waiting(self, number))
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The exclusive whole-file lock that is assumed for a home client that does not answer.
fn anything(holder: SessionId, wanted: &Lock) -> Lock {
    let owner = Owner { session: holder, id: 0 };
    Lock { owner, flavour: wanted.flavour, start: 0, end: LAST_BYTE, exclusive: true, pid: 0 }
}

impl Shard {
    /// Returns the locks that conflict with `wanted`. If another client is the file's home, recalls
    /// the file and waits for it until `deadline`.
    async fn blockers(&self, file: InodeId, wanted: &Lock, deadline: Instant) -> Result<Vec<Lock>, FsError> {
        let changed = self.locks.watch(file);
        loop {
            let change = changed.notified();
            tokio::pin!(change);
            change.as_mut().enable();
            let known = self.read_of(file.slot(), |_| false, |view, _| read::file_locks(view, self.id, file)).await?;
            match known {
                None => return Ok(Vec::new()),
                Some(FileLocks::Shared(table)) => return Ok(table.blockers(wanted).copied().collect()),
                Some(FileLocks::Home(holder)) if holder == wanted.owner.session => return Ok(Vec::new()),
                Some(FileLocks::Home(holder)) if Instant::now() >= deadline => {
                    return Ok(vec![anything(holder, wanted)]);
                }
                Some(FileLocks::Home(holder)) => {
                    self.locks.ask(holder, file);
                    let _ = tokio::time::timeout_at(deadline, change).await;
                }
            }
        }
    }

    /// See [`pando_types::request::FindBlocker`].
    pub(crate) async fn blocker(
        &self,
        file: InodeId,
        wanted: Lock,
        wait: bool,
        detect: bool,
    ) -> Result<Option<Lock>, FsError> {
        let deadline = Instant::now() + ANSWER_AFTER;
        let changed = self.locks.watch(file);
        loop {
            let change = changed.notified();
            tokio::pin!(change);
            change.as_mut().enable();
            let blockers = self.blockers(file, &wanted, deadline).await?;
            let Some(first) = blockers.first() else { return Ok(None) };
            if !wait || Instant::now() >= deadline {
                return Ok(Some(*first));
            }
            let _waiting = detect.then(|| self.locks.wait(wanted.owner, &blockers)).transpose()?;
            let _ = tokio::time::timeout_at(deadline, change).await;
        }
    }

    /// The files that others want of this client, once there are some or some time has passed.
    pub(crate) async fn lock_recalls(&self, client: SessionId) -> Result<Vec<InodeId>, FsError> {
        self.keep_alive(client).await?;
        let more = lock(&self.locks.clients).entry(client).or_default().more.clone();
        let _ = tokio::time::timeout(ANSWER_AFTER, more.notified()).await;
        // The client goes on deciding about files by this answer.
        self.read(|_| Ok(())).await?;
        Ok(self.locks.take(client))
    }
}

/// Takes, releases or hands back file locks. On the client's `first` try, a conflict is reported
/// without a log entry. A retry always goes through the log, which may hold its earlier success.
pub(crate) async fn change(here: &Replicas, shard: &Shard, envelope: Envelope, first: bool) -> Result<Reply, FsError> {
    let Command::Lock { inode, change } = &envelope.command else {
        return Err(FsError::bug("a change of locks is something else"));
    };
    let deadline = Instant::now() + ANSWER_AFTER;
    loop {
        let mut wanted = None;
        if let LockChange::Take(lock) = change {
            let lock = *wanted.insert(lock.of(envelope.op.session));
            let blockers = shard.blockers(*inode, &lock, deadline).await?;
            if let Some(blocker) = blockers.first().filter(|_| first) {
                return Ok(Reply::Lock(LockReply::Blocked(*blocker)));
            }
        }
        match (intents::carry_out(here, shard, envelope.clone()).await?, wanted) {
            // Another client became the file's home first.
            (Reply::Lock(LockReply::Held(_)), _) if Instant::now() < deadline => {}
            (Reply::Lock(LockReply::Held(holder)), Some(wanted)) => {
                return Ok(Reply::Lock(LockReply::Blocked(anything(holder, &wanted))));
            }
            (reply, _) => {
                shard.locks.changed(*inode);
                return Ok(reply);
            }
        }
    }
}
