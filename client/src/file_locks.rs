//! File locks (flock, fcntl) that are valid across all clients.
//!
//! Most files are locked by one client only. The first client to lock a file becomes its "home" and
//! grants its locks locally, in memory. When another client wants a lock, the home hands the locks
//! back to the file's shard. The shard grants them as long as several clients hold some.
//!
//! Not here: the conflict rules (`pando_types`), signals and descriptors (`vfs`).
//!
//! Invariants: no lock is granted locally if the shard has been silent long enough to have ended
//! the session. Bytes written under a lock are committed before another client gets the lock, and
//! that client sees them.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use dashmap::DashMap;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use pando_metrics::Wait;
use pando_types::limits::{LOCKS_PER_FILE_MAX, SESSION_TTL_MS};
use pando_types::locks::{Lock, LockChange, LockReply, Owner, Table, Waits};
use pando_types::{Errno, ErrorKind, FsError, InodeId, Reply, SessionId, ShardId};
use tokio::sync::{Notify, Semaphore};

use crate::boot_clock::BootInstant;
use crate::file::Files;
use crate::meta::Meta;
use crate::namespace::Namespace;

/// A shard that answered within this time has not ended the session. The margin is for clock drift.
const TRUST: Duration = Duration::from_millis(SESSION_TTL_MS / 10 * 9);
/// A file without locks is handed back after this time. Other clients then need no recall, and do
/// not wait if this client dies.
const IDLE: Duration = Duration::from_secs(10);
/// With more files than this, those without locks are handed back at once.
const FILES_MAX: usize = 16 << 10;
/// Files that are handed back at the same time.
const HAND_BACK_MAX: usize = 64;
/// A waiter tries again after this time, even without a notification.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The most concurrent waits at shards, well below a connection's request limit. Further waiters
/// try again after [`WAIT_PAUSE`].
const WAITS_ASKED_MAX: usize = 256;
const WAIT_PAUSE: Duration = Duration::from_millis(100);
/// The least time between two sweeps for idle files, because a sweep visits every file.
const SWEEP_PAUSE: Duration = Duration::from_millis(500);
/// The wait after a failed poll.
const ASK_PAUSE: Duration = Duration::from_millis(100);

/// The file locks of one client.
pub struct Locks {
    meta: Meta,
    namespace: Namespace,
    open: Arc<Files>,
    files: DashMap<InodeId, Arc<File>>,
    shards: Mutex<HashMap<ShardId, Heard>>,
    waits: Mutex<Waits>,
    asked_to_wait: Semaphore,
}

/// The outcome of trying to take a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Locking {
    /// The lock is granted.
    Held {
        /// Another client may have changed the file since this client last held a lock on it, so
        /// cached attributes may be outdated.
        anew: bool,
    },
    /// This lock conflicts with the wanted one.
    Blocked(Lock),
}

/// The polling state of a shard that has files whose home is this client.
struct Heard {
    /// When the last answered request was sent.
    at: Option<BootInstant>,
    /// Whether a task polls the shard for recalls.
    asked: bool,
}

/// A file that this client's programs lock.
#[derive(Default)]
struct File {
    state: Mutex<State>,
    /// Held while a request about the file's locks is in progress.
    asking: tokio::sync::Mutex<()>,
    /// Notified when a lock is released, downgraded or handed back.
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// The locks of this client's programs. The session in them is always [`SessionId::LEADER`].
    table: Table,
    /// The session that holds the locks.
    session: Option<SessionId>,
    /// Whether this client is the file's home and grants its locks locally.
    home: bool,
    used: Option<BootInstant>,
}

impl State {
    /// Switches to a session. The locks of an earlier session are lost.
    fn adopt(&mut self, session: SessionId) {
        if self.session.replace(session).is_some_and(|old| old != session) {
            self.lose();
        }
    }

    /// Makes this client the file's home. `locks` are the existing locks, if the shard had them.
    fn begin(&mut self, session: SessionId, locks: Option<Vec<Lock>>) {
        self.adopt(session);
        if let Some(locks) = locks {
            let own = locks.into_iter().map(|lock| lock.of(SessionId::LEADER)).collect();
            self.table = Table::of(own).unwrap_or_default();
        }
        (self.home, self.used) = (true, Some(BootInstant::now()));
    }

    fn lose(&mut self) {
        self.home = false;
        if !std::mem::take(&mut self.table).is_empty() {
            tracing::warn!(
                "locks of programs were lost: the metadata servers had not heard of this client for too long"
            );
        }
    }
}

impl File {
    fn with<T>(&self, look: impl FnOnce(&mut State) -> T) -> T {
        look(&mut lock(&self.state))
    }

    /// Releases a range locally. Returns false if the shard must release it.
    fn release_here(&self, range: &Lock) -> bool {
        let (done, any) = self.with(|state| match state.home {
            true => (true, state.table.release(range)),
            false => (!state.table.has(range), false),
        });
        if any {
            self.changed.notify_waiters();
        }
        done
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Calls fail with the errno that the system call should report. Callers identify a lock owner by
/// its id; its session is always [`SessionId::LEADER`].
impl Locks {
    pub(crate) fn new(meta: Meta, namespace: Namespace, open: Arc<Files>) -> Arc<Locks> {
        let (files, shards, waits) = (DashMap::new(), Mutex::default(), Mutex::default());
        let asked_to_wait = Semaphore::new(WAITS_ASKED_MAX);
        Arc::new(Locks { meta, namespace, open, files, shards, waits, asked_to_wait })
    }

    /// Takes a lock unless another one conflicts. ENOLCK.
    pub async fn take(self: &Arc<Self>, inode: InodeId, wanted: Lock) -> Result<Locking, FsError> {
        let file = self.file(inode);
        if let Some(result) = self.take_here(inode, &file, wanted, false) {
            return result;
        }
        let result = self.take_there(inode, &file, wanted).await;
        self.tidy(inode, &file);
        result
    }

    async fn take_there(self: &Arc<Self>, inode: InodeId, file: &File, wanted: Lock) -> Result<Locking, FsError> {
        let _asking = file.asking.lock().await;
        let mut anew = false;
        loop {
            if let Some(result) = self.take_here(inode, file, wanted, anew) {
                return result;
            }
            if file.with(|state| state.home) {
                self.confirm(inode, file).await?;
                continue;
            }
            if file.with(|state| state.table.converts(&wanted)) {
                self.release_there(inode, file, wanted).await?;
            }
            let sent = BootInstant::now();
            let reply = self.ask(inode, file, wanted).await?;
            anew = true;
            match reply {
                LockReply::Home { session, locks } => {
                    // Fetch other clients' writes before any local program can get a lock.
                    self.open.refresh(inode).await?;
                    file.with(|state| state.begin(session, locks));
                    self.attend(self.meta.shard(inode), Some(sent));
                }
                LockReply::Taken(session) => {
                    file.with(|state| {
                        state.adopt(session);
                        state.table.take(wanted);
                    });
                    return self.open.refresh(inode).await.map(|()| Locking::Held { anew });
                }
                LockReply::Blocked(blocker) => return Ok(Locking::Blocked(self.named(blocker))),
                LockReply::Held(_) => return Err(FsError::bug("a lock was answered with who has the file")),
            }
        }
    }

    async fn ask(&self, inode: InodeId, file: &File, wanted: Lock) -> Result<LockReply, FsError> {
        self.namespace.sync(inode).await?;
        match self.meta.change_lock(inode, LockChange::Take(wanted)).await {
            Ok(Reply::Lock(reply)) => Ok(reply),
            Ok(other) => Err(FsError::bug(format!("a lock was answered with {other:?}"))),
            Err(error) => {
                if error.kind != ErrorKind::User {
                    // The shard may have granted it. Record it, so that closing the file releases
                    // it.
                    file.with(|state| state.table.take(wanted));
                }
                Err(error)
            }
        }
    }

    /// Tries to take a lock locally. `None` if the shard must be asked.
    fn take_here(&self, inode: InodeId, file: &File, wanted: Lock, anew: bool) -> Option<Result<Locking, FsError>> {
        let trusted = self.is_trusted(inode);
        file.with(|state| {
            if !state.home || !trusted || state.session != self.meta.session() {
                return None;
            }
            state.used = Some(BootInstant::now());
            if state.table.converts(&wanted) {
                state.table.release(&wanted);
                file.changed.notify_waiters();
            }
            if let Some(blocker) = state.table.blocker(&wanted) {
                return Some(Ok(Locking::Blocked(blocker)));
            }
            // A new lock that splits an existing one adds two entries.
            if state.table.locks().len() + 2 > LOCKS_PER_FILE_MAX {
                return Some(Err(FsError::user(Errno::ENOLCK)));
            }
            let weaker = state.table.has(&wanted) && !wanted.exclusive;
            state.table.take(wanted);
            if weaker {
                file.changed.notify_waiters();
            }
            Some(Ok(Locking::Held { anew }))
        })
    }

    /// Releases an owner's locks of one flavour in a range.
    pub async fn release(&self, inode: InodeId, range: Lock) -> Result<(), FsError> {
        let Some(file) = self.files.get(&inode).map(|file| file.clone()) else { return Ok(()) };
        if !file.release_here(&range) {
            let _asking = file.asking.lock().await;
            if !file.release_here(&range) {
                self.release_there(inode, &file, range).await?;
            }
        }
        self.tidy(inode, &file);
        Ok(())
    }

    async fn release_there(&self, inode: InodeId, file: &File, range: Lock) -> Result<(), FsError> {
        self.settle(inode).await;
        match self.meta.change_lock(inode, LockChange::Release(range)).await {
            Err(error) if error.errno != Errno::ENOENT => return Err(error),
            _ => file.with(|state| state.table.release(&range)),
        };
        file.changed.notify_waiters();
        Ok(())
    }

    /// Commits the file, so that the next lock holder sees the writes. A failure is reported by the
    /// next close or fsync.
    async fn settle(&self, inode: InodeId) {
        if let Err(error) = self.open.commit_inode(inode).await {
            tracing::debug!(%inode, %error, "bytes that were written under a lock are not committed");
        }
    }

    /// The lock that conflicts with `wanted`, if any. Only this client's locks include a process
    /// id.
    pub async fn blocker(self: &Arc<Self>, inode: InodeId, wanted: Lock) -> Result<Option<Lock>, FsError> {
        let file = self.file(inode);
        let blocker = loop {
            match file.with(|state| state.home.then(|| state.table.blocker(&wanted))) {
                Some(blocker) if self.is_trusted(inode) => break blocker,
                Some(_) => {
                    let _asking = file.asking.lock().await;
                    self.confirm(inode, &file).await?;
                }
                None => {
                    self.namespace.sync(inode).await?;
                    break self.meta.blocker(inode, wanted, false, false).await?.map(|blocker| self.named(blocker));
                }
            }
        };
        self.tidy(inode, &file);
        Ok(blocker)
    }

    /// Waits until it is worth trying `wanted` again after `blocker` conflicted with it. Safe to
    /// cancel. With `detect`, fails with EDEADLK if the blocker's owner waits for this owner.
    pub async fn wait(&self, inode: InodeId, wanted: Lock, blocker: Lock, detect: bool) -> Result<(), FsError> {
        let begin = |blockers| detect.then(|| Waiting::begin(&self.waits, wanted.owner, blockers)).transpose();
        let known = self.files.get(&inode).map(|file| file.clone()).filter(|file| file.with(|state| state.home));
        if let Some(file) = known {
            let changed = file.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let blockers: BTreeSet<Owner> =
                file.with(|state| state.table.blockers(&wanted).map(|held| held.owner).collect());
            if !blockers.is_empty() {
                let _waiting = begin(blockers)?;
                let _ = Wait::FileLock.during(tokio::time::timeout(WAIT_MAX, changed)).await;
            }
            return Ok(());
        }
        let _waiting = begin(BTreeSet::from([blocker.owner]))?;
        match self.asked_to_wait.try_acquire() {
            Ok(_asked) => Wait::FileLock.during(self.meta.blocker(inode, wanted, true, detect)).await.map(|_| ()),
            Err(_) => {
                Wait::FileLock.during(tokio::time::sleep(WAIT_PAUSE)).await;
                Ok(())
            }
        }
    }

    fn file(&self, inode: InodeId) -> Arc<File> {
        self.files.entry(inode).or_default().clone()
    }

    /// Removes a file that has no state left, unless another call is using it.
    fn tidy(&self, inode: InodeId, file: &Arc<File>) {
        let is_idle = |file: &File| file.with(|state| !state.home && state.table.is_empty());
        if is_idle(file) {
            // The two references are the table's and the caller's.
            self.files.remove_if(&inode, |_, file| Arc::strong_count(file) <= 2 && is_idle(file));
        }
    }

    /// Converts a shard's lock for local callers: hides the own session and other clients' pids.
    fn named(&self, held: Lock) -> Lock {
        match self.meta.session() == Some(held.owner.session) {
            true => held.of(SessionId::LEADER),
            false => Lock { pid: 0, ..held },
        }
    }

    fn is_trusted(&self, inode: InodeId) -> bool {
        lock(&self.shards)
            .get(&self.meta.shard(inode))
            .and_then(|shard| shard.at)
            .is_some_and(|at| at.elapsed() < TRUST)
    }

    /// Records that a shard answered a request sent at `sent`, and starts polling it for recalls.
    fn attend(self: &Arc<Self>, shard: ShardId, sent: Option<BootInstant>) {
        let mut shards = lock(&self.shards);
        let heard = shards.entry(shard).or_insert(Heard { at: None, asked: false });
        heard.at = heard.at.max(sent);
        if !std::mem::replace(&mut heard.asked, true) {
            tokio::spawn(tend(Arc::downgrade(self), shard));
        }
    }

    /// After a shard's long silence, checks that this client is still the file's home.
    async fn confirm(self: &Arc<Self>, inode: InodeId, file: &File) -> Result<(), FsError> {
        let sent = BootInstant::now();
        let known = self.meta.keep_session(inode).await;
        match known {
            Ok(()) if file.with(|state| state.session == self.meta.session()) => {
                self.attend(self.meta.shard(inode), Some(sent));
            }
            Err(error) if error.kind != ErrorKind::Stale => return Err(error),
            _ => file.with(State::lose),
        }
        Ok(())
    }

    /// Hands a file's locks back to its shard.
    async fn hand_back(&self, inode: InodeId) {
        let file = self.file(inode);
        let asking = file.asking.lock().await;
        let was_home = file.with(|state| std::mem::take(&mut state.home));
        self.settle(inode).await;
        let locks = file.with(|state| state.table.locks().to_vec());
        match self.meta.change_lock(inode, LockChange::HandBack(locks)).await {
            Err(error) if error.errno == Errno::ESTALE && was_home => file.with(State::lose),
            Err(error) => tracing::debug!(%inode, %error, "locks of a file were not handed back"),
            Ok(_) => {}
        }
        file.changed.notify_waiters();
        drop(asking);
        self.tidy(inode, &file);
    }

    /// Hands back a shard's idle files. Returns one of its remaining files, or `None` if there is
    /// none and polling stops.
    async fn sweep(self: &Arc<Self>, shard: ShardId) -> Option<InodeId> {
        let session = self.meta.session();
        for (_, (_, file)) in self.homes() {
            file.with(|state| {
                if state.session != session {
                    state.lose()
                }
            });
        }
        let patience = if self.files.len() > FILES_MAX { Duration::ZERO } else { IDLE };
        let is_idle = |state: &State| state.table.is_empty() && state.used.is_none_or(|at| at.elapsed() >= patience);
        let idle = self.homes().filter(|(of, file)| *of == shard && file.1.with(|state| is_idle(state)));
        let idle: Vec<InodeId> = idle.map(|(_, (inode, _))| inode).collect();
        stream::iter(idle).for_each_concurrent(HAND_BACK_MAX, |inode| self.hand_back(inode)).await;
        let left: HashMap<ShardId, InodeId> = self.homes().map(|(of, (inode, _))| (of, inode)).collect();
        // A split may have moved files to a shard that is not polled yet.
        left.keys().filter(|other| **other != shard).for_each(|other| self.attend(*other, None));
        let mut shards = lock(&self.shards);
        // Check again under the mutex, which a call takes after it becomes a file's home.
        let one = self.homes().find(|(of, _)| *of == shard).map(|(_, (inode, _))| inode);
        if one.is_none() {
            shards.remove(&shard);
        }
        one
    }

    /// The files whose home is this client, with their shards.
    fn homes(&self) -> impl Iterator<Item = (ShardId, (InodeId, Arc<File>))> {
        let all = self.files.iter().filter(|entry| entry.value().with(|state| state.home));
        all.map(|entry| (self.meta.shard(*entry.key()), (*entry.key(), entry.value().clone())))
    }
}

/// Registers a wait for deadlock detection until it is dropped.
struct Waiting<'a>(&'a Mutex<Waits>, u64);

impl<'a> Waiting<'a> {
    /// Fails with EDEADLK if the wait would close a cycle.
    fn begin(waits: &'a Mutex<Waits>, waiter: Owner, blockers: BTreeSet<Owner>) -> Result<Waiting<'a>, FsError> {
        let number = lock(waits).begin(waiter, blockers).ok_or(Errno::EDEADLK)?;
        Ok(Waiting(waits, number))
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        lock(self.0).end(self.1);
    }
}

/// Polls a shard for lock recalls while this client is the home of any of its files.
fn tend(locks: Weak<Locks>, shard: ShardId) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut swept: Option<(BootInstant, InodeId)> = None;
        loop {
            let Some(own) = locks.upgrade() else { return };
            if swept.is_none_or(|(at, one)| at.elapsed() >= SWEEP_PAUSE || own.meta.shard(one) != shard) {
                swept = own.sweep(shard).await.map(|one| (BootInstant::now(), one));
            }
            let Some((_, one)) = swept else { return };
            let sent = BootInstant::now();
            match own.meta.lock_recalls(shard, one).await {
                Ok(files) => {
                    own.attend(shard, Some(sent));
                    for inode in files {
                        let own = own.clone();
                        tokio::spawn(async move { own.hand_back(inode).await });
                    }
                }
                Err(error) => {
                    tracing::debug!(%shard, %error, "a shard could not be asked who wants a file's locks");
                    drop(own);
                    tokio::time::sleep(ASK_PAUSE).await;
                }
            }
        }
    })
}

#[cfg(test)]
#[path = "locks/locks_test.rs"]
mod tests;
