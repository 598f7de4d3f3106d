//! File locks (flock, fcntl) that are valid across all clients.
//!
//! Most files are locked by one client only. The first client to lock a file becomes its "home" and
//! grants its locks locally, in memory. When another client wants a lock, the home hands the locks
//! back to the file's shard. The shard grants them as long as several clients hold some. While
//! they all want shared locks, each gets a blanket lock, and is the home of its own shared locks.
//!
//! Not here: the conflict rules (`pando_types`), signals and descriptors (`vfs`).
//!
//! Invariants: no lock is granted locally if the shard has been silent long enough to have ended
//! the session. Bytes written under a lock are committed before another client gets the lock, and
//! that client sees them. If the lock is lost first, they are never committed (`file/fencing.rs`).

mod delayed;
mod holders;
mod reclaim;
mod waiting;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use dashmap::DashMap;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use pando_metaclient::check_no_panic;
use pando_metaclient::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_metaclient::{BootInstant, Meta};
use pando_tasks::{Worker, WorkerGroup, WorkerKind};
use pando_types::file_lock::{Flavour, Lock, LockChange, LockReply, LockTable, WaitGraph};
use pando_types::limits::LOCKS_PER_FILE_MAX;
use pando_types::request::ChangeHints;
use pando_types::{Errno, ErrorKind, FsError, InodeId, SessionId, ShardId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, Semaphore};

use self::delayed::DelayedUnlock;
pub use self::holders::LockHolder;
use self::holders::{ExclusiveFiles, LockStanding};
use self::waiting::REMOTE_WAITS_MAX;
use crate::cache::recent::Recent;
use crate::file::Files;
use crate::namespace::Namespace;

/// A shard that answered within this time has not ended the session. The margin is for clock drift.
fn confirmation_ttl() -> Duration {
    pando_metaclient::time_scale::session_ttl() / 10 * 9
}

/// A file without locks is handed back after this time. Other clients then need no recall, and do
/// not wait if this client dies.
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);
/// With more files than this, those without locks are handed back at once.
const FILES_MAX: usize = 16 << 10;
/// Files that are handed back at the same time.
const HAND_BACK_MAX: usize = 64;
/// The time between two sweeps for idle files. A sweep visits every file.
const SWEEP_PAUSE: Duration = Duration::from_secs(1);

/// The file locks of one client.
pub struct Locks {
    this: Weak<Locks>,
    meta: Meta,
    namespace: Namespace,
    open_files: Arc<Files>,
    files: DashMap<InodeId, Arc<LockedFile>>,
    exclusive: Arc<ExclusiveFiles>,
    /// The shards with files whose home is this client or that it has locked exclusively, and when
    /// the last answered request was sent to each. Each has a task that sweeps its files.
    shards: Mutex<HashMap<ShardId, Option<BootInstant>>>,
    /// Which owners wait for which, to detect deadlocks.
    pub(crate) waits: Mutex<WaitGraph>,
    remote_waits: Semaphore,
    /// When programs last asked for an exclusive byte range of these files.
    written: Recent<InodeId, BootInstant>,
    workers: WorkerGroup,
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

/// A file that this client's programs lock.
struct LockedFile {
    inode: InodeId,
    mount_state: MountState,
    open_files: Arc<Files>,
    exclusive: Arc<ExclusiveFiles>,
    /// A call to hand the locks back waits for `requesting`.
    is_recalled: AtomicBool,
    state: Mutex<FileLockState>,
    /// Held while a request about the file's locks is in progress.
    requesting: tokio::sync::Mutex<()>,
    /// Held while the shard is asked for the locks of an ended session.
    reclaiming: tokio::sync::Mutex<()>,
    /// Notified when a lock is released, downgraded or handed back.
    changed: Notify,
}

#[derive(Default)]
struct FileLockState {
    /// The locks of this client's programs. The session in them is always [`SessionId::LEADER`].
    table: LockTable,
    /// The locks of ended sessions that their programs have not released yet.
    lost: LockTable,
    /// The session that holds the locks.
    session: Option<SessionId>,
    /// That session's locks cannot be reclaimed.
    is_lost: bool,
    /// Whether this client is the file's home and grants its locks locally.
    home: bool,
    /// As a home it grants only shared locks of this flavour, under a blanket lock.
    sharing: Option<Flavour>,
    used: Option<BootInstant>,
    /// Their locks are still in `table`.
    delayed: VecDeque<DelayedUnlock>,
    /// How [`ExclusiveFiles`] lists the file.
    standing: Option<LockStanding>,
    /// The content of `record`.
    saved: Option<SavedLocks>,
    record: StateRecord,
    lost_record: StateRecord,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SavedLocks {
    inode: InodeId,
    session: Option<SessionId>,
    home: bool,
    locks: Vec<Lock>,
}

impl Saved for SavedLocks {
    const KIND: StateKind = StateKind::FileLocks;
}

#[derive(Serialize, Deserialize)]
struct LostLocks(InodeId, Vec<Lock>);

impl Saved for LostLocks {
    const KIND: StateKind = StateKind::LostLocks;
}

impl FileLockState {
    /// Switches to a session. The locks of an earlier session are lost.
    fn set_session(&mut self, session: SessionId) {
        if self.session.replace(session).is_some_and(|old| old != session) {
            self.lose();
        }
        self.is_lost = false;
    }

    /// Makes this client the file's home. `locks` are the existing locks, if the shard had them.
    fn begin(&mut self, session: SessionId, locks: Option<Vec<Lock>>) {
        self.set_session(session);
        if let Some(locks) = locks {
            let own = locks.into_iter().map(|lock| lock.of(SessionId::LEADER)).collect();
            self.table = LockTable::of(own).unwrap_or_default();
        }
        self.home = true;
        self.sharing = None;
        self.used = Some(BootInstant::now());
    }

    /// Whether this client decides about such a lock.
    fn grants(&self, wanted: &Lock) -> bool {
        self.home && self.sharing.is_none_or(|flavour| flavour == wanted.flavour && !wanted.exclusive)
    }

    fn lose(&mut self) {
        self.home = false;
        self.is_lost = true;
        let table = std::mem::take(&mut self.table);
        for lock in table.locks() {
            self.lost.take(*lock);
        }
        if !table.is_empty() {
            tracing::warn!("file locks were lost: this client's session expired at the metadata servers");
        }
    }

    /// Refuses to upgrade a lost read lock, because its owner would write on top of stale data.
    fn check_upgrade(&self, wanted: &Lock) -> Result<(), FsError> {
        let is_lost_read = |lost: &Lock| lost.owner == wanted.owner && !lost.exclusive;
        if wanted.exclusive && wanted.flavour == Flavour::Range && self.lost.locks().iter().any(is_lost_read) {
            return Err(FsError::unavailable("a read lock was lost with the mount's session; unlock the file first"));
        }
        Ok(())
    }

    /// Whether a long silence of the file's shard must be noticed.
    fn needs_watching(&self) -> bool {
        self.home || has_exclusive(self.table.locks())
    }

    /// Whether there is an exclusive lock that is held, and one that is lost.
    fn exclusive_locks(&self) -> [bool; 2] {
        [&self.table, &self.lost].map(|table| has_exclusive(table.locks()))
    }
}

fn has_exclusive(locks: &[Lock]) -> bool {
    locks.iter().any(|lock| lock.exclusive)
}

impl LockedFile {
    fn with<T>(&self, visit: impl FnOnce(&mut FileLockState) -> T) -> T {
        let mut state = self.state.lock();
        let [was_held, was_lost] = state.exclusive_locks();
        let result = visit(&mut state);
        self.exclusive.update(self.inode, &mut state);
        let [is_held, is_lost] = state.exclusive_locks();
        if !is_held && (was_held || was_lost && !is_lost) {
            // An unlock counts even if an older lost lock is still there.
            self.open_files.note_lock_end(self.inode, was_lost || !is_lost);
        }
        if self.mount_state.is_enabled() {
            self.save(&mut state);
        }
        result
    }

    fn save(&self, state: &mut FileLockState) {
        if state.lost.is_empty() {
            state.lost_record.remove();
        } else {
            self.mount_state.save(&mut state.lost_record, || LostLocks(self.inode, state.lost.locks().to_vec()));
        }
        let session = state.session;
        // The shard tells a successor of the blanket lock.
        let home = state.home && state.sharing.is_none();
        let locks = state.table.locks();
        if state
            .saved
            .as_ref()
            .is_some_and(|saved| saved.session == session && saved.home == home && saved.locks == locks)
        {
            return;
        }
        let saved = state.saved.insert(SavedLocks { inode: self.inode, session, home, locks: locks.to_vec() });
        self.mount_state.save(&mut state.record, || saved.clone());
    }

    /// Releases a range locally. Returns false if the shard must release it.
    fn release_locally(&self, range: &Lock) -> bool {
        let (done, any) = self.with(|state| {
            state.lost.release(range);
            if state.home { (true, state.table.release(range)) } else { (!state.table.has(range), false) }
        });
        if any {
            self.changed.notify_waiters();
        }
        done
    }
}

/// Calls fail with the errno that the system call should report. Callers identify a lock owner by
/// its id; its session is always [`SessionId::LEADER`].
impl Locks {
    pub(crate) fn new(meta: Meta, namespace: Namespace, open_files: Arc<Files>) -> Arc<Locks> {
        let (files, shards, waits) = (DashMap::new(), Mutex::default(), Mutex::default());
        let remote_waits = Semaphore::new(REMOTE_WAITS_MAX);
        let workers = meta.supervisor().group();
        let locks = Arc::new_cyclic(|this| Locks {
            this: this.clone(),
            workers,
            meta,
            namespace,
            open_files,
            files,
            exclusive: Arc::default(),
            shards,
            waits,
            remote_waits,
            written: Recent::new(FILES_MAX),
        });
        let this = locks.this.clone();
        locks.open_files.set_lock_reclaim(Box::new(move |inode| {
            let locks = this.upgrade();
            Box::pin(
                async move { locks.ok_or_else(|| FsError::unavailable("this client is closed"))?.reclaim(inode).await },
            )
        }));
        locks
    }

    /// Takes the locks of a predecessor, and returns them.
    pub(crate) fn inherit(self: &Arc<Self>) -> Result<Vec<SavedLocks>, FsError> {
        let mut inherited = Vec::new();
        for (saved, record) in self.meta.mount_state().inherit::<SavedLocks>()? {
            inherited.push(saved.clone());
            let SavedLocks { inode, session, home, locks } = saved;
            if locks.is_empty() && !(home && self.meta.continues_session()) {
                continue;
            }
            let mut table = LockTable::default();
            for lock in locks {
                table.take(lock);
            }
            let mut state = FileLockState { table, session, home, record, ..FileLockState::default() };
            self.exclusive.update(inode, &mut state);
            *self.file(inode).state.lock() = state;
            if self.file(inode).state.lock().needs_watching() {
                self.watch_shard(self.meta.shard(inode), None);
            }
        }
        for (LostLocks(inode, locks), _) in self.meta.mount_state().inherit()? {
            self.file(inode).with(|state| locks.into_iter().for_each(|lock| state.lost.take(lock)));
        }
        self.inherit_unlocks()?;
        Ok(inherited)
    }

    /// Binds the open files of a predecessor to the sessions of their locks.
    pub(crate) fn fence_files(&self, inherited: &[SavedLocks]) {
        for saved in inherited {
            let file = self.files.get(&saved.inode).map(|file| file.clone());
            let state = file.as_ref().map(|file| file.state.lock());
            // The locks may have been reclaimed meanwhile.
            if let Some(session) = state.as_ref().and_then(|state| state.session).or(saved.session) {
                self.open_files.fence(saved.inode, session, has_exclusive(&saved.locks));
            }
        }
    }

    /// Takes a lock unless another one conflicts. ENOLCK.
    pub async fn take(self: &Arc<Self>, inode: InodeId, wanted: Lock) -> Result<Locking, FsError> {
        self.take_or_queue(inode, wanted, false).await
    }

    /// Like [`Locks::take`]. A caller that `waits` comes after earlier waiters, and keeps its place
    /// while it alternates this with [`Locks::wait`].
    #[doc(hidden)]
    pub async fn take_or_queue(
        self: &Arc<Self>,
        inode: InodeId,
        wanted: Lock,
        waits: bool,
    ) -> Result<Locking, FsError> {
        check_no_panic(self.meta.supervisor())?;
        let file = self.file(inode);
        if let Some(result) = self.take_locally(inode, &file, wanted, false) {
            return result;
        }
        let hints =
            ChangeHints { waits_for_lock: waits, shares_locks: self.shares(inode, &wanted), ..Default::default() };
        let result = self.take_at_shard(inode, &file, wanted, hints).await;
        self.remove_if_unused(inode, &file);
        result
    }

    /// A database takes a shared range before each exclusive one, and would hand each blanket back.
    fn shares(&self, inode: InodeId, wanted: &Lock) -> bool {
        if wanted.flavour == Flavour::Range && wanted.exclusive {
            self.written.insert(inode, BootInstant::now());
        }
        let was_written = self.written.find(&inode).is_some_and(|at| at.elapsed() < IDLE_TIME_MAX);
        !wanted.exclusive && (wanted.flavour == Flavour::Flock || !was_written)
    }

    /// Whether a program of this client has a lock on the file.
    #[doc(hidden)]
    pub fn has_any(&self, inode: InodeId) -> bool {
        self.files.get(&inode).is_some_and(|file| file.with(|state| !state.table.is_empty()))
    }

    /// The same, for an exclusive lock that begins at this byte.
    #[doc(hidden)]
    pub fn has_exclusive_at(&self, inode: InodeId, start: u64) -> bool {
        let is_wanted = |lock: &Lock| lock.exclusive && lock.start == start;
        self.files.get(&inode).is_some_and(|file| file.state.lock().table.locks().iter().any(is_wanted))
    }

    /// Whether a program relies on a lock on the file that has ended with its session.
    #[doc(hidden)]
    pub fn has_lost(&self, inode: InodeId) -> bool {
        let session = self.meta.session();
        self.files.get(&inode).is_some_and(|file| {
            let state = file.state.lock();
            !state.lost.is_empty() || !state.table.is_empty() && state.session != session
        })
    }

    /// The host of the client that holds a lock, if its shard knows that.
    #[doc(hidden)]
    pub async fn host_of(&self, inode: InodeId, held: Lock) -> Option<String> {
        self.meta.lock_host(inode, held.owner.session).await
    }

    async fn take_at_shard(
        self: &Arc<Self>,
        inode: InodeId,
        file: &LockedFile,
        wanted: Lock,
        hints: ChangeHints,
    ) -> Result<Locking, FsError> {
        let _requesting = file.requesting.lock().await;
        self.reclaim_file(file).await?;
        self.send_delayed(file).await?;
        let mut anew = false;
        loop {
            if let Some(result) = self.take_locally(inode, file, wanted, anew) {
                return result;
            }
            if file.with(|state| state.grants(&wanted)) {
                self.confirm(file).await?;
                continue;
            }
            if file.with(|state| state.home) {
                self.return_locks(file).await?;
            }
            if file.with(|state| state.table.converts(&wanted)) {
                self.release_at_shard(inode, file, wanted).await?;
            }
            let sent = BootInstant::now();
            let reply = self.request_lock(inode, file, wanted, hints).await?;
            anew = true;
            match reply {
                LockReply::Home { session, locks } => {
                    // Fetch other clients' writes before any local program can get a lock.
                    self.open_files.prepare_for_lock(inode).await?;
                    file.with(|state| state.begin(session, locks));
                    self.watch_shard(self.meta.shard(inode), Some(sent));
                }
                LockReply::Sharing(session, flavour) => {
                    self.open_files.prepare_for_lock(inode).await?;
                    file.with(|state| {
                        state.begin(session, None);
                        state.sharing = Some(flavour);
                    });
                    self.watch_shard(self.meta.shard(inode), Some(sent));
                }
                LockReply::Taken(session) => {
                    file.with(|state| {
                        state.set_session(session);
                        state.table.take(wanted);
                        state.check_upgrade(&wanted)
                    })?;
                    if wanted.exclusive {
                        self.watch_shard(self.meta.shard(inode), Some(sent));
                    }
                    self.open_files.prepare_for_lock(inode).await?;
                    if wanted.exclusive {
                        self.open_files.fence(inode, session, true);
                    }
                    return Ok(Locking::Held { anew });
                }
                LockReply::Blocked(blocker) => return Ok(Locking::Blocked(self.to_local(blocker))),
                LockReply::Held(_) => return Err(FsError::bug("the shard did not recall the file's locks")),
            }
        }
    }

    async fn request_lock(
        &self,
        inode: InodeId,
        file: &LockedFile,
        wanted: Lock,
        hints: ChangeHints,
    ) -> Result<LockReply, FsError> {
        self.namespace.sync(inode).await?;
        match self.meta.with_hints(hints).take_lock(inode, wanted).await {
            Ok(reply) => Ok(reply),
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
    fn take_locally(
        &self,
        inode: InodeId,
        file: &LockedFile,
        wanted: Lock,
        anew: bool,
    ) -> Option<Result<Locking, FsError>> {
        let confirmed = self.is_confirmed(inode);
        file.with(|state| {
            if !state.grants(&wanted) || !confirmed || state.session != self.meta.session() {
                return None;
            }
            if let Err(error) = state.check_upgrade(&wanted) {
                return Some(Err(error));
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
            let is_downgrade = state.table.has(&wanted) && !wanted.exclusive;
            state.table.take(wanted);
            if wanted.exclusive {
                self.open_files.fence(inode, state.session.expect("a home has a session"), true);
            }
            if is_downgrade {
                file.changed.notify_waiters();
            }
            Some(Ok(Locking::Held { anew }))
        })
    }

    /// Releases an owner's locks of one flavour in a range.
    pub async fn release(&self, inode: InodeId, range: Lock) -> Result<(), FsError> {
        check_no_panic(self.meta.supervisor())?;
        let Some(file) = self.files.get(&inode).map(|file| file.clone()) else { return Ok(()) };
        // An unlock must not fail. Without an answer, the changes under the lock are dropped.
        self.reclaim_file(&file).await.ok();
        if !file.release_locally(&range) {
            let _requesting = file.requesting.lock().await;
            if !file.release_locally(&range) {
                self.release_or_delay(&file, range).await?;
            }
        }
        self.remove_if_unused(inode, &file);
        Ok(())
    }

    async fn release_at_shard(&self, inode: InodeId, file: &LockedFile, range: Lock) -> Result<(), FsError> {
        let committed = self.open_files.commit_before_unlock(inode).await;
        committed
            .map_err(|error| FsError::unavailable(format!("data written under a lock is not saved yet: {error}")))?;
        match self.meta.change_lock(inode, LockChange::Release(range)).await {
            Err(error) if error.errno != Errno::ENOENT => return Err(error),
            _ => file.with(|state| {
                state.lost.release(&range);
                state.table.release(&range)
            }),
        };
        file.changed.notify_waiters();
        Ok(())
    }

    /// The lock that conflicts with `wanted`, if any. Only this client's locks include a process
    /// id.
    pub async fn blocker(self: &Arc<Self>, inode: InodeId, wanted: Lock) -> Result<Option<Lock>, FsError> {
        check_no_panic(self.meta.supervisor())?;
        let file = self.file(inode);
        let blocker = loop {
            match file.with(|state| state.grants(&wanted).then(|| state.table.blocker(&wanted))) {
                Some(blocker) if self.is_confirmed(inode) => break blocker,
                Some(_) => {
                    let _requesting = file.requesting.lock().await;
                    self.confirm(&file).await?;
                }
                None => {
                    self.namespace.sync(inode).await?;
                    break self.meta.blocker(inode, wanted, false, false).await?.map(|blocker| self.to_local(blocker));
                }
            }
        };
        self.remove_if_unused(inode, &file);
        Ok(blocker)
    }

    fn file(&self, inode: InodeId) -> Arc<LockedFile> {
        let entry = self.files.entry(inode).or_insert_with(|| {
            Arc::new(LockedFile {
                inode,
                mount_state: self.meta.mount_state().clone(),
                open_files: self.open_files.clone(),
                exclusive: self.exclusive.clone(),
                is_recalled: AtomicBool::new(false),
                state: Mutex::default(),
                requesting: tokio::sync::Mutex::default(),
                reclaiming: tokio::sync::Mutex::default(),
                changed: Notify::new(),
            })
        });
        entry.clone()
    }

    /// Removes a file that has no state left, unless another call is using it.
    fn remove_if_unused(&self, inode: InodeId, file: &Arc<LockedFile>) {
        let is_idle =
            |file: &LockedFile| file.with(|state| !state.home && state.table.is_empty() && state.lost.is_empty());
        if is_idle(file) {
            // The two references are the table's and the caller's.
            self.files.remove_if(&inode, |_, file| Arc::strong_count(file) <= 2 && is_idle(file));
        }
    }

    /// Converts a shard's lock for local callers: hides the own session and other clients' pids.
    fn to_local(&self, held: Lock) -> Lock {
        match self.meta.session() == Some(held.owner.session) {
            true => held.of(SessionId::LEADER),
            false => Lock { pid: 0, ..held },
        }
    }

    fn is_confirmed(&self, inode: InodeId) -> bool {
        self.shards
            .lock()
            .get(&self.meta.shard(inode))
            .and_then(|at| *at)
            .is_some_and(|at| at.elapsed() < confirmation_ttl())
    }

    /// Records that a shard answered a request sent at `sent`, and starts sweeping its files.
    fn watch_shard(self: &Arc<Self>, shard: ShardId, sent: Option<BootInstant>) {
        let mut shards = self.shards.lock();
        let confirmed = shards.entry(shard).or_insert_with(|| {
            self.workers
                .start(WorkerKind::LockReturn, |worker| sweep_periodically(worker, Arc::downgrade(self), shard));
            None
        });
        *confirmed = sent.max(*confirmed);
    }

    /// Records that a shard answered a poll, which has renewed the session there.
    pub(crate) fn shard_answered(&self, session: SessionId, shard: ShardId, sent: BootInstant) {
        if self.meta.session() == Some(session)
            && let Some(confirmed) = self.shards.lock().get_mut(&shard)
        {
            *confirmed = Some(sent).max(*confirmed);
        }
    }

    /// Starts handing back the locks of files that other clients want.
    pub(crate) fn recall(self: &Arc<Self>, files: &[InodeId]) {
        for &inode in files {
            let locks = self.clone();
            self.meta.supervisor().spawn("lock-recall", async move { locks.hand_back(inode).await });
        }
    }

    /// Hands a file's locks back to its shard.
    async fn hand_back(self: &Arc<Self>, inode: InodeId) {
        let file = self.file(inode);
        // The shard repeats its recall, and during an outage each attempt takes long.
        if file.is_recalled.swap(true, Ordering::AcqRel) {
            return;
        }
        let requesting = file.requesting.lock().await;
        file.is_recalled.store(false, Ordering::Release);
        if let Err(error) = self.return_locks(&file).await {
            tracing::debug!(%inode, %error, "cannot hand back a file's locks");
        }
        drop(requesting);
        self.remove_if_unused(inode, &file);
    }

    /// The caller holds `requesting`.
    async fn return_locks(self: &Arc<Self>, file: &LockedFile) -> Result<(), FsError> {
        let inode = file.inode;
        let was_home = file.with(|state| std::mem::take(&mut state.home));
        if let Err(error) = self.open_files.commit_before_unlock(inode).await {
            tracing::warn!(%inode, %error, "other clients cannot lock a file until its data is saved");
            file.with(|state| {
                state.home = was_home;
                state.used = Some(BootInstant::now());
            });
            self.watch_shard(self.meta.shard(inode), None);
            return Err(error);
        }
        let session = file.with(|state| state.session);
        let locks = file.with(|state| state.table.locks().to_vec());
        let returned = self.meta.change_lock(inode, LockChange::HandBack(locks)).await;
        let is_lost = was_home && returned.as_ref().is_err_and(|error| error.errno == Errno::ESTALE);
        file.with(|state| {
            // A commit may have reclaimed the locks meanwhile.
            if is_lost && state.session == session {
                state.lose();
            }
        });
        file.changed.notify_waiters();
        if is_lost { Ok(()) } else { returned }
    }

    /// Hands back a shard's idle files. Returns whether any of its files remain.
    async fn sweep(self: &Arc<Self>, shard: ShardId) -> bool {
        let mut locked = Vec::from_iter(self.home_files().filter(|(of, _)| *of == shard).map(|(_, (_, file))| file));
        locked.retain(|file| !file.state.lock().table.is_empty());
        // After a failure, the next sweep tries again.
        let reclaim = |file: Arc<LockedFile>| async move { self.reclaim_file(&file).await.unwrap_or_default() };
        stream::iter(locked).for_each_concurrent(HAND_BACK_MAX, reclaim).await;
        let idle_time = if self.files.len() > FILES_MAX { Duration::ZERO } else { IDLE_TIME_MAX };
        let is_idle =
            |state: &FileLockState| state.table.is_empty() && state.used.is_none_or(|at| at.elapsed() >= idle_time);
        let idle = self.home_files().filter(|(of, file)| *of == shard && file.1.with(|state| is_idle(state)));
        let idle: Vec<InodeId> = idle.map(|(_, (inode, _))| inode).collect();
        stream::iter(idle).for_each_concurrent(HAND_BACK_MAX, |inode| self.hand_back(inode)).await;
        let left = self.shards_to_watch();
        // A split may have moved files to a shard that is not watched yet.
        left.iter().filter(|other| **other != shard).for_each(|other| self.watch_shard(*other, None));
        let mut shards = self.shards.lock();
        // Check again under the mutex, which a call takes after it becomes a file's home.
        let has_files = self.shards_to_watch().contains(&shard);
        if !has_files {
            shards.remove(&shard);
        }
        has_files
    }

    fn shards_to_watch(&self) -> BTreeSet<ShardId> {
        let watched = self.files.iter().filter(|entry| entry.value().state.lock().needs_watching());
        watched.map(|entry| self.meta.shard(*entry.key())).collect()
    }

    /// The files whose home is this client, with their shards.
    fn home_files(&self) -> impl Iterator<Item = (ShardId, (InodeId, Arc<LockedFile>))> {
        let all = self.files.iter().filter(|entry| entry.value().with(|state| state.home));
        all.map(|entry| (self.meta.shard(*entry.key()), (*entry.key(), entry.value().clone())))
    }
}

/// Sweeps a shard's files while this client is the home of any. Boxed because a sweep may start
/// this task for another shard.
fn sweep_periodically(worker: Worker, locks: Weak<Locks>, shard: ShardId) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        loop {
            worker.pause(SWEEP_PAUSE).await;
            let Some(locks) = locks.upgrade() else { return };
            if !worker.infallible_round(locks.sweep(shard)).await {
                return;
            }
        }
    })
}
