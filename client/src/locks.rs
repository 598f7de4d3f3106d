//! Locks of programs on files, which hold between all clients.
//!
//! Most files are locked from one client only. The first to lock one gets it as its own ("home") and decides about its locks in memory,
//! until another asks; then it hands them to the file's shard, which is asked for each as long as several have some. Not here: which lock
//! excludes which (`pando_types::locks`), signals and descriptors (client-fuse). Invariants: a shard that has not answered for a
//! session's time may have ended the session, and nothing is decided without asking it; bytes that were written under a lock
//! are committed before another client gets it, who then sees them.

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

/// A shard that was heard within this time has not ended the session; less than its time, for clocks that differ in pace.
const TRUST: Duration = Duration::from_millis(SESSION_TTL_MS / 10 * 9);
/// A file without locks is given up after this: nobody has to ask for it then, nor to wait if this client dies.
const IDLE: Duration = Duration::from_secs(10);
/// With more files than this, those without locks are given up at once.
const FILES_MAX: usize = 16 << 10;
/// Files that are handed back at the same time.
const HAND_BACK_MAX: usize = 64;
/// A wait is looked at anew after this, whatever happens.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Waits that shards are asked about at the same time: a part of what a connection may have in progress. Further ones look again
/// after a pause.
const WAITS_ASKED_MAX: usize = 256;
const WAIT_PAUSE: Duration = Duration::from_millis(100);
/// Time between two looks for idle files: each walks all files.
const SWEEP_PAUSE: Duration = Duration::from_millis(500);
/// Wait before a shard that could not be asked is asked again.
const ASK_PAUSE: Duration = Duration::from_millis(100);

/// See the module.
pub struct Locks {
    meta: Meta,
    namespace: Namespace,
    open: Arc<Files>,
    files: DashMap<InodeId, Arc<File>>,
    shards: Mutex<HashMap<ShardId, Heard>>,
    waits: Mutex<Waits>,
    asked_to_wait: Semaphore,
}

/// What became of a wanted lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Locking {
    /// It is held. `anew`: others may have changed the file since this client last had a lock there.
    Held {
        /// Attributes that were seen before may be outdated.
        anew: bool,
    },
    /// This is in the way.
    Blocked(Lock),
}

/// A shard with files that are this client's to decide about.
struct Heard {
    /// When the last question was sent that it has answered.
    at: Option<BootInstant>,
    /// It is being asked who wants one.
    asked: bool,
}

/// What is known of a file with locks.
#[derive(Default)]
struct File {
    state: Mutex<State>,
    /// Held while its shard is asked for a change.
    asking: tokio::sync::Mutex<()>,
    /// Told when locks that were here have gone.
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// The locks of this client's programs. The session in them is always [`SessionId::LEADER`].
    table: Table,
    /// Of which session they are.
    session: Option<SessionId>,
    /// There are no others, and no shard is asked.
    home: bool,
    used: Option<BootInstant>,
}

impl State {
    /// Locks are this session's from now on; those of an earlier one have ended with it.
    fn adopt(&mut self, session: SessionId) {
        if self.session.replace(session).is_some_and(|old| old != session) {
            self.lose();
        }
    }

    /// From now on they are decided about here; `locks` are those that there are, if the shard knew.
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

    /// Drops locks, if that is decided here or there are none.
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

/// Calls fail with the errno that the system call should report. Owners are named by their id alone.
impl Locks {
    pub(crate) fn new(meta: Meta, namespace: Namespace, open: Arc<Files>) -> Arc<Locks> {
        let (files, shards, waits) = (DashMap::new(), Mutex::default(), Mutex::default());
        let asked_to_wait = Semaphore::new(WAITS_ASKED_MAX);
        Arc::new(Locks { meta, namespace, open, files, shards, waits, asked_to_wait })
    }

    /// Takes a lock if nothing is in the way. ENOLCK.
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
                    // Before anybody else here is given a lock.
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
                    // It may be held all the same: then it goes with its owner's descriptors.
                    file.with(|state| state.table.take(wanted));
                }
                Err(error)
            }
        }
    }

    /// The same if it is decided here.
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
            // One that is cut in two makes two more.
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

    /// Lets go of what an owner has of a flavour in a range.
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

    /// The next who gets a lock here sees what was written. A failure is told to who closes or syncs the file.
    async fn settle(&self, inode: InodeId) {
        if let Err(error) = self.open.commit_inode(inode).await {
            tracing::debug!(%inode, %error, "bytes that were written under a lock are not committed");
        }
    }

    /// What is in the way of a lock; the process is known of this client's own.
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

    /// Waits until it is worth while to try again to take a lock that this one was in the way of. May be given up at any time.
    /// `detect`: EDEADLK if whoever has it waits for the owner.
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

    /// Forgets a file of which there is nothing to know, unless somebody else is about to use it.
    fn tidy(&self, inode: InodeId, file: &Arc<File>) {
        let is_idle = |file: &File| file.with(|state| !state.home && state.table.is_empty());
        if is_idle(file) {
            // The table's and the caller's.
            self.files.remove_if(&inode, |_, file| Arc::strong_count(file) <= 2 && is_idle(file));
        }
    }

    /// An own lock as it is named here; of others no process is known.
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

    /// A shard, which has answered a question of then, is asked from now on who wants a file back.
    fn attend(self: &Arc<Self>, shard: ShardId, sent: Option<BootInstant>) {
        let mut shards = lock(&self.shards);
        let heard = shards.entry(shard).or_insert(Heard { at: None, asked: false });
        heard.at = heard.at.max(sent);
        if !std::mem::replace(&mut heard.asked, true) {
            tokio::spawn(tend(Arc::downgrade(self), shard));
        }
    }

    /// Nothing was heard of a file's shard for long: is it still this client's?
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

    /// Hands a file's locks to its shard, which others ask.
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

    /// Gives up what is not used; one of the files of this shard that are left. If there is none, it is not asked any more.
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
        // Those of a shard that was split off.
        left.keys().filter(|other| **other != shard).for_each(|other| self.attend(*other, None));
        let mut shards = lock(&self.shards);
        // Looked at again under the lock, which whoever begins with a file takes after it.
        let one = self.homes().find(|(of, _)| *of == shard).map(|(_, (inode, _))| inode);
        if one.is_none() {
            shards.remove(&shard);
        }
        one
    }

    /// The files that are decided about here, with their shards.
    fn homes(&self) -> impl Iterator<Item = (ShardId, (InodeId, Arc<File>))> {
        let all = self.files.iter().filter(|entry| entry.value().with(|state| state.home));
        all.map(|entry| (self.meta.shard(*entry.key()), (*entry.key(), entry.value().clone())))
    }
}

/// Somebody waits, until this is dropped.
struct Waiting<'a>(&'a Mutex<Waits>, u64);

impl<'a> Waiting<'a> {
    /// EDEADLK.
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

/// Asks a shard, as long as there are files of it that this client decides about, which of them others want.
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
