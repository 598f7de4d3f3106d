//! The client's session: it gives op ids to changes and tracks which replies have arrived.
//!
//! One session serves all shards. It is opened at shard 0 and joins each shard that the client
//! uses. Not here: sending (`calls.rs`).
//!
//! Invariants: no two operations of a session share a sequence. The sequences in progress span at
//! most [`SESSION_WINDOW_OPS`], which bounds the replies that a server stores. A session that any
//! shard found stale is never used again, so no shard registers it a second time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pando_types::limits::SESSION_WINDOW_OPS;
use pando_types::{FsError, OpId, Reply, SegmentId, SessionId, ShardId, SlotId};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::mount_state::{MountState, Saved, StateKind, StateRecord};
use crate::passed_replies::PassedReply;

/// How long a full window waits for the senders of answered commits to save their replies. A sender
/// that takes longer may itself be waiting for an op id.
const SAVE_TIME_MAX: Duration = Duration::from_secs(2);

/// The client's side of one session.
pub(crate) struct ClientSession {
    pub(crate) id: SessionId,
    /// The shards that know the session.
    joined: RwLock<BTreeMap<ShardId, StateRecord>>,
    /// The shards for which a recall loop runs.
    polled: Mutex<BTreeSet<ShardId>>,
    /// The shards that have been asked whether they know the session, or that are older than it.
    asked: Mutex<BTreeSet<ShardId>>,
    /// The shards that have not got the session by a split or a merge.
    without_copy: Mutex<BTreeSet<ShardId>>,
    /// Held while a shard is being joined. A shard that is down must not delay the others.
    joining: Mutex<BTreeMap<ShardId, Arc<tokio::sync::Mutex<()>>>>,
    window: Mutex<Window>,
    /// Notified when the window has room again.
    freed: Notify,
    ended: AtomicBool,
    /// A poll would confirm recalls and report open files, which a take-over must restore first.
    holds_polls: AtomicBool,
    state: MountState,
}

#[derive(Serialize, Deserialize)]
struct SavedSession {
    id: SessionId,
    next_op: u64,
    segments: u64,
}

impl Saved for SavedSession {
    const KIND: StateKind = StateKind::Session;
}

#[derive(Serialize, Deserialize)]
struct JoinedShard {
    session: SessionId,
    shard: ShardId,
}

impl Saved for JoinedShard {
    const KIND: StateKind = StateKind::JoinedShard;
}

#[derive(Default)]
struct Window {
    next: u64,
    in_progress: BTreeSet<u64>,
    /// The operations in progress that have their replies.
    answered: BTreeMap<u64, Reply>,
    /// The [`PassedReply`] of each of them that has been parked.
    passed: BTreeMap<u64, StateRecord>,
    /// See [`PendingOp::park`].
    parked: BTreeSet<u64>,
    /// The predecessor's operations. Its records name them until the take-over has ended.
    resumed: BTreeSet<u64>,
    /// The number of segment ids so far.
    segments: u64,
    record: StateRecord,
}

impl Window {
    /// All sequences below this one have been answered.
    fn acked(&self) -> u64 {
        let kept = [self.parked.first(), self.resumed.first()];
        kept.into_iter().flatten().copied().fold(self.first_in_progress(), u64::min)
    }

    fn first_in_progress(&self) -> u64 {
        self.in_progress.first().copied().unwrap_or(self.next)
    }
}

/// An operation in progress; dropping it acknowledges its reply.
pub(crate) struct PendingOp {
    session: Arc<ClientSession>,
    sequence: u64,
}

impl ClientSession {
    /// A session that shard 0 has just opened.
    pub(crate) fn new(id: SessionId, state: &MountState) -> Arc<ClientSession> {
        let session = ClientSession::with_window(id, state, Window { next: 1, ..Window::default() });
        session.save(&mut session.lock());
        session
    }

    fn with_window(id: SessionId, state: &MountState, window: Window) -> Arc<ClientSession> {
        Arc::new(ClientSession {
            id,
            joined: RwLock::new(BTreeMap::from([(ShardId(0), StateRecord::default())])),
            polled: Mutex::default(),
            asked: Mutex::default(),
            without_copy: Mutex::default(),
            joining: Mutex::default(),
            window: Mutex::new(window),
            freed: Notify::new(),
            ended: AtomicBool::new(false),
            holds_polls: AtomicBool::new(false),
            state: state.clone(),
        })
    }

    /// The last session of the predecessor. No shard is polled before [`Self::allow_polls`].
    pub(crate) fn inherit(state: &MountState) -> Result<Option<Arc<ClientSession>>, FsError> {
        let shards = state.inherit::<JoinedShard>()?;
        let newest = state.inherit::<SavedSession>()?.into_iter().max_by_key(|(saved, _)| saved.id);
        let Some((saved, record)) = newest else { return Ok(None) };
        let window = Window { next: saved.next_op, segments: saved.segments, record, ..Window::default() };
        let session = ClientSession::with_window(saved.id, state, window);
        session.holds_polls.store(true, Ordering::Release);
        let own = shards.into_iter().filter(|(joined, _)| joined.session == saved.id);
        session.joined.write().extend(own.map(|(joined, record)| (joined.shard, record)));
        Ok(Some(session))
    }

    /// Continues an operation of the predecessor, if it belongs to this session.
    pub(crate) fn resume_op(self: &Arc<Self>, op: OpId) -> Option<PendingOp> {
        if op.session != self.id {
            return None;
        }
        let mut window = self.lock();
        window.in_progress.insert(op.sequence);
        window.resumed.insert(op.sequence);
        Some(PendingOp { session: self.clone(), sequence: op.sequence })
    }

    /// Call it before a new id is used: a second segment with one id would overwrite the first.
    fn save(&self, window: &mut Window) {
        if !self.has_ended() {
            let saved = SavedSession { id: self.id, next_op: window.next, segments: window.segments };
            self.state.save(&mut window.record, || saved);
        }
    }

    /// Takes the next op id; waits, until `deadline` at most, while the window is full.
    pub(crate) async fn begin(self: &Arc<Self>, deadline: Instant) -> Result<PendingOp, FsError> {
        loop {
            let freed = self.freed.notified();
            tokio::pin!(freed);
            freed.as_mut().enable();
            if let Some(op) = self.try_begin() {
                return Ok(op);
            }
            let until = deadline.min(Instant::now() + SAVE_TIME_MAX);
            if tokio::time::timeout_at(until.into(), freed).await.is_ok() {
                continue;
            }
            if until == deadline {
                return Err(FsError::unavailable("too many changes are waiting for the metadata server"));
            }
            self.change_window(|window| self.park_answered(window));
        }
    }

    fn park_answered(&self, window: &mut Window) {
        for (sequence, reply) in std::mem::take(&mut window.answered) {
            let op = OpId { session: self.id, sequence };
            window.passed.insert(sequence, self.state.add(|| PassedReply { op, reply }));
            window.in_progress.remove(&sequence);
            window.parked.insert(sequence);
        }
    }

    /// Wakes only as many waiters as the change makes room for: hundreds may be waiting.
    fn change_window(&self, change: impl FnOnce(&mut Window)) {
        let mut window = self.lock();
        let before = window.first_in_progress();
        change(&mut window);
        let room = window.first_in_progress() - before;
        drop(window);
        (0..room).for_each(|_| self.freed.notify_one());
    }

    /// Takes the next op id, unless the window is full.
    pub(crate) fn try_begin(self: &Arc<Self>) -> Option<PendingOp> {
        let mut window = self.lock();
        let sequence = window.next;
        if sequence - window.first_in_progress() >= SESSION_WINDOW_OPS {
            return None;
        }
        window.parked.retain(|parked| sequence - parked < SESSION_WINDOW_OPS);
        window.resumed.retain(|resumed| sequence - resumed < SESSION_WINDOW_OPS);
        window.next += 1;
        window.in_progress.insert(sequence);
        self.save(&mut window);
        Some(PendingOp { session: self.clone(), sequence })
    }

    /// The sequences from the first unacknowledged operation to the next one.
    pub(crate) fn unacknowledged(&self) -> Range<u64> {
        let window = self.lock();
        window.acked()..window.next
    }

    /// Allocates a unique id for a segment of files in this slot.
    pub(crate) fn segment_id(&self, slot: SlotId) -> SegmentId {
        let mut window = self.lock();
        window.segments += 1;
        self.save(&mut window);
        SegmentId::new(self.id, slot, window.segments)
    }

    pub(crate) fn has_joined(&self, shard: ShardId) -> bool {
        self.joined.read().contains_key(&shard)
    }

    pub(crate) fn mark_joined(&self, shard: ShardId) {
        let save = || self.state.add(|| JoinedShard { session: self.id, shard });
        self.joined.write().entry(shard).or_insert_with(save);
    }

    pub(crate) fn joining(&self, shard: ShardId) -> Arc<tokio::sync::Mutex<()>> {
        self.joining.lock().entry(shard).or_default().clone()
    }

    pub(crate) async fn wait_for_joins(&self) {
        let joins = self.joining.lock().clone();
        for join in joins.into_values() {
            drop(join.lock().await);
        }
    }

    /// Drops what is known of a shard that no longer exists.
    pub(crate) fn forget(&self, shard: ShardId) {
        self.joined.write().remove(&shard);
        self.joining.lock().remove(&shard);
        self.stop_polling(shard);
        self.ask_again(shard);
    }

    pub(crate) fn joined_shards(&self) -> Vec<ShardId> {
        self.joined.read().keys().copied().collect()
    }

    pub(crate) fn allow_polls(&self) {
        self.holds_polls.store(false, Ordering::Release);
    }

    /// Returns true if the session lives and the shard has no recall loop. The caller starts one.
    pub(crate) fn start_polling(&self, shard: ShardId) -> bool {
        !self.has_ended() && !self.holds_polls.load(Ordering::Acquire) && self.polled.lock().insert(shard)
    }

    pub(crate) fn stop_polling(&self, shard: ShardId) {
        self.polled.lock().remove(&shard);
    }

    /// Returns true once for each shard, or again after [`Self::ask_again`].
    pub(crate) fn start_asking(&self, shard: ShardId) -> bool {
        self.asked.lock().insert(shard)
    }

    pub(crate) fn note_no_copy(&self, shard: ShardId) {
        self.asked.lock().insert(shard);
        self.without_copy.lock().insert(shard);
    }

    pub(crate) fn may_be_known_to(&self, shard: ShardId) -> bool {
        self.has_joined(shard) || !self.without_copy.lock().contains(&shard)
    }

    pub(crate) fn ask_again(&self, shard: ShardId) {
        self.asked.lock().remove(&shard);
    }

    /// Marks the session as ended, so that the next change opens a new one.
    pub(crate) fn end(&self) {
        self.ended.store(true, Ordering::Release);
        self.lock().record.remove();
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Acquire)
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, Window> {
        let mut window = self.window.lock();
        if !window.resumed.is_empty() && !self.state.is_taking_over() {
            window.resumed.clear();
        }
        window
    }
}

impl PendingOp {
    pub(crate) fn id(&self) -> OpId {
        OpId { session: self.session.id, sequence: self.sequence }
    }

    /// All replies with a sequence below this one have arrived.
    pub(crate) fn acked(&self) -> u64 {
        self.session.lock().acked()
    }

    /// Whether so many later operations have begun that the next ones will wait for this one.
    pub(crate) fn blocks_window(&self) -> bool {
        self.session.lock().next - self.sequence > SESSION_WINDOW_OPS / 2
    }

    /// From now on it is parked if it keeps the window full for [`SAVE_TIME_MAX`].
    pub(crate) fn mark_answered(&self, reply: Reply) {
        let mut window = self.session.lock();
        if window.in_progress.contains(&self.sequence) {
            window.answered.insert(self.sequence, reply);
        }
    }

    /// Stops blocking the window, so that a shard that is down does not stop the others. The reply
    /// stays unacknowledged only until the window passes it.
    pub(crate) fn park(&self) {
        self.leave(|parked| parked.insert(self.sequence));
    }

    pub(crate) fn acknowledge(&self) {
        self.leave(|parked| parked.remove(&self.sequence));
    }

    fn leave(&self, change_parked: impl FnOnce(&mut BTreeSet<u64>) -> bool) {
        self.session.change_window(|window| {
            window.in_progress.remove(&self.sequence);
            window.answered.remove(&self.sequence);
            window.passed.remove(&self.sequence);
            change_parked(&mut window.parked);
        });
    }
}

impl Drop for PendingOp {
    fn drop(&mut self) {
        self.acknowledge();
    }
}

/// The ids of a mount's last two sessions. Unlike [`SavedSession`], it outlasts their end.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct LastSessions {
    newest: Option<SessionId>,
    previous: Option<SessionId>,
}

impl Saved for LastSessions {
    const KIND: StateKind = StateKind::LastSessions;
}

/// Holds the session in use, if there is one.
#[derive(Default)]
pub(crate) struct CurrentSession {
    live: RwLock<Option<Arc<ClientSession>>>,
    last: Mutex<(LastSessions, StateRecord)>,
    /// Held while a session is opened or joins a shard, so that concurrent calls open only one.
    pub(crate) opening: tokio::sync::Mutex<()>,
    is_forbidden: AtomicBool,
}

impl CurrentSession {
    /// From now on no session is opened, and no shard is joined.
    pub(crate) fn forbid(&self) {
        self.is_forbidden.store(true, Ordering::Release);
    }

    pub(crate) fn is_forbidden(&self) -> bool {
        self.is_forbidden.load(Ordering::Acquire)
    }

    pub(crate) fn live(&self) -> Option<Arc<ClientSession>> {
        let live = self.live.read();
        live.as_ref().filter(|s| !s.has_ended()).cloned()
    }

    pub(crate) fn replace(&self, session: Arc<ClientSession>) {
        {
            let (last, record) = &mut *self.last.lock();
            if last.newest != Some(session.id) {
                *last = LastSessions { newest: Some(session.id), previous: last.newest };
                session.state.save(record, || *last);
            }
        }
        *self.live.write() = Some(session);
    }

    /// Takes the ids of a predecessor's last sessions.
    pub(crate) fn inherit_ids(&self, state: &MountState) -> Result<(), FsError> {
        if let Some(last) = state.inherit()?.pop() {
            *self.last.lock() = last;
        }
        Ok(())
    }

    /// The session whose open files this one has taken over. A take-over must restore them first.
    pub(crate) fn previous_of(&self, session: &ClientSession) -> Option<SessionId> {
        let (last, _) = *self.last.lock();
        if last.newest == Some(session.id) && !session.state.is_taking_over() { last.previous } else { None }
    }

    /// Whether a session of this mount has ended, so that shards may still keep files for it.
    pub(crate) fn has_lost_one(&self) -> bool {
        let (last, _) = *self.last.lock();
        last.previous.is_some() || last.newest.is_some() && self.live().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn successor_reuses_no_id_and_acknowledges_no_op_that_it_resumes() {
        let state = MountState::create().unwrap();
        let session = ClientSession::new(SessionId(4), &state);
        let op = session.try_begin().unwrap();
        let segment = session.segment_id(SlotId(0));
        session.mark_joined(ShardId(3));

        let successor = || MountState::open(state.file().unwrap().try_clone().unwrap()).unwrap();
        let next = successor();
        let (saved, _) = successor().inherit::<SavedSession>().unwrap().remove(0);
        let version = crate::mount_state::VERSION;
        assert_eq!(pando_types::codec::encode(version, &saved), version.golden);
        let continued = ClientSession::inherit(&next).unwrap().unwrap();
        drop(continued.resume_op(op.id()).unwrap());
        let later = continued.try_begin().unwrap();
        assert_eq!((later.id().sequence, later.acked()), (2, 1));
        assert!(continued.segment_id(SlotId(0)) > segment && continued.has_joined(ShardId(3)));
        next.finish_take_over();
        assert_eq!(later.acked(), 2);
    }

    #[tokio::test]
    async fn acked_is_the_oldest_in_progress() {
        let session = ClientSession::new(SessionId(4), &MountState::default());
        let deadline = Instant::now() + Duration::from_secs(5);
        let first = session.begin(deadline).await.unwrap();
        let second = session.begin(deadline).await.unwrap();
        assert_eq!(second.id().sequence, first.id().sequence + 1);
        assert_eq!(second.acked(), first.id().sequence);
        let id = second.id().sequence;
        drop(first);
        assert_eq!(second.acked(), id);
    }

    #[test]
    fn parked_op_is_unacknowledged_until_it_would_block_the_window() {
        let session = ClientSession::new(SessionId(4), &MountState::default());
        let parked = session.try_begin().unwrap();
        parked.park();
        for _ in 1..SESSION_WINDOW_OPS {
            assert_eq!(session.try_begin().unwrap().acked(), 1);
        }
        assert_eq!(session.try_begin().unwrap().acked(), SESSION_WINDOW_OPS + 1);
    }

    #[tokio::test]
    async fn sender_of_an_answered_commit_gets_another_op_id_from_a_full_window() {
        let session = ClientSession::new(SessionId(4), &MountState::default());
        let commit = session.try_begin().unwrap();
        commit.mark_answered(Reply::Done);
        for _ in 1..SESSION_WINDOW_OPS {
            assert_eq!(session.try_begin().unwrap().acked(), 1);
        }
        assert!(session.try_begin().is_none());
        assert!(session.begin(Instant::now() + 10 * SAVE_TIME_MAX).await.is_ok());
    }

    #[tokio::test]
    async fn the_window_is_never_exceeded() {
        let session = ClientSession::new(SessionId(4), &MountState::default());
        let soon = Instant::now() + Duration::from_millis(20);
        let mut ops = Vec::new();
        for _ in 0..SESSION_WINDOW_OPS {
            ops.push(session.begin(soon).await.unwrap());
        }
        assert!(session.begin(soon).await.is_err());
        // Finishing a later operation makes no room: the limit is on the span, not the count.
        ops.pop();
        assert!(session.begin(soon).await.is_err());
        let waiting = tokio::spawn({
            let session = session.clone();
            async move { session.begin(Instant::now() + Duration::from_secs(20)).await.map(|op| op.id().sequence) }
        });
        tokio::task::yield_now().await;
        ops.remove(0);
        assert_eq!(waiting.await.unwrap().unwrap(), SESSION_WINDOW_OPS + 1);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn every_waiter_gets_an_op_id() {
        let session = ClientSession::new(SessionId(4), &MountState::default());
        let deadline = Instant::now() + Duration::from_secs(20);
        let operations = (0..5 * SESSION_WINDOW_OPS).map(|n| {
            let session = session.clone();
            tokio::spawn(async move {
                let op = session.begin(deadline).await.unwrap();
                // Finish out of order.
                tokio::time::sleep(Duration::from_millis(n % 7)).await;
                drop(op);
            })
        });
        for operation in operations.collect::<Vec<_>>() {
            operation.await.unwrap();
        }
    }
}
