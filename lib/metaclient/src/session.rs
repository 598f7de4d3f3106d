//! The client's session: it gives op ids to changes and tracks which replies have arrived.
//!
//! One session serves all shards. It is opened at shard 0 and joins each shard that the client
//! uses. Not here: sending (`calls.rs`).
//!
//! Invariants: no two operations of a session share a sequence. The sequences in progress span at
//! most [`SESSION_WINDOW_OPS`], which bounds the replies that a server stores. A session that any
//! shard found stale is never used again, so no shard registers it a second time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use pando_types::limits::SESSION_WINDOW_OPS;
use pando_types::{FsError, OpId, SegmentId, SessionId, ShardId, SlotId};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

/// The client's side of one session.
pub(crate) struct ClientSession {
    pub(crate) id: SessionId,
    /// The shards that know the session.
    joined: RwLock<BTreeSet<ShardId>>,
    /// The shards for which a recall loop runs.
    polled: Mutex<BTreeSet<ShardId>>,
    /// The shards that have been asked whether they know the session, or that are older than it.
    asked: Mutex<BTreeSet<ShardId>>,
    window: Mutex<Window>,
    /// Notified when the window has room again.
    freed: Notify,
    ended: AtomicBool,
    segments: AtomicU64,
}

struct Window {
    next: u64,
    in_progress: BTreeSet<u64>,
}

impl Window {
    /// All sequences below this one have been answered.
    fn acked(&self) -> u64 {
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
    pub(crate) fn new(id: SessionId) -> Arc<ClientSession> {
        let window = Mutex::new(Window { next: 1, in_progress: BTreeSet::new() });
        let (ended, segments) = (AtomicBool::new(false), AtomicU64::new(0));
        let joined = RwLock::new(BTreeSet::from([ShardId(0)]));
        let polled = Mutex::default();
        Arc::new(ClientSession {
            id,
            joined,
            polled,
            asked: Mutex::default(),
            window,
            freed: Notify::new(),
            ended,
            segments,
        })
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
            if tokio::time::timeout_at(deadline.into(), freed).await.is_err() {
                return Err(FsError::unavailable("too many changes are waiting for the metadata server"));
            }
        }
    }

    /// Takes the next op id, unless the window is full.
    pub(crate) fn try_begin(self: &Arc<Self>) -> Option<PendingOp> {
        let mut window = self.lock();
        let sequence = window.next;
        if sequence - window.acked() >= SESSION_WINDOW_OPS {
            return None;
        }
        window.next += 1;
        window.in_progress.insert(sequence);
        Some(PendingOp { session: self.clone(), sequence })
    }

    /// Allocates a unique id for a segment of files in this slot.
    pub(crate) fn segment_id(&self, slot: SlotId) -> SegmentId {
        SegmentId::new(self.id, slot, self.segments.fetch_add(1, Ordering::Relaxed) + 1)
    }

    pub(crate) fn has_joined(&self, shard: ShardId) -> bool {
        self.joined.read().contains(&shard)
    }

    pub(crate) fn mark_joined(&self, shard: ShardId) {
        self.joined.write().insert(shard);
    }

    /// Returns true if the session lives and the shard has no recall loop. The caller starts one.
    pub(crate) fn start_polling(&self, shard: ShardId) -> bool {
        !self.has_ended() && self.polled.lock().insert(shard)
    }

    pub(crate) fn stop_polling(&self, shard: ShardId) {
        self.polled.lock().remove(&shard);
    }

    /// Returns true once for each shard, or again after [`Self::ask_again`].
    pub(crate) fn start_asking(&self, shard: ShardId) -> bool {
        self.asked.lock().insert(shard)
    }

    pub(crate) fn ask_again(&self, shard: ShardId) {
        self.asked.lock().remove(&shard);
    }

    /// Marks the session as ended, so that the next change opens a new one.
    pub(crate) fn end(&self) {
        self.ended.store(true, Ordering::Release);
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Acquire)
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, Window> {
        self.window.lock()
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
}

impl Drop for PendingOp {
    fn drop(&mut self) {
        let mut window = self.session.lock();
        let before = window.acked();
        window.in_progress.remove(&self.sequence);
        let room = window.acked() - before;
        drop(window);
        // Wake only as many waiters as there is room for: hundreds may be waiting.
        (0..room).for_each(|_| self.session.freed.notify_one());
    }
}

/// Holds the session in use, if there is one.
#[derive(Default)]
pub(crate) struct CurrentSession {
    live: RwLock<Option<Arc<ClientSession>>>,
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
        *self.live.write() = Some(session);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test]
    async fn acked_is_the_oldest_in_progress() {
        let session = ClientSession::new(SessionId(4));
        let deadline = Instant::now() + Duration::from_secs(5);
        let first = session.begin(deadline).await.unwrap();
        let second = session.begin(deadline).await.unwrap();
        assert_eq!(second.id().sequence, first.id().sequence + 1);
        assert_eq!(second.acked(), first.id().sequence);
        let id = second.id().sequence;
        drop(first);
        assert_eq!(second.acked(), id);
    }

    #[tokio::test]
    async fn the_window_is_never_exceeded() {
        let session = ClientSession::new(SessionId(4));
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
        let session = ClientSession::new(SessionId(4));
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
