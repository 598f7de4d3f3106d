//! One delegated directory: its cached tree, and the changes not yet delivered to its shard.
//!
//! Changes take effect locally first. They are delivered in order and in batches, after a short
//! delay or as soon as a caller waits for them.
//!
//! Invariants: a crash loses only the latest changes, never one in the middle. No name or attribute
//! changes locally once the delegation is recalled, or while its shard has been silent for too
//! long.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pando_metrics::Wait;
use pando_types::command::{AttrChange, Commit, Create, NewNode};
use pando_types::delegation::{Delivered, Delivery, LocalChange};
use pando_types::limits::{CHANGES_PER_DELIVERY_MAX, DELEGATION_TTL_MS, ENTRY_BYTES_MAX, INODES_PER_RESERVE_MAX};
use pando_types::request::DirectoryPage;
use pando_types::{Attr, Errno, FileName, FsError, InodeId, Reply, SessionId, Timestamp};
use tokio::sync::{Notify, oneshot};

use super::lost::{Lost, concerned};
use super::tree::{Found, Tree};
use crate::boot_clock::BootInstant;
use crate::detached::detached;
use crate::file::Committed;
use crate::meta::Meta;

/// How long changes are batched unless a caller waits. It is longer than a server's fsync, and
/// short enough that a crash loses little.
const LINGER: Duration = Duration::from_millis(5);
/// The most undelivered changes. A caller that makes more waits for a delivery.
const OUTBOX_MAX: usize = 8 * CHANGES_PER_DELIVERY_MAX;
/// The most names cached per delegation, at about 300 bytes each. The oldest directories are
/// evicted.
const NAMES_MAX: usize = 64 << 10;
const TTL: Duration = Duration::from_millis(DELEGATION_TTL_MS);

/// The delegation of the directory `root` and everything created below it.
pub(crate) struct Delegation {
    pub(crate) root: InodeId,
    /// The session that holds the delegation. The delegation ends with it.
    pub(crate) session: SessionId,
    state: Mutex<State>,
    /// Held while a request is in progress, so that deliveries stay in order.
    sending: tokio::sync::Mutex<()>,
    /// The number of live [`ExpediteGuard`]s.
    hurried: AtomicUsize,
    hurry: Notify,
    begun: BootInstant,
    /// When the last answered poll was sent, in milliseconds since `begun`.
    heard: AtomicU64,
    lost: Arc<Lost>,
}

struct State {
    phase: Phase,
    tree: Tree,
    ids: Range<u64>,
    /// A time of the shard and when it arrived. Estimates from it lag slightly, so a local change
    /// is never dated later than its delivery.
    clock: (Timestamp, BootInstant),
    outbox: VecDeque<Outgoing>,
    /// Undelivered attribute changes with their change numbers. They are applied again on top of
    /// the result of an earlier commit.
    sets: HashMap<InodeId, Vec<(u64, Timestamp, AttrChange)>>,
    /// The number of changes so far. `answered_count` of them were answered or have failed.
    made: u64,
    told: u64,
    /// Whether a task is waiting to start the next delivery.
    lingering: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// No inode ids are reserved yet, and no call is answered locally.
    New,
    Open,
    /// The delegation is recalled. Only commits are still accepted.
    Ending,
    /// The last delivery, which returns the delegation, is in progress.
    Leaving,
    /// The delegation is returned or lost.
    Ended,
}

struct Outgoing {
    delivered: Delivered,
    answer: Option<oneshot::Sender<Committed>>,
}

/// The outcome of trying a change locally.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Local<T> {
    Done(T),
    /// Inode ids must be reserved first.
    NeedsIds,
    /// The outbox is full and must be delivered first.
    Full,
    /// The caller must deliver the outbox and then send the change to the shard.
    Remote,
}

impl Delegation {
    /// The delegation of a new directory, whose create request was sent at `begun`.
    pub(crate) fn new(attr: Attr, session: SessionId, begun: BootInstant, lost: Arc<Lost>) -> Delegation {
        let state = State {
            phase: Phase::New,
            clock: (attr.ctime, BootInstant::now()),
            ids: 0..0,
            outbox: VecDeque::new(),
            sets: HashMap::new(),
            made: 0,
            told: 0,
            lingering: false,
            tree: Tree::new(attr.clone()),
        };
        Delegation {
            root: attr.inode,
            session,
            state: Mutex::new(state),
            sending: tokio::sync::Mutex::default(),
            hurried: AtomicUsize::new(0),
            hurry: Notify::new(),
            begun,
            heard: AtomicU64::new(0),
            lost,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the state, if calls may be answered from it.
    fn open(&self) -> Option<MutexGuard<'_, State>> {
        let state = self.lock();
        let since = self.begun.elapsed().saturating_sub(Duration::from_millis(self.heard.load(Ordering::Acquire)));
        (state.phase == Phase::Open && since < TTL).then_some(state)
    }

    /// Whether calls are answered locally, while the shard keeps other clients out.
    pub(crate) fn is_open(&self) -> bool {
        self.open().is_some()
    }

    /// Records that the shard answered a poll sent at `sent`.
    pub(crate) fn hear(&self, sent: BootInstant) {
        let at = sent.saturating_duration_since(self.begun).as_millis() as u64;
        self.heard.fetch_max(at, Ordering::AcqRel);
    }

    /// Looks a name up locally. `None` if the shard must be asked.
    pub(crate) fn lookup(&self, parent: InodeId, name: &FileName) -> Option<Found> {
        self.open()?.tree.lookup(parent, name)
    }

    /// The cached attributes of an inode.
    pub(crate) fn attr(&self, inode: InodeId) -> Option<Attr> {
        self.open()?.tree.attr(inode).cloned()
    }

    /// A page of a cached directory. Entries lack the attributes that are not cached.
    pub(crate) fn page(
        &self,
        directory: InodeId,
        after: Option<&FileName>,
        plus: bool,
        limit: usize,
    ) -> Option<DirectoryPage> {
        self.open()?.tree.page(directory, after, plus, limit)
    }

    /// Creates a name and an inode locally. EEXIST, EMLINK.
    pub(crate) fn create(&self, create: &Create) -> Result<Local<Attr>, Errno> {
        if self.lock().phase == Phase::New {
            return Ok(Local::NeedsIds);
        }
        let Some(mut state) = self.open().filter(|state| state.tree.has_directory(create.parent)) else {
            return Ok(Local::Remote);
        };
        if state.outbox.len() >= OUTBOX_MAX {
            return Ok(Local::Full);
        }
        if state.ids.is_empty() {
            return Ok(Local::NeedsIds);
        }
        let (inode, now) = (InodeId(state.ids.start), state.now());
        let mut create = create.clone();
        if let NewNode::Directory { slot } = &mut create.node {
            *slot = self.root.slot();
        }
        let attr = state.tree.create(&create, inode, now)?;
        state.ids.start += 1;
        state.push(now, LocalChange::Create { create, inode }, None);
        Ok(Local::Done(attr))
    }

    /// Changes the attributes of a cached inode locally.
    pub(crate) fn set(&self, inode: InodeId, change: &AttrChange) -> Local<Attr> {
        let Some(mut state) = self.open() else { return Local::Remote };
        if state.outbox.len() >= OUTBOX_MAX {
            return Local::Full;
        }
        let now = state.now();
        if state.tree.attr(inode).is_none() {
            return Local::Remote;
        }
        let Some(attr) = state.tree.set(inode, change, now) else { return Local::Remote };
        state.push(now, LocalChange::SetAttr { inode, change: *change }, None);
        let number = state.made;
        state.sets.entry(inode).or_default().push((number, now, *change));
        Local::Done(attr)
    }

    /// Queues a commit behind the earlier changes. Returns it if the delegation accepts no commits.
    pub(crate) fn commit(&self, commit: Commit) -> Result<oneshot::Receiver<Committed>, Commit> {
        let mut state = self.lock();
        if matches!(state.phase, Phase::New | Phase::Leaving | Phase::Ended) {
            return Err(commit);
        }
        let (sender, answer) = oneshot::channel();
        let now = state.now();
        state.push(now, LocalChange::Commit(commit), Some(sender));
        Ok(answer)
    }

    /// Reserves more inode ids. Returns false if that fails or the delegation has ended.
    pub(crate) async fn reserve(&self, meta: &Meta) -> bool {
        let _turn = Wait::Metadata.during(self.sending.lock()).await;
        if !self.lock().ids.is_empty() {
            return true;
        }
        let reserved = meta.reserve_inodes(self.root, INODES_PER_RESERVE_MAX).await;
        let mut state = self.lock();
        match reserved {
            Ok(Reply::Reserved { first, count }) if matches!(state.phase, Phase::New | Phase::Open) => {
                state.ids = first.0..first.0 + u64::from(count);
                state.phase = Phase::Open;
                true
            }
            Ok(_) => false,
            Err(error) => {
                tracing::debug!(directory = %self.root, %error, "a directory is not this client's any more");
                state.phase = if state.phase == Phase::New { Phase::Ended } else { state.phase };
                false
            }
        }
    }

    /// Schedules a delivery after [`DELIVERY_DELAY`]. Call it after each change.
    pub(crate) fn linger(self: &Arc<Self>, meta: &Meta) {
        let idle = !std::mem::replace(&mut self.lock().lingering, true);
        if idle {
            let (own, meta) = (self.clone(), meta.clone());
            tokio::spawn(async move {
                let until = tokio::time::Instant::now() + LINGER;
                while !own.is_awaited() && tokio::time::timeout_at(until, own.hurry.notified()).await.is_ok() {}
                own.lock().lingering = false;
                own.send(&meta).await;
            });
        }
    }

    /// While the guard lives, commits are delivered without delay. Names still wait, because the
    /// expected commit will carry them along.
    pub(crate) fn hurry(self: &Arc<Self>) -> Hurry {
        self.hurried.fetch_add(1, Ordering::AcqRel);
        if self.is_awaited() {
            self.hurry.notify_one();
        }
        Hurry(self.clone())
    }

    /// Whether a new commit must be delivered without delay.
    pub(crate) fn is_hurried(&self) -> bool {
        self.hurried.load(Ordering::Acquire) > 0
    }

    /// Whether a caller waits for a commit that is still in the outbox.
    fn is_awaited(&self) -> bool {
        self.is_hurried() && self.lock().outbox.iter().rev().any(|out| out.answer.is_some())
    }

    /// Delivers all changes made before this call. Failures are recorded in [`LostChanges`].
    pub(crate) async fn tell(self: &Arc<Self>, meta: &Meta) {
        if !self.is_told() {
            // The delivery must finish even if the caller is dropped.
            let (own, meta) = (self.clone(), meta.clone());
            detached(async move { own.send(&meta).await }).await;
        }
    }

    /// Whether no change is waiting for the shard's answer.
    pub(crate) fn is_told(&self) -> bool {
        self.lock().is_told()
    }

    /// Sends batches until all changes made so far are answered.
    async fn send(&self, meta: &Meta) {
        let wanted = self.lock().made;
        while self.lock().told < wanted {
            let _turn = Wait::Metadata.during(self.sending.lock()).await;
            self.send_some(meta, false).await;
        }
    }

    /// Sends one batch; the caller holds `sending`. With `ending`, the batch that empties the
    /// outbox also returns the delegation. Returns whether this batch did so.
    async fn send_some(&self, meta: &Meta, ending: bool) -> bool {
        let (batch, last) = {
            let mut state = self.lock();
            let batch = state.take();
            let last = ending && state.outbox.is_empty();
            state.phase = if last { Phase::Leaving } else { state.phase };
            (batch, last)
        };
        if batch.is_empty() && !last {
            return last;
        }
        let whose: Vec<_> = batch.iter().map(|out| concerned(&out.delivered.change)).collect();
        let (changes, answers): (Vec<_>, Vec<_>) = batch.into_iter().map(|out| (out.delivered, out.answer)).unzip();
        let count = changes.len();
        let result = meta.deliver(Delivery { directory: self.root, changes, last }).await;
        let mut state = self.lock();
        let first = state.told + 1;
        state.told += count as u64;
        match result {
            Ok(replies) if replies.len() == count => {
                for ((number, whose), (answer, reply)) in (first..).zip(whose).zip(answers.into_iter().zip(replies)) {
                    if let Err(errno) = state.hear(number, answer, reply) {
                        self.lost.note(whose.into_iter().flatten(), &FsError::user(errno));
                    }
                }
            }
            answer => {
                let error = answer.err().unwrap_or_else(|| FsError::bug("the shard answered for other changes"));
                self.lost.note(whose.into_iter().flatten().flatten(), &error);
                state.lose(answers, &error);
                self.give_up(&mut state, &error);
            }
        }
        state.phase = if last { Phase::Ended } else { state.phase };
        let told = state.told;
        state.sets.retain(|_, sets| sets.last().is_some_and(|(number, _, _)| *number > told));
        last
    }

    /// Fails all queued changes, because no change may be applied after an earlier one was lost.
    fn give_up(&self, state: &mut State, error: &FsError) {
        let rest = std::mem::take(&mut state.outbox);
        self.lost.note(rest.iter().flat_map(|out| concerned(&out.delivered.change)).flatten(), error);
        state.told += rest.len() as u64;
        state.lose(rest.into_iter().map(|out| out.answer).collect(), error);
    }

    /// Ends the delegation because its session has ended.
    pub(crate) fn expire(&self) {
        let mut state = self.lock();
        if !matches!(state.phase, Phase::Leaving | Phase::Ended) {
            self.give_up(&mut state, &FsError::unavailable("the session of this client has ended"));
        }
    }

    /// Stops answering calls locally. Returns false if that had already stopped.
    pub(crate) fn close(&self) -> bool {
        let mut state = self.lock();
        let first = matches!(state.phase, Phase::New | Phase::Open);
        if first {
            state.phase = Phase::Ending;
        }
        first
    }

    /// Delivers all changes and gives the delegation back. Returns the inodes that were cached.
    pub(crate) async fn end(&self, meta: &Meta) -> Vec<InodeId> {
        let _turn = Wait::Metadata.during(self.sending.lock()).await;
        while !self.send_some(meta, true).await {}
        self.lock().tree.forget(self.root)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.lock().phase == Phase::Ended
    }

    /// The number of local changes so far.
    pub(crate) fn made(&self) -> u64 {
        self.lock().made
    }

    /// Caches attributes that were requested after `change_count` changes. Invalidates them instead
    /// if there has been another change since.
    pub(crate) fn learn_attr(&self, attr: &Attr, made: u64) {
        let mut state = self.lock();
        match state.made == made {
            true => state.tree.told(attr),
            false => state.tree.outdated(attr.inode),
        }
    }

    /// Caches the result of a commit that the shard applied after `change_count` changes.
    pub(crate) fn committed(&self, made: u64, attr: &Attr) {
        self.lock().committed(made, attr);
    }

    /// Updates the cached tree for a change that was sent directly to the shard.
    pub(crate) fn learn<T>(&self, change: impl FnOnce(&mut Tree) -> T) -> T {
        change(&mut self.lock().tree)
    }

    /// Evicts the whole tree if all changes are delivered. Returns the evicted inodes.
    pub(crate) fn leave(&self) -> Vec<InodeId> {
        let mut state = self.lock();
        if state.is_told() { state.tree.forget(self.root) } else { Vec::new() }
    }

    /// Evicts the oldest directories if too many names are cached. Returns the evicted inodes.
    pub(crate) fn shrink(&self) -> Vec<InodeId> {
        let mut state = self.lock();
        if state.tree.len() <= NAMES_MAX || !state.is_told() {
            return Vec::new();
        }
        let mut left = Vec::new();
        while state.tree.len() > NAMES_MAX / 2 {
            // If only the root is left, evict the root.
            let oldest = state.tree.oldest(self.root).unwrap_or(self.root);
            left.extend(state.tree.forget(oldest));
        }
        left
    }
}

impl State {
    /// Estimates the shard's time: the directory's creation time plus the time elapsed since.
    fn now(&self) -> Timestamp {
        let (then, at) = self.clock;
        crate::clock::corrected(then.plus(at.elapsed()))
    }

    fn push(&mut self, time: Timestamp, change: LocalChange, answer: Option<oneshot::Sender<Committed>>) {
        self.outbox.push_back(Outgoing { delivered: Delivered { time, change }, answer });
        self.made += 1;
    }

    fn is_told(&self) -> bool {
        self.told == self.made
    }

    /// Takes as many changes from the outbox as fit into one delivery.
    fn take(&mut self) -> Vec<Outgoing> {
        let mut bytes = 0;
        let fits = |out: &Outgoing| {
            bytes += out.delivered.encoded_bytes_max();
            bytes <= ENTRY_BYTES_MAX / 2
        };
        let fitting = self.outbox.iter().take(CHANGES_PER_DELIVERY_MAX).map(fits).take_while(|fits| *fits).count();
        let count = fitting.max(1).min(self.outbox.len());
        self.outbox.drain(..count).collect()
    }

    /// Handles the reply to one change. Fails if it was refused and no caller waits for the reply.
    fn hear(&mut self, number: u64, answer: Option<oneshot::Sender<Committed>>, reply: Reply) -> Result<(), Errno> {
        match (answer, reply) {
            (Some(answer), Reply::Committed(results)) => {
                results.iter().flatten().for_each(|attr| self.committed(number, attr));
                let _ = answer.send(Ok(results));
            }
            (Some(answer), Reply::Refused(errno)) => drop(answer.send(Err(FsError::user(errno)))),
            (_, Reply::Refused(errno)) => {
                // This happens only if the shard revoked a delegation that was not returned in
                // time.
                tracing::error!(%errno, "a name or attribute that was set here was refused by its shard, and is lost");
                return Err(errno);
            }
            _ => {}
        }
        Ok(())
    }

    /// Caches the attributes as of change `number`, then applies the later attribute changes again.
    fn committed(&mut self, number: u64, attr: &Attr) {
        self.tree.told(attr);
        for (_, time, change) in self.sets.get(&attr.inode).into_iter().flatten().filter(|(set, _, _)| *set > number) {
            self.tree.set(attr.inode, change, *time);
        }
    }

    fn lose(&mut self, answers: Vec<Option<oneshot::Sender<Committed>>>, error: &FsError) {
        if !answers.is_empty() {
            tracing::error!(%error, changes = answers.len(), "changes that were made here could not be told to their shard, and are lost");
        }
        self.phase = Phase::Ended;
        answers.into_iter().flatten().for_each(|answer| drop(answer.send(Err(error.clone()))));
    }
}

/// See [`Delegation::expedite`].
pub(crate) struct Hurry(Arc<Delegation>);

impl Drop for Hurry {
    fn drop(&mut self) {
        self.0.hurried.fetch_sub(1, Ordering::AcqRel);
    }
}
