//! One delegated directory: what was made below it, and what its shard has not been told yet.
//!
//! Changes take effect here first and are delivered in order, many at once, a moment later; at once when somebody waits. Not here: which
//! call is answered here and which by the shard (`namespace.rs`). Invariants: of what was shown, a crash loses only the end; nothing is
//! changed here once the directory is being given back, or when its shard has not been heard for too long.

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

/// Changes gather for this long unless somebody waits: long beside an fsync, short beside what a crash may cost.
const LINGER: Duration = Duration::from_millis(5);
/// Changes that wait to be delivered; whoever makes more waits.
const OUTBOX_MAX: usize = 8 * CHANGES_PER_DELIVERY_MAX;
/// Names known below one directory; beyond, the oldest directories are left to the shard. About 300 bytes each.
const NAMES_MAX: usize = 64 << 10;
const TTL: Duration = Duration::from_millis(DELEGATION_TTL_MS);

/// See the module.
pub(crate) struct Delegation {
    pub(crate) root: InodeId,
    /// To which it is delegated: when that has ended, others may have the directory.
    pub(crate) session: SessionId,
    state: Mutex<State>,
    /// Held while changes are on their way.
    sending: tokio::sync::Mutex<()>,
    /// Somebody waits for what is in the outbox.
    hurried: AtomicUsize,
    hurry: Notify,
    begun: BootInstant,
    /// When the shard was last heard, in milliseconds since `begun`: a question that it has answered was sent then.
    heard: AtomicU64,
    lost: Arc<Lost>,
}

struct State {
    phase: Phase,
    tree: Tree,
    ids: Range<u64>,
    /// The shard's time at a moment before this one, so that nothing is done here later than the shard is told.
    clock: (Timestamp, BootInstant),
    outbox: VecDeque<Outgoing>,
    /// Attributes that were set and are not told yet, with the number of the change: a commit that was made before them does not know
    /// them.
    sets: HashMap<InodeId, Vec<(u64, Timestamp, AttrChange)>>,
    /// Changes so far, and how many of them the shard has answered.
    made: u64,
    told: u64,
    /// A task waits to send.
    lingering: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Nothing was made here yet, and nothing is known but that it was empty.
    New,
    Open,
    /// It is being given back.
    Ending,
    /// The shard is being told so, with the last changes.
    Leaving,
    /// It is the shard's.
    Ended,
}

struct Outgoing {
    delivered: Delivered,
    answer: Option<oneshot::Sender<Committed>>,
}

/// What a call came to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Local<T> {
    Done(T),
    /// Ids must be reserved first.
    NeedsIds,
    /// Too much waits to be delivered.
    Full,
    /// The shard is to be asked, after it has been told everything.
    Remote,
}

impl Delegation {
    /// A directory that was just made, by a call that began then.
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

    /// The state, if calls may be answered from it.
    fn open(&self) -> Option<MutexGuard<'_, State>> {
        let state = self.lock();
        let since = self.begun.elapsed().saturating_sub(Duration::from_millis(self.heard.load(Ordering::Acquire)));
        (state.phase == Phase::Open && since < TTL).then_some(state)
    }

    /// Whether calls are answered from here, and nobody else is let in.
    pub(crate) fn is_open(&self) -> bool {
        self.open().is_some()
    }

    /// The shard has answered a question that was sent then.
    pub(crate) fn hear(&self, sent: BootInstant) {
        let at = sent.saturating_duration_since(self.begun).as_millis() as u64;
        self.heard.fetch_max(at, Ordering::AcqRel);
    }

    /// What a name means, if that is known here.
    pub(crate) fn lookup(&self, parent: InodeId, name: &FileName) -> Option<Found> {
        self.open()?.tree.lookup(parent, name)
    }

    /// Attributes of an inode that was made here.
    pub(crate) fn attr(&self, inode: InodeId) -> Option<Attr> {
        self.open()?.tree.attr(inode).cloned()
    }

    /// A page of a directory; attributes that are not known here are left out.
    pub(crate) fn page(
        &self,
        directory: InodeId,
        after: Option<&FileName>,
        plus: bool,
        limit: usize,
    ) -> Option<DirectoryPage> {
        self.open()?.tree.page(directory, after, plus, limit)
    }

    /// Makes a name and an inode. EEXIST, EMLINK.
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

    /// Changes attributes of an inode that was made here.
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

    /// Has a commit delivered after all that came before it; gives it back if the directory is given back already.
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

    /// Asks for more ids; false if the directory is not delegated any more.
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

    /// Sends what has gathered some time from now; to be called after each change.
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

    /// While this lives, no commit lingers; names do, since the commit that is to come takes them along.
    pub(crate) fn hurry(self: &Arc<Self>) -> Hurry {
        self.hurried.fetch_add(1, Ordering::AcqRel);
        if self.is_awaited() {
            self.hurry.notify_one();
        }
        Hurry(self.clone())
    }

    /// Whether a commit that is made now is to be sent at once.
    pub(crate) fn is_hurried(&self) -> bool {
        self.hurried.load(Ordering::Acquire) > 0
    }

    /// Somebody waits for a commit that has not been sent.
    fn is_awaited(&self) -> bool {
        self.is_hurried() && self.lock().outbox.iter().rev().any(|out| out.answer.is_some())
    }

    /// Tells the shard everything that was made here before this call. What is lost is for those who sync it ([`Lost`]).
    pub(crate) async fn tell(self: &Arc<Self>, meta: &Meta) {
        if !self.is_told() {
            // A caller that goes away must not leave a delivery in the air.
            let (own, meta) = (self.clone(), meta.clone());
            detached(async move { own.send(&meta).await }).await;
        }
    }

    /// Whether the shard knows everything that was done here.
    pub(crate) fn is_told(&self) -> bool {
        self.lock().is_told()
    }

    /// Sends what there is now, in order.
    async fn send(&self, meta: &Meta) {
        let wanted = self.lock().made;
        while self.lock().told < wanted {
            let _turn = Wait::Metadata.during(self.sending.lock()).await;
            self.send_some(meta, false).await;
        }
    }

    /// One delivery; the last one, if the directory is given back and nothing is left after it. Needs the turn. Tells whether it was.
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

    /// What waits is lost with what was to come before it: nothing must be there that was made later.
    fn give_up(&self, state: &mut State, error: &FsError) {
        let rest = std::mem::take(&mut state.outbox);
        self.lost.note(rest.iter().flat_map(|out| concerned(&out.delivered.change)).flatten(), error);
        state.told += rest.len() as u64;
        state.lose(rest.into_iter().map(|out| out.answer).collect(), error);
    }

    /// The session has ended.
    pub(crate) fn expire(&self) {
        let mut state = self.lock();
        if !matches!(state.phase, Phase::Leaving | Phase::Ended) {
            self.give_up(&mut state, &FsError::unavailable("the session of this client has ended"));
        }
    }

    /// No more calls are answered here. False if that has begun before.
    pub(crate) fn close(&self) -> bool {
        let mut state = self.lock();
        let first = matches!(state.phase, Phase::New | Phase::Open);
        if first {
            state.phase = Phase::Ending;
        }
        first
    }

    /// Tells the shard everything, and that others may have the directory. Tells which inodes were known here.
    pub(crate) async fn end(&self, meta: &Meta) -> Vec<InodeId> {
        let _turn = Wait::Metadata.during(self.sending.lock()).await;
        while !self.send_some(meta, true).await {}
        self.lock().tree.forget(self.root)
    }

    /// Nothing can be done here any more.
    pub(crate) fn has_ended(&self) -> bool {
        self.lock().phase == Phase::Ended
    }

    /// Changes that were made here so far.
    pub(crate) fn made(&self) -> u64 {
        self.lock().made
    }

    /// The shard has told these attributes, after `made` changes; a later one may not be in them.
    pub(crate) fn learn_attr(&self, attr: &Attr, made: u64) {
        let mut state = self.lock();
        match state.made == made {
            true => state.tree.told(attr),
            false => state.tree.outdated(attr.inode),
        }
    }

    /// The shard has committed a file, which is so since `made` changes.
    pub(crate) fn committed(&self, made: u64, attr: &Attr) {
        self.lock().committed(made, attr);
    }

    /// Changes what is known after the shard has done something that was not done here.
    pub(crate) fn learn<T>(&self, change: impl FnOnce(&mut Tree) -> T) -> T {
        change(&mut self.lock().tree)
    }

    /// Leaves everything to the shard, if that knows it. Tells which inodes that were.
    pub(crate) fn leave(&self) -> Vec<InodeId> {
        let mut state = self.lock();
        if state.is_told() { state.tree.forget(self.root) } else { Vec::new() }
    }

    /// If very many names are known: leaves the oldest directories to the shard. Tells which inodes that were.
    pub(crate) fn shrink(&self) -> Vec<InodeId> {
        let mut state = self.lock();
        if state.tree.len() <= NAMES_MAX || !state.is_told() {
            return Vec::new();
        }
        let mut left = Vec::new();
        while state.tree.len() > NAMES_MAX / 2 {
            // One huge directory: all of it.
            let oldest = state.tree.oldest(self.root).unwrap_or(self.root);
            left.extend(state.tree.forget(oldest));
        }
        left
    }
}

impl State {
    /// The shard's time now, as far as it is known here: its own clock when the directory was made, and what has passed since.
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

    /// As many changes as one delivery holds.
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

    /// Fails if the change is lost and nobody has been told.
    fn hear(&mut self, number: u64, answer: Option<oneshot::Sender<Committed>>, reply: Reply) -> Result<(), Errno> {
        match (answer, reply) {
            (Some(answer), Reply::Committed(results)) => {
                results.iter().flatten().for_each(|attr| self.committed(number, attr));
                let _ = answer.send(Ok(results));
            }
            (Some(answer), Reply::Refused(errno)) => drop(answer.send(Err(FsError::user(errno)))),
            (_, Reply::Refused(errno)) => {
                // Only where others were let in, since this client did not give the directory back in time.
                tracing::error!(%errno, "a name or attribute that was set here was refused by its shard, and is lost");
                return Err(errno);
            }
            _ => {}
        }
        Ok(())
    }

    /// A file is so since this change; what was set after it comes on top.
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

/// See [`Delegation::hurry`].
pub(crate) struct Hurry(Arc<Delegation>);

impl Drop for Hurry {
    fn drop(&mut self) {
        self.0.hurried.fetch_sub(1, Ordering::AcqRel);
    }
}
