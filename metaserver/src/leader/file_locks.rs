//! Grants file locks (flock and fcntl), and lets clients wait for them.
//!
//! The first client that locks a file becomes its home, and manages its locks in memory. When
//! another client wants a lock, the leader recalls the file, and the shard stores its locks.
//! Clients that only want shared locks get blanket locks instead, which a writer recalls alike.
//! Waiting clients repeat their requests, so a new leader needs no list of them.
//!
//! Not here: the conflict rules (types), the stored locks (engine), the order of waiters
//! (`lock_queue.rs`). Invariants: a client stops
//! being a file's home only by handing it back or by losing its session; until then the whole file
//! counts as locked; every wait ends after [`ANSWER_AFTER`].

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use pando_engine::keys::file_lock::FileLocks;
use pando_engine::read;
use pando_types::file_lock::{LAST_BYTE, Lock, LockChange, LockReply, Owner, WaitGraph};
use pando_types::limits::SESSION_TTL_MS;
use pando_types::request::ChangeHints;
use pando_types::{Command, Envelope, Errno, FeatureLevel, FsError, InodeId, Reply, SessionId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::lock_queue::{LockQueue, PLACE_TIME};
use super::{Leader, sweep};

/// The longest that a request waits. It is well below the client's retry timeout.
const ANSWER_AFTER: Duration = Duration::from_millis(SESSION_TTL_MS / 30);

/// The requests that wait for file locks in one shard.
#[derive(Default)]
pub(crate) struct LockWaits {
    waits: Mutex<WaitGraph>,
    /// Notified when a file's locks change.
    watched: Mutex<HashMap<InodeId, Weak<Notify>>>,
    queues: Mutex<HashMap<InodeId, LockQueue>>,
}

/// What stands between a request and its lock.
#[derive(Default)]
struct LockConflicts {
    blockers: Vec<Lock>,
    /// Other clients have locks on the file, or have just handed it back.
    is_contended: bool,
    /// The lock's owner has another one on the file, which a waiter may be waiting for.
    has_lock: bool,
    /// The client grants the file's locks itself.
    is_home: bool,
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
        self.with_queue(file, |queue| queue.note_change(Instant::now()));
    }

    fn with_queue<T>(&self, file: InodeId, access: impl FnOnce(&mut LockQueue) -> T) -> Option<T> {
        self.queues.lock().get_mut(&file).map(access)
    }

    fn join_queue(&self, file: InodeId, lock: Lock) {
        let now = Instant::now();
        let mut queues = self.queues.lock();
        sweep::before_insert(&mut queues, |queue| queue.waiting(now).next().is_some());
        queues.entry(file).or_insert_with(|| LockQueue::new(now)).join(lock, now);
    }

    /// Keeps a waiter's place while a request runs this long. Returns what wakes it, if it has one.
    fn keep_place(&self, file: InodeId, lock: &Lock, time: Duration) -> Option<Arc<Notify>> {
        let now = Instant::now();
        self.with_queue(file, |queue| queue.keep_place(lock, now + time + PLACE_TIME, now)).flatten()
    }

    fn comes_first(&self, file: InodeId, wanted: &Lock) -> Option<Lock> {
        self.with_queue(file, |queue| queue.comes_first(wanted, Instant::now())).flatten()
    }

    /// Whether another waiter is queued that `selects` picks.
    fn has_waiter(&self, file: InodeId, own: &Lock, selects: impl Fn(&Lock) -> bool) -> bool {
        let has = |queue: &mut LockQueue| queue.waiting(Instant::now()).any(|lock| lock != own && selects(lock));
        self.with_queue(file, has) == Some(true)
    }

    /// Takes the waiters out of the queue that a reply has served.
    fn served(&self, file: InodeId, wanted: &Lock, reply: &LockReply) {
        let is_served = |lock: &Lock| match reply {
            LockReply::Taken(_) => lock == wanted,
            LockReply::Home { .. } => true,
            LockReply::Sharing(_, flavour) => !lock.exclusive && lock.flavour == *flavour,
            LockReply::Blocked(_) | LockReply::Held(_) => false,
        };
        self.with_queue(file, |queue| queue.leave(wanted.owner.session, is_served));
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
    pub(crate) async fn change_file_locks(
        &self,
        envelope: Envelope,
        is_retry: bool,
        hints: ChangeHints,
    ) -> Result<Reply, FsError> {
        let session = envelope.op.session;
        let reply = self.apply_lock_change(envelope, is_retry, hints).await?;
        self.withdraw_silence(session).await.map_err(|error| FsError::unavailable(error.detail))?;
        Ok(reply)
    }

    async fn apply_lock_change(
        &self,
        envelope: Envelope,
        is_retry: bool,
        hints: ChangeHints,
    ) -> Result<Reply, FsError> {
        let Command::Lock { inode, change } = &envelope.command else {
            return Err(FsError::bug("the command is not a change of file locks"));
        };
        let inode = *inode;
        let LockChange::Take(lock) = *change else {
            return self.change(envelope).await.inspect(|_| self.lock_waits.changed(inode));
        };
        let wanted = lock.of(envelope.op.session);
        if !hints.waits_for_lock {
            return self.take_lock(envelope, inode, wanted, is_retry, hints).await;
        }
        self.lock_waits.join_queue(inode, wanted);
        self.lock_waits.keep_place(inode, &wanted, ANSWER_AFTER);
        let reply = self.take_lock(envelope, inode, wanted, is_retry, hints).await;
        if matches!(reply, Ok(Reply::Lock(LockReply::Blocked(_)))) {
            self.lock_waits.keep_place(inode, &wanted, Duration::ZERO);
        } else {
            self.lock_waits.with_queue(inode, |queue| queue.leave(wanted.owner.session, |lock| *lock == wanted));
        }
        reply
    }

    async fn take_lock(
        &self,
        envelope: Envelope,
        inode: InodeId,
        wanted: Lock,
        is_retry: bool,
        hints: ChangeHints,
    ) -> Result<Reply, FsError> {
        let deadline = Instant::now() + ANSWER_AFTER;
        let blocked = |blocker| Ok(Reply::Lock(LockReply::Blocked(blocker)));
        loop {
            // A request behind a waiter recalls nothing, but only the state says whether it is.
            let first = self.lock_waits.comes_first(inode, &wanted).filter(|_| hints.waits_for_lock);
            let conflicts = self.conflicts(inode, &wanted, if first.is_some() { None } else { Some(deadline) }).await?;
            let first = first.filter(|_| !conflicts.has_lock);
            if !is_retry && let Some(blocker) = conflicts.blockers.first().copied().or(first) {
                return blocked(blocker);
            }
            let command = Command::Lock { inode, change: self.way_to_take(inode, &wanted, &conflicts, hints) };
            match self.change(Envelope { command, ..envelope.clone() }).await? {
                // Another client became the file's home first.
                Reply::Lock(LockReply::Held(_)) if Instant::now() < deadline && first.is_none() => {}
                Reply::Lock(LockReply::Held(holder)) => return blocked(assumed_lock(holder, &wanted)),
                Reply::Lock(LockReply::Blocked(blocker)) => return blocked(blocker),
                reply => {
                    if let Reply::Lock(reply) = &reply {
                        self.lock_waits.served(inode, &wanted, reply);
                    }
                    self.lock_waits.changed(inode);
                    return Ok(reply);
                }
            }
        }
    }

    /// A client may grant locks itself only while no waiter would have to recall that right.
    fn way_to_take(&self, file: InodeId, wanted: &Lock, conflicts: &LockConflicts, hints: ChangeHints) -> LockChange {
        let may_share = hints.shares_locks && !wanted.exclusive && conflicts.is_contended;
        if self.replica.proposer.level() < FeatureLevel::LOCK_QUEUES {
            LockChange::Take(*wanted)
        } else if may_share && !self.lock_waits.has_waiter(file, wanted, |waiter| waiter.exclusive) {
            LockChange::Share(*wanted)
        } else if self.lock_waits.has_waiter(file, wanted, |waiter| waiter.owner.session != wanted.owner.session) {
            LockChange::TakeAtShard(*wanted)
        } else {
            LockChange::Take(*wanted)
        }
    }

    /// Finds the locks that conflict with `wanted`. With a deadline, it recalls the clients that
    /// grant such locks themselves, and waits for them until then.
    async fn conflicts(
        &self,
        file: InodeId,
        wanted: &Lock,
        deadline: Option<Instant>,
    ) -> Result<LockConflicts, FsError> {
        let changed = self.lock_waits.watch(file);
        let mut has_recalled = false;
        let mut asked = Vec::new();
        loop {
            let change = changed.notified();
            tokio::pin!(change);
            change.as_mut().enable();
            let mut conflicts = conflicts_in(self.stored_locks(file).await?, wanted);
            conflicts.is_contended |= has_recalled;
            let is_assumed = |lock: &&Lock| lock.is_blanket() || **lock == assumed_lock(lock.owner.session, wanted);
            let granters: Vec<SessionId> =
                conflicts.blockers.iter().filter(is_assumed).map(|lock| lock.owner.session).collect();
            let Some(deadline) = deadline else { return Ok(conflicts) };
            for granter in granters.iter().filter(|granter| !asked.contains(*granter)) {
                self.clients.recall_file_locks(*granter, file);
            }
            if granters.is_empty() || granters.len() < conflicts.blockers.len() || Instant::now() >= deadline {
                return Ok(conflicts);
            }
            has_recalled = true;
            // Each of many answers wakes this request, and must not recall the others again.
            let is_woken = tokio::time::timeout_at(deadline.min(Instant::now() + PLACE_TIME), change).await.is_ok();
            asked = if is_woken && conflicts.blockers[0].is_blanket() { granters } else { Vec::new() };
        }
    }

    async fn stored_locks(&self, file: InodeId) -> Result<Option<FileLocks>, FsError> {
        self.read_slot(file.slot(), |_| false, |view, _| read::file_locks(view, self.replica.shard, file)).await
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
        if !wait {
            return Ok(self.conflicts(file, &wanted, Some(deadline)).await?.blockers.first().copied());
        }
        let turn = self.lock_waits.keep_place(file, &wanted, ANSWER_AFTER);
        let blocker = self.wait_for_lock(file, wanted, turn, detect, deadline).await;
        self.lock_waits.keep_place(file, &wanted, Duration::ZERO);
        blocker
    }

    /// A waiter with a `turn` is woken only when it is next, so a change costs the same for any
    /// number of them.
    async fn wait_for_lock(
        &self,
        file: InodeId,
        wanted: Lock,
        turn: Option<Arc<Notify>>,
        detect: bool,
        deadline: Instant,
    ) -> Result<Option<Lock>, FsError> {
        let changed = turn.clone().unwrap_or_else(|| self.lock_waits.watch(file));
        let comes_first = || turn.as_ref().and_then(|_| self.lock_waits.comes_first(file, &wanted));
        loop {
            let mut change = Box::pin(changed.notified());
            change.as_mut().enable();
            let first = comes_first();
            let conflicts = self.conflicts(file, &wanted, if first.is_some() { None } else { Some(deadline) }).await?;
            if conflicts.is_home {
                self.lock_waits.with_queue(file, |queue| queue.leave(wanted.owner.session, |_| true));
                return Ok(None);
            }
            let first = first.filter(|_| !conflicts.has_lock);
            let blocker = conflicts.blockers.first().copied().or(first);
            if blocker.is_none() || Instant::now() >= deadline {
                return Ok(blocker);
            }
            let _waiting = detect.then(|| self.lock_waits.wait(wanted.owner, &conflicts.blockers)).transpose()?;
            // Nothing wakes a waiter when an earlier one loses its place.
            loop {
                let until = if first.is_some() { deadline.min(Instant::now() + PLACE_TIME / 4) } else { deadline };
                let is_woken = tokio::time::timeout_at(until, &mut change).await.is_ok();
                if is_woken || Instant::now() >= deadline || comes_first().is_none() {
                    break;
                }
            }
        }
    }

    /// The host of a session, if it has a lock on the file.
    pub(crate) async fn lock_host(&self, file: InodeId, holder: SessionId) -> Result<Option<String>, FsError> {
        let has_lock = match self.stored_locks(file).await? {
            Some(FileLocks::Home(home)) => home == holder,
            Some(FileLocks::Shared(table)) => table.locks().iter().any(|lock| lock.owner.session == holder),
            None => false,
        };
        Ok(self.clients.contact_of(holder).1.filter(|_| has_lock).map(|peer| peer.host))
    }
}

fn conflicts_in(known: Option<FileLocks>, wanted: &Lock) -> LockConflicts {
    let session = wanted.owner.session;
    match known {
        None => LockConflicts::default(),
        Some(FileLocks::Home(holder)) if holder == session => LockConflicts { is_home: true, ..Default::default() },
        Some(FileLocks::Home(holder)) => {
            LockConflicts { blockers: vec![assumed_lock(holder, wanted)], is_contended: true, ..Default::default() }
        }
        Some(FileLocks::Shared(table)) => LockConflicts {
            blockers: table.blockers(wanted).copied().collect(),
            is_contended: !table.belongs_to(session),
            has_lock: table.locks().iter().any(|held| held.owner == wanted.owner),
            is_home: false,
        },
    }
}
