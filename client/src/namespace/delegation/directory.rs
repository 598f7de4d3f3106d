//! One delegated directory: its cached tree, and the changes not yet delivered to its shard.
//!
//! Changes take effect locally first. They are delivered in order and in batches, after a short
//! delay or as soon as a caller waits for them.
//!
//! Invariants: a crash loses only the latest changes, never one in the middle. No name or attribute
//! changes locally once the delegation is recalled or has lapsed.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use pando_metaclient::change_record::{ChangeCause, ChangeRecord};
use pando_metaclient::mount_state::{MountState, StateRecord};
use pando_metaclient::sent_commit::needs_ended_session;
use pando_metaclient::{BootInstant, Meta, clock};
use pando_metrics::Wait;
use pando_types::command::{AttrChange, Create, NewNode, Rename};
use pando_types::delegation::{Delivered, Delivery, LocalChange};
use pando_types::limits::{CHANGES_PER_DELIVERY_MAX, DELEGATION_TTL_MS, ENTRY_BYTES_MAX, INODES_PER_RESERVE_MAX};
use pando_types::request::{DirectoryPage, ReadDir};
use pando_types::{Attr, Errno, FeatureLevel, FileName, FsError, InodeId, Reply, SessionId, Timestamp};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};

use super::Delegations;
use super::conflicts::{ConflictResolver, NameConflicts};
use super::lost_changes::{LostChanges, affected_inodes};
use super::redelivery::{SavedDelegation, UndeliveredChange};
use super::schedule::DeliverySchedule;
use super::tree::{DelegatedLookup, DelegatedTree};
use crate::detached::detached;
use crate::file::receipt::CommitSenders;
use crate::file::{Committed, OutgoingCommit};

/// The most undelivered changes. A caller that makes more waits for a delivery.
const OUTBOX_MAX: usize = 8 * CHANGES_PER_DELIVERY_MAX;
/// The most names cached per delegation, at about 300 bytes each. The oldest directories are
/// evicted.
const NAMES_MAX: usize = 64 << 10;
const TTL: Duration = Duration::from_millis(DELEGATION_TTL_MS);

/// The delegation of the directory `root` and everything created below it.
pub(crate) struct HeldDelegation {
    meta: Meta,
    pub(crate) root: InodeId,
    /// The session that holds the delegation. The delegation ends with it.
    pub(crate) session: SessionId,
    /// The directory is older than the delegation, which covers nothing below it.
    pub(crate) is_adopted: bool,
    state: Mutex<DelegationState>,
    /// Held while a request is in progress, so that deliveries stay in order.
    sending: tokio::sync::Mutex<()>,
    /// The number of live [`ExpediteGuard`]s.
    expedite_count: AtomicUsize,
    expedited: Notify,
    begun: BootInstant,
    /// When the last answered poll was sent, in milliseconds since `begun`.
    confirmed_ms: AtomicU64,
    /// A conflict of names has shown that the cached tree is out of date.
    has_conflicts: AtomicBool,
    lost: Arc<LostChanges>,
    resolver: ConflictResolver,
    schedule: Arc<DeliverySchedule>,
    _record: StateRecord,
}

struct DelegationState {
    root: InodeId,
    mount_state: MountState,
    phase: Phase,
    tree: DelegatedTree,
    ids: Range<u64>,
    /// A time of the shard and when it arrived. Estimates from it lag slightly, so a local change
    /// is never dated later than its delivery.
    clock: (Timestamp, BootInstant),
    /// The time of the last local change.
    changed_at: Timestamp,
    outbox: VecDeque<PendingChange>,
    /// Undelivered attribute changes with their change numbers. They are applied again on top of
    /// the result of an earlier commit.
    pending_attrs: HashMap<InodeId, Vec<(u64, Timestamp, AttrChange)>>,
    /// The number of changes so far. `answered_count` of them were answered or have failed.
    change_count: u64,
    answered_count: u64,
    /// Whether a task is waiting to start the next delivery.
    is_delivery_scheduled: bool,
    /// The inodes of undelivered removals and renames, with their change numbers.
    moved: VecDeque<(u64, InodeId)>,
    /// For each of them, the number of its last such change.
    last_moves: HashMap<InodeId, u64>,
    /// The change count at the last check for idleness, and since when it has that value.
    idle_since: (u64, BootInstant),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The delegation is being asked for, and the names are being listed.
    Adopting,
    /// No inode ids are reserved yet, and no call is answered locally.
    New,
    Active,
    /// The delegation is recalled. Only commits are still accepted.
    Recalled,
    /// The last delivery, which returns the delegation, is in progress.
    Returning,
    /// The delegation is returned or lost.
    Ended,
}

struct PendingChange {
    delivered: Delivered,
    answer: Option<oneshot::Sender<Committed>>,
    senders: CommitSenders,
    record: StateRecord,
}

/// A delivery that has ended, and whose callers do not know that yet.
struct SentBatch {
    /// The changes, with `None` for each commit.
    names: Vec<Option<Delivered>>,
    answers: Vec<Option<oneshot::Sender<Committed>>>,
    replies: Result<Vec<Reply>, FsError>,
    /// It has returned the delegation.
    last: bool,
    _records: Vec<StateRecord>,
    /// A successor must not find the changes without their delivery, so this is dropped last.
    _delivery: Meta,
}

/// The outcome of trying a change locally.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LocalOutcome<T> {
    Done(T),
    /// Inode ids must be reserved first.
    NeedsIds,
    /// The outbox must be delivered first: it or the cache is full.
    Full,
    /// The caller must deliver the outbox and then send the change to the shard.
    Remote,
}

impl HeldDelegation {
    /// The delegation of a new directory, whose create request was sent at `begun`.
    pub(crate) fn new(all: &Delegations, attr: Attr, session: SessionId, begun: BootInstant) -> HeldDelegation {
        let (root, time) = (attr.inode, attr.ctime);
        let mut delegation =
            HeldDelegation { is_adopted: false, begun, ..HeldDelegation::adopting(all, root, session) };
        let state = delegation.state.get_mut();
        (state.phase, state.clock.0, state.tree) = (Phase::New, time, DelegatedTree::new(attr));
        delegation
    }

    /// The delegation of an existing directory, before it is asked for.
    pub(super) fn adopting(all: &Delegations, root: InodeId, session: SessionId) -> HeldDelegation {
        let begun = BootInstant::now();
        let state = DelegationState {
            root,
            mount_state: all.meta.mount_state().clone(),
            phase: Phase::Adopting,
            clock: (Timestamp(0), begun),
            changed_at: Timestamp(0),
            moved: VecDeque::new(),
            last_moves: HashMap::new(),
            idle_since: (0, begun),
            ids: 0..0,
            outbox: VecDeque::new(),
            pending_attrs: HashMap::new(),
            change_count: 0,
            answered_count: 0,
            is_delivery_scheduled: false,
            tree: DelegatedTree::default(),
        };
        HeldDelegation {
            meta: all.meta.clone(),
            root,
            is_adopted: true,
            session,
            state: Mutex::new(state),
            sending: tokio::sync::Mutex::default(),
            expedite_count: AtomicUsize::new(0),
            expedited: Notify::new(),
            begun,
            confirmed_ms: AtomicU64::new(0),
            has_conflicts: AtomicBool::new(false),
            lost: all.lost.clone(),
            resolver: all.conflict_resolver(),
            schedule: all.schedule.clone(),
            _record: all.meta.mount_state().add(|| SavedDelegation(root)),
        }
    }

    /// Starts to answer from an adopted directory's names, if they are still current. `time` is
    /// the shard's time of the adoption. Returns whether it does.
    pub(crate) fn activate(&self, tree: DelegatedTree, time: Timestamp, is_current: impl FnOnce() -> bool) -> bool {
        let mut state = self.lock();
        let is_usable = state.phase == Phase::Adopting && is_current();
        if is_usable {
            (state.phase, state.clock, state.tree) = (Phase::Active, (time, BootInstant::now()), tree);
        }
        is_usable
    }

    /// The time of the last local change, or of the delegation's beginning.
    pub(super) fn last_change(&self) -> Timestamp {
        let state = self.lock();
        state.changed_at.max(state.clock.0)
    }

    /// The number of cached names.
    pub(super) fn names(&self) -> usize {
        self.lock().tree.len()
    }

    /// How long the calls of this function have found no new change.
    pub(super) fn idle_time(&self) -> Duration {
        let mut state = self.lock();
        if state.idle_since.0 != state.change_count {
            state.idle_since = (state.change_count, BootInstant::now());
        }
        state.idle_since.1.elapsed()
    }

    /// Removes a name of this inode locally. A directory must be cached and empty.
    pub(crate) fn remove(
        &self,
        parent: InodeId,
        name: &FileName,
        inode: InodeId,
        version: Option<u64>,
    ) -> LocalOutcome<()> {
        let change = match version {
            Some(version) => LocalChange::RemoveGuarded { parent, name: name.clone(), inode, version },
            None => LocalChange::Remove { parent, name: name.clone(), inode },
        };
        self.change_name(inode, change, |tree, now| tree.remove(parent, name, inode, now))
    }

    /// Moves a name of this inode to a free name locally.
    pub(crate) fn rename(&self, rename: &Rename, inode: InodeId) -> LocalOutcome<()> {
        let change = LocalChange::Rename { rename: rename.clone(), inode };
        self.change_name(inode, change, |tree, now| tree.rename(rename, inode, now))
    }

    fn change_name(
        &self,
        inode: InodeId,
        change: LocalChange,
        apply: impl FnOnce(&mut DelegatedTree, Timestamp) -> Option<()>,
    ) -> LocalOutcome<()> {
        let Some(mut state) = self.lock_if_active() else { return LocalOutcome::Remote };
        if state.outbox.len() >= OUTBOX_MAX {
            return LocalOutcome::Full;
        }
        let now = state.now();
        if apply(&mut state.tree, now).is_none() {
            return LocalOutcome::Remote;
        }
        state.push(now, change, None);
        let number = state.change_count;
        state.moved.push_back((number, inode));
        state.last_moves.insert(inode, number);
        LocalOutcome::Done(())
    }

    /// Takes the inodes whose removals and renames are all answered.
    pub(super) fn take_delivered(&self) -> Vec<InodeId> {
        let (state, mut inodes) = (&mut *self.lock(), Vec::new());
        while let Some((number, inode)) = state.moved.pop_front_if(|(number, _)| *number <= state.answered_count) {
            if state.last_moves.get(&inode) == Some(&number) {
                state.last_moves.remove(&inode);
                inodes.push(inode);
            }
        }
        inodes
    }

    /// Whether an inode is cached, or has an undelivered removal or rename.
    pub(super) fn has_inode(&self, inode: InodeId) -> bool {
        let state = self.lock();
        state.tree.has_inode(inode) || state.last_moves.contains_key(&inode)
    }

    fn lock(&self) -> MutexGuard<'_, DelegationState> {
        self.state.lock()
    }

    /// Locks the state, if calls may be answered from it.
    fn lock_if_active(&self) -> Option<MutexGuard<'_, DelegationState>> {
        let state = self.lock();
        (state.phase == Phase::Active && !self.has_lapsed()).then_some(state)
    }

    /// Whether the shard has revoked the delegation, or may have after a long silence.
    pub(super) fn has_lapsed(&self) -> bool {
        let confirmed = Duration::from_millis(self.confirmed_ms.load(Ordering::Acquire));
        self.begun.elapsed().saturating_sub(confirmed) >= TTL || self.has_conflicts.load(Ordering::Acquire)
    }

    /// Whether calls are answered locally, while the shard keeps other clients out.
    pub(crate) fn is_active(&self) -> bool {
        self.lock_if_active().is_some()
    }

    /// Records that the shard answered a poll sent at `sent`.
    pub(crate) fn confirm(&self, sent: BootInstant) {
        let at = sent.saturating_duration_since(self.begun).as_millis() as u64;
        self.confirmed_ms.fetch_max(at, Ordering::AcqRel);
    }

    /// Looks a name up locally. `None` if the shard must be asked.
    pub(crate) fn lookup(&self, parent: InodeId, name: &FileName) -> Option<DelegatedLookup> {
        self.lock_if_active()?.tree.lookup(parent, name)
    }

    /// The cached attributes of an inode.
    pub(crate) fn attr(&self, inode: InodeId) -> Option<Attr> {
        self.lock_if_active()?.tree.attr(inode).cloned()
    }

    /// A page of a cached directory. Entries lack the attributes that are not cached.
    pub(crate) fn page(&self, directory: InodeId, request: &ReadDir) -> Option<DirectoryPage> {
        self.lock_if_active()?.tree.page(directory, request)
    }

    /// Creates a name and an inode locally. `announce` gets the new id before the change is queued.
    /// EEXIST, EMLINK.
    pub(crate) fn create(&self, create: &Create, announce: impl FnOnce(InodeId)) -> Result<LocalOutcome<Attr>, Errno> {
        // The shard spreads the subdirectories of an old directory over its slots.
        if self.is_adopted && matches!(create.node, NewNode::Directory { .. }) {
            return Ok(LocalOutcome::Remote);
        }
        if self.lock().phase == Phase::New {
            return Ok(LocalOutcome::NeedsIds);
        }
        let Some(mut state) = self.lock_if_active().filter(|state| state.tree.has_directory(create.parent)) else {
            return Ok(LocalOutcome::Remote);
        };
        // Names can be evicted only while all changes are delivered.
        if state.outbox.len() >= OUTBOX_MAX || state.tree.len() > NAMES_MAX {
            return Ok(LocalOutcome::Full);
        }
        if state.ids.is_empty() {
            return Ok(LocalOutcome::NeedsIds);
        }
        let (inode, now) = (InodeId(state.ids.start), state.now());
        let mut create = create.clone();
        if let NewNode::Directory { slot } = &mut create.node {
            *slot = self.root.slot();
        }
        let attr = state.tree.create(&create, inode, now)?;
        state.ids.start += 1;
        announce(inode);
        if self.meta.level() >= FeatureLevel::GUARDED_CREATES {
            state.push(now, LocalChange::CreateGuarded { create, inode }, None);
        } else {
            state.push(now, LocalChange::Create { create, inode }, None);
        }
        Ok(LocalOutcome::Done(attr))
    }

    /// Changes the attributes of a cached inode locally.
    pub(crate) fn set(&self, inode: InodeId, change: &AttrChange) -> LocalOutcome<Attr> {
        let Some(mut state) = self.lock_if_active() else { return LocalOutcome::Remote };
        if state.outbox.len() >= OUTBOX_MAX {
            return LocalOutcome::Full;
        }
        let now = state.now();
        if state.tree.attr(inode).is_none() {
            return LocalOutcome::Remote;
        }
        let Some(attr) = state.tree.set(inode, change, now) else { return LocalOutcome::Remote };
        state.push(now, LocalChange::SetAttr { inode, change: *change }, None);
        let number = state.change_count;
        state.pending_attrs.entry(inode).or_default().push((number, now, *change));
        LocalOutcome::Done(attr)
    }

    /// Queues a commit behind the earlier changes. Returns it if the delegation accepts no commits,
    /// or does not cache all its files.
    pub(crate) fn commit(&self, commit: OutgoingCommit) -> Result<oneshot::Receiver<Committed>, OutgoingCommit> {
        let mut state = self.lock();
        if matches!(state.phase, Phase::Adopting | Phase::New | Phase::Returning | Phase::Ended) {
            return Err(commit);
        }
        if self.meta.session() != Some(self.session) {
            return Err(commit);
        }
        // A file that was only renamed or unlinked here may have a name that other clients cache.
        if !commit.inodes().all(|inode| state.tree.has_inode(inode)) {
            return Err(commit);
        }
        // The refusal of this commit must not take the names of its delivery along.
        if commit.senders.fence().is_some_and(|session| session != self.session) {
            return Err(commit);
        }
        let (sender, answer) = oneshot::channel();
        let now = state.now();
        let change = match commit.object {
            object if commit.guards.iter().any(Option::is_some) => {
                LocalChange::CommitGuarded(commit.commit, object, commit.guards)
            }
            Some(object) => LocalChange::CommitLogged(commit.commit, object),
            None => LocalChange::Commit(commit.commit),
        };
        state.push(now, change, Some(sender));
        state.outbox.back_mut().expect("the commit was just queued").senders = commit.senders;
        Ok(answer)
    }

    /// Reserves more inode ids. Returns false if that fails or the delegation has ended.
    pub(crate) async fn reserve(&self) -> bool {
        let _sending = Wait::Metadata.during(self.sending.lock()).await;
        if !self.lock().ids.is_empty() {
            return true;
        }
        let reserved = self.meta.reserve_inodes(self.root, INODES_PER_RESERVE_MAX).await;
        let mut state = self.lock();
        match reserved {
            Ok(ids) if matches!(state.phase, Phase::New | Phase::Active) => {
                state.ids = ids;
                state.phase = Phase::Active;
                true
            }
            Ok(_) => false,
            Err(error) => {
                tracing::debug!(directory = %self.root, %error, "cannot reserve inode ids for a delegation");
                state.phase = if state.phase == Phase::New { Phase::Ended } else { state.phase };
                false
            }
        }
    }

    /// Delivers at the next time of the [`DeliverySchedule`]. Call it after each change.
    pub(crate) fn deliver_soon(self: &Arc<Self>) {
        let idle = !std::mem::replace(&mut self.lock().is_delivery_scheduled, true);
        if idle {
            let delegation = self.clone();
            self.meta.supervisor().spawn("delivery", async move {
                let until = delegation.schedule.next(tokio::time::Instant::now());
                while !delegation.is_awaited()
                    && tokio::time::timeout_at(until, delegation.expedited.notified()).await.is_ok()
                {}
                delegation.lock().is_delivery_scheduled = false;
                delegation.send().await;
            });
        }
    }

    /// While the guard lives, commits are delivered without delay. Names still wait, because the
    /// expected commit will carry them along.
    pub(crate) fn expedite(self: &Arc<Self>) -> ExpediteGuard {
        self.expedite_count.fetch_add(1, Ordering::AcqRel);
        if self.is_awaited() {
            self.expedited.notify_one();
        }
        ExpediteGuard(self.clone())
    }

    /// Whether a new commit must be delivered without delay.
    pub(crate) fn is_expedited(&self) -> bool {
        self.expedite_count.load(Ordering::Acquire) > 0
    }

    /// Whether a caller waits for a commit that is still in the outbox.
    fn is_awaited(&self) -> bool {
        self.is_expedited() && self.lock().outbox.iter().rev().any(|pending| pending.answer.is_some())
    }

    /// Delivers all changes made before this call. Failures are recorded in [`LostChanges`].
    pub(crate) async fn deliver(self: &Arc<Self>) {
        if !self.is_delivered() {
            // The delivery must finish even if the caller is dropped.
            let delegation = self.clone();
            detached(self.meta.supervisor(), "delivery", async move { delegation.send().await }).await;
        }
    }

    /// Whether no change is waiting for the shard's answer.
    pub(crate) fn is_delivered(&self) -> bool {
        self.lock().is_delivered()
    }

    /// Sends batches until all changes made so far are answered.
    async fn send(&self) {
        let target_count = self.lock().change_count;
        while self.lock().answered_count < target_count {
            let _sending = Wait::Metadata.during(self.sending.lock()).await;
            self.send_batch(false).await;
        }
    }

    /// Sends one batch; the caller holds `sending`. With `ending`, the batch that empties the
    /// outbox also returns the delegation. Returns whether this batch did so.
    async fn send_batch(&self, ending: bool) -> bool {
        let mut batches = Vec::new();
        let mut conflicts = NameConflicts::default();
        while let Some(batch) = self.send_next(ending).await {
            let has_failed = batch.replies.is_err();
            if let Ok(replies) = &batch.replies {
                conflicts.add(batch.names.iter().flatten().map(|delivered| &delivered.change), replies);
            }
            batches.push(batch);
            if conflicts.is_empty() {
                break;
            }
            self.has_conflicts.store(true, Ordering::Release);
            // The queued changes name directories that a merge would remove.
            if has_failed || self.lock().outbox.iter().all(|pending| pending.answer.is_some()) {
                break;
            }
        }
        if !conflicts.is_empty() {
            Box::pin(self.resolver.resolve(conflicts)).await;
        }
        let last = batches.iter().any(|batch| batch.last);
        batches.into_iter().for_each(|batch| self.answer(batch));
        last
    }

    /// `None` if there is nothing to send.
    async fn send_next(&self, ending: bool) -> Option<SentBatch> {
        let (mut batch, last, last_number) = {
            let mut state = self.lock();
            let batch = state.take_batch();
            let last = ending && state.outbox.is_empty();
            state.phase = if last { Phase::Returning } else { state.phase };
            (batch, last, state.change_count - state.outbox.len() as u64)
        };
        if batch.is_empty() && !last {
            return None;
        }
        let meta = self.handle_for(&mut batch, last_number);
        let _records = batch.iter_mut().map(|pending| std::mem::take(&mut pending.record)).collect();
        let (changes, answers): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|pending| (pending.delivered, pending.answer)).unzip();
        let names = Vec::from_iter(changes.iter().map(|it| it.change.commit().is_none().then(|| it.clone())));
        let mut replies = self.deliver_batch(&meta, Delivery { directory: self.root, changes, last }, &names).await;
        if replies.as_ref().is_ok_and(|replies| replies.len() != names.len()) {
            replies = Err(FsError::bug("the replies do not match the delivered changes"));
        }
        Some(SentBatch { names, answers, replies, last, _records, _delivery: meta })
    }

    /// Passes the replies to the callers who wait for them, and records the other failures.
    fn answer(&self, mut batch: SentBatch) {
        let answers = std::mem::take(&mut batch.answers);
        let mut state = self.lock();
        let first = state.answered_count + 1;
        state.answered_count += answers.len() as u64;
        match &mut batch.replies {
            Ok(replies) => {
                let replies = answers.into_iter().zip(replies.drain(..));
                for ((number, name), (answer, reply)) in (first..).zip(&batch.names).zip(replies) {
                    if let (Err(errno), Some(delivered)) = (state.apply_reply(number, answer, reply), name) {
                        self.lost.record_refusal(&delivered.change, errno);
                    }
                }
            }
            Err(error) => {
                let affected = batch.names.iter().flatten().flat_map(|delivered| affected_inodes(&delivered.change));
                self.lost.record(affected.flatten(), error);
                state.fail_changes(answers, error);
                self.fail_outbox(&mut state, error);
            }
        }
        state.phase = if batch.last { Phase::Ended } else { state.phase };
        let answered_count = state.answered_count;
        state
            .pending_attrs
            .retain(|_, pending_attrs| pending_attrs.last().is_some_and(|(number, _, _)| *number > answered_count));
    }

    /// After the end of the session only the names are delivered. The commits get EAGAIN, because
    /// their files must store their data again.
    async fn deliver_batch(
        &self,
        meta: &Meta,
        delivery: Delivery,
        names: &[Option<Delivered>],
    ) -> Result<Vec<Reply>, FsError> {
        let Delivery { directory, last, .. } = delivery;
        let is_live = || self.meta.session() == Some(self.session);
        if is_live() {
            match meta.deliver(delivery).await {
                Err(error) if !is_live() && (error.errno == Errno::ESTALE || needs_ended_session(&error)) => {}
                delivered => return delivered,
            }
        }
        let changes = Vec::from_iter(names.iter().flatten().cloned());
        let mut replies = Vec::new().into_iter();
        if !changes.is_empty() {
            let meta = meta.without_commit();
            replies = Box::pin(meta.deliver_late(Delivery { directory, changes, last })).await?.into_iter();
        }
        let refusal = Some(Reply::Refused(Errno::EAGAIN));
        Ok(names.iter().filter_map(|name| if name.is_some() { replies.next() } else { refusal.clone() }).collect())
    }

    /// The handle that saves a delivery for a successor, and gives its files their receipts.
    fn handle_for(&self, batch: &mut [PendingChange], last_number: u64) -> Meta {
        let mut senders = CommitSenders::default();
        for (index, pending) in batch.iter_mut().enumerate() {
            senders.add_change(index, std::mem::take(&mut pending.senders));
        }
        let meta = senders.into_terms().map_or_else(|| self.meta.clone(), |terms| self.meta.committing(terms));
        let state = self.meta.mount_state();
        let cause = ChangeCause::Delivery { directory: self.root, last_number };
        if state.is_enabled() { meta.recording(ChangeRecord::new(state, cause)) } else { meta }
    }

    /// Fails all queued changes, because no change may be applied after an earlier one was lost.
    fn fail_outbox(&self, state: &mut DelegationState, error: &FsError) {
        let rest = std::mem::take(&mut state.outbox);
        self.lost.record(rest.iter().flat_map(|pending| affected_inodes(&pending.delivered.change)).flatten(), error);
        state.answered_count += rest.len() as u64;
        state.fail_changes(rest.into_iter().map(|pending| pending.answer).collect(), error);
    }

    /// Ends the delegation because its session has ended, once its changes are delivered.
    pub(crate) fn expire(&self) {
        let mut state = self.lock();
        if !matches!(state.phase, Phase::Returning | Phase::Ended) {
            state.phase = if state.is_delivered() { Phase::Ended } else { Phase::Recalled };
        }
    }

    /// Stops answering calls locally. Returns false if that had already stopped.
    pub(crate) fn begin_recall(&self) -> bool {
        let mut state = self.lock();
        let first = matches!(state.phase, Phase::Adopting | Phase::New | Phase::Active);
        if first {
            state.phase = Phase::Recalled;
        }
        first
    }

    /// Delivers all changes and gives the delegation back.
    pub(crate) async fn give_back(&self) {
        let _sending = Wait::Metadata.during(self.sending.lock()).await;
        while !self.send_batch(true).await {}
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.lock().phase == Phase::Ended
    }

    /// The number of local changes so far.
    pub(crate) fn change_count(&self) -> u64 {
        self.lock().change_count
    }

    /// Caches attributes that were requested after `change_count` changes. Invalidates them instead
    /// if there has been another change since.
    pub(crate) fn update_attr(&self, attr: &Attr, change_count: u64) {
        let mut state = self.lock();
        match state.change_count == change_count {
            true => state.tree.update_attr(attr),
            false => state.tree.invalidate_attr(attr.inode),
        }
    }

    /// Caches the result of a commit that the shard applied after `change_count` changes.
    pub(crate) fn record_commit(&self, change_count: u64, attr: &Attr) {
        self.lock().record_commit(change_count, attr);
    }

    /// Updates the cached tree for a change that was sent directly to the shard.
    pub(crate) fn update_tree<T>(&self, change: impl FnOnce(&mut DelegatedTree) -> T) -> T {
        change(&mut self.lock().tree)
    }

    /// Evicts the whole tree if all changes are delivered. Returns the evicted inodes.
    pub(crate) fn evict_all(&self) -> Vec<InodeId> {
        let mut state = self.lock();
        if !state.is_delivered() {
            return Vec::new();
        }
        state.outbox.shrink_to_fit();
        state.pending_attrs.shrink_to_fit();
        state.tree.evict(self.root)
    }

    /// Evicts the oldest directories if too many names are cached. Returns the evicted inodes.
    pub(crate) fn shrink(&self) -> Vec<InodeId> {
        let mut state = self.lock();
        if state.tree.len() <= NAMES_MAX || !state.is_delivered() {
            return Vec::new();
        }
        let mut evicted = Vec::new();
        while state.tree.len() > NAMES_MAX / 2 {
            // If only the root is left, evict the root.
            let oldest = state.tree.oldest(self.root).unwrap_or(self.root);
            evicted.extend(state.tree.evict(oldest));
        }
        evicted
    }
}

impl DelegationState {
    /// Estimates the shard's time: that of the delegation's beginning plus the time elapsed since.
    fn now(&self) -> Timestamp {
        let (then, at) = self.clock;
        clock::corrected(then.plus(at.elapsed()))
    }

    fn push(&mut self, time: Timestamp, change: LocalChange, answer: Option<oneshot::Sender<Committed>>) {
        self.change_count += 1;
        let delivered = Delivered { time, change };
        let mut record = StateRecord::default();
        // A commit is not saved: its file has a record until the answer.
        if answer.is_none() {
            let saved =
                || UndeliveredChange { root: self.root, number: self.change_count, delivered: delivered.clone() };
            self.mount_state.save(&mut record, saved);
        }
        self.outbox.push_back(PendingChange { delivered, answer, senders: CommitSenders::default(), record });
        self.changed_at = time;
    }

    fn is_delivered(&self) -> bool {
        self.answered_count == self.change_count
    }

    /// Takes as many changes from the outbox as fit into one delivery.
    fn take_batch(&mut self) -> Vec<PendingChange> {
        let mut bytes = 0;
        let fits = |pending: &PendingChange| {
            bytes += pending.delivered.encoded_bytes_max();
            bytes <= ENTRY_BYTES_MAX / 2
        };
        let fitting = self.outbox.iter().take(CHANGES_PER_DELIVERY_MAX).map(fits).take_while(|fits| *fits).count();
        let count = fitting.max(1).min(self.outbox.len());
        self.outbox.drain(..count).collect()
    }

    /// Handles the reply to one change. Fails if it was refused and no caller waits for the reply.
    fn apply_reply(
        &mut self,
        number: u64,
        answer: Option<oneshot::Sender<Committed>>,
        reply: Reply,
    ) -> Result<(), Errno> {
        match (answer, reply) {
            (Some(answer), Reply::Committed(results)) => {
                results.iter().flatten().for_each(|attr| self.record_commit(number, attr));
                let _ = answer.send(Ok(results));
            }
            (Some(answer), Reply::Refused(errno)) => drop(answer.send(Err(FsError::user(errno)))),
            (_, Reply::Refused(errno)) => {
                // The directory is in a removed tree, or the shard has revoked the delegation.
                tracing::error!(%errno, "a delegated change is lost: its shard refused it");
                return Err(errno);
            }
            _ => {}
        }
        Ok(())
    }

    /// Caches the attributes as of change `number`, then applies the later attribute changes again.
    fn record_commit(&mut self, number: u64, attr: &Attr) {
        // The result lacks the time of a later rename.
        if self.last_moves.get(&attr.inode).is_some_and(|moved| *moved > number) {
            return self.tree.invalidate_attr(attr.inode);
        }
        self.tree.update_attr(attr);
        for (_, time, change) in
            self.pending_attrs.get(&attr.inode).into_iter().flatten().filter(|(set, _, _)| *set > number)
        {
            self.tree.set(attr.inode, change, *time);
        }
    }

    fn fail_changes(&mut self, answers: Vec<Option<oneshot::Sender<Committed>>>, error: &FsError) {
        if !answers.is_empty() {
            tracing::error!(%error, changes = answers.len(), "delegated changes are lost: the delivery failed");
        }
        self.phase = Phase::Ended;
        answers.into_iter().flatten().for_each(|answer| drop(answer.send(Err(error.clone()))));
    }
}

/// See [`HeldDelegation::expedite`].
pub(crate) struct ExpediteGuard(Arc<HeldDelegation>);

impl Drop for ExpediteGuard {
    fn drop(&mut self) {
        self.0.expedite_count.fetch_sub(1, Ordering::AcqRel);
    }
}
