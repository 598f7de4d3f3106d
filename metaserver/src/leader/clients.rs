//! The table of a shard's clients, which answers whether a client is alive.
//!
//! There are two degrees of being alive, both measured on the monotonic clock:
//! - A client that has polled for recalls within [`POLL_TTL`] keeps its leases and delegations.
//! - A client that was active within the session TTL keeps its session, file locks and orphans.
//!
//! Not here: closing sessions (`sessions.rs`), the content of a poll (`recalls.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use dashmap::DashMap;
use pando_types::caller::{Caller, Peer, TenantId};
use pando_types::limits::{DELEGATION_TTL_MS, RECALLS_PER_ANSWER_MAX};
use pando_types::{InodeId, Release, SessionId};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::recall_queue::RecallQueue;

/// How long a client may rely on its leases and delegations after it has sent a poll.
pub(super) const POLL_TTL: Duration = Duration::from_millis(DELEGATION_TTL_MS);
/// After an outage that has hit all clients, one may come back this much later than the first.
pub(super) const RECONNECT_TIME_MAX: Duration = Duration::from_secs(10);
/// The write leases of a silent client end after this time, if its session has not ended them.
pub(super) const SILENT_TIME_MAX: Duration = Duration::from_secs(600);
/// A client's recall queue is dropped after this long without a poll.
const QUEUE_IDLE_MAX: Duration = Duration::from_secs(60);
/// The least time between two searches for idle recall queues.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The leader's memory of each client.
#[derive(Default)]
pub(crate) struct Clients {
    table: DashMap<SessionId, Client>,
    /// The number of clients whose `last_active` is set.
    session_count: AtomicUsize,
    last_sweep: Mutex<Option<Instant>>,
    /// Counts the attachment numbers given to clients.
    pub(super) attachments: AtomicU64,
}

#[derive(Default)]
struct Client {
    /// When the session was last renewed. `None` unless this replica leads and knows it to be open.
    last_active: Option<Instant>,
    /// The session was open before this replica led, and has not been renewed since.
    is_unheard: bool,
    /// Whether it has had `--async-close`. `None` if only an earlier leader knows.
    closes_early: Option<bool>,
    /// `None` if the client has not polled this replica, or not for a long time.
    queue: Option<RecallQueue>,
    /// The files whose locks the client must hand back. They are kept outside `queue`, because
    /// creating a queue would make the client count as polling.
    recalled_locks: BTreeSet<InodeId>,
    /// The version of the client's program, once it has contacted this replica.
    release: Option<Release>,
    /// The connection of its latest poll.
    peer: Option<Arc<Peer>>,
}

impl Clients {
    /// Renews a session. Returns false if the session is unknown.
    pub fn renew(&self, session: SessionId) -> bool {
        let Some(mut client) = self.table.get_mut(&session) else { return false };
        client.is_unheard = false;
        client.last_active.as_mut().map(|at| *at = Instant::now()).is_some()
    }

    /// Adds or renews a session.
    pub fn add_session(&self, session: SessionId) {
        let mut client = self.table.entry(session).or_default();
        client.closes_early.get_or_insert(false);
        self.set_last_active(&mut client, Some(Instant::now()));
    }

    /// Removes a session. Its recall queue stays, because the client may still rely on its leases.
    pub fn remove_session(&self, session: SessionId) {
        self.table.remove_if_mut(&session, |_, client| {
            self.set_last_active(client, None);
            client.queue.is_none()
        });
    }

    /// Notes the version and the connection of a known client.
    pub fn note_contact(&self, session: SessionId, caller: &Caller) {
        if let Some(mut client) = self.table.get_mut(&session) {
            (client.release, client.peer) = (Some(caller.release), caller.peer.clone());
        }
    }

    /// A successor without the flag may still have the closed files of its predecessor.
    pub(super) fn note_closes_early(&self, session: SessionId, closes_early: bool) {
        if let Some(mut client) = self.table.get_mut(&session) {
            *client.closes_early.get_or_insert(false) |= closes_early;
        }
    }

    pub(super) fn may_close_early(&self, session: SessionId) -> bool {
        self.table.get(&session).and_then(|client| client.closes_early).unwrap_or(true)
    }

    /// The version and the connection of a client, once it has contacted this replica.
    pub fn contact_of(&self, session: SessionId) -> (Option<Release>, Option<Peer>) {
        self.table.get(&session).map_or((None, None), |client| (client.release, client.peer.as_deref().cloned()))
    }

    /// The number of a tenant's sessions. Its cost grows with the table.
    pub fn session_count_of(&self, tenant: TenantId) -> usize {
        self.table.iter().filter(|client| client.last_active.is_some() && TenantId::of(*client.key()) == tenant).count()
    }

    pub fn has_session(&self, session: SessionId) -> bool {
        self.table.get(&session).is_some_and(|client| client.last_active.is_some())
    }

    /// The number of sessions of each program version.
    pub fn releases(&self) -> BTreeMap<Release, u64> {
        let mut counts = BTreeMap::new();
        for release in self.table.iter().filter_map(|client| client.last_active.and(client.release)) {
            *counts.entry(release).or_default() += 1;
        }
        counts
    }

    pub fn session_count(&self) -> usize {
        self.session_count.load(Ordering::Relaxed)
    }

    /// The sessions that have been silent for longer than `ttl`, in order.
    pub(super) fn expired(&self, now: Instant, ttl: Duration) -> Vec<SessionId> {
        let is_expired = |at: Instant| now.saturating_duration_since(at) > ttl;
        let expired = self.table.iter().filter(|client| client.last_active.is_some_and(is_expired));
        let mut sessions: Vec<SessionId> = expired.map(|client| *client.key()).collect();
        sessions.sort_unstable();
        sessions
    }

    pub(super) fn is_expired(&self, session: SessionId, ttl: Duration) -> bool {
        self.table.get(&session).and_then(|client| client.last_active).is_some_and(|at| at.elapsed() > ttl)
    }

    /// The sessions that a living client would have renewed by now, in order.
    pub(super) fn overdue(&self, ttl: Duration) -> Vec<SessionId> {
        let now = Instant::now();
        let overdue = self.table.iter().filter(|client| {
            // A keep-alive comes after a third of the TTL, but the next election may come sooner.
            let limit = if client.is_unheard { ttl / 30 } else { ttl / 5 * 2 };
            client.last_active.is_some_and(|at| now.saturating_duration_since(at) > limit)
        });
        let mut sessions = Vec::from_iter(overdue.map(|client| *client.key()));
        sessions.sort_unstable();
        sessions
    }

    pub(super) fn silence_of(&self, session: SessionId) -> Duration {
        self.table.get(&session).and_then(|client| client.last_active).map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Makes the sessions equal to the sorted list `open`. Added sessions get a TTL, less the
    /// `silence` that earlier leaders have seen.
    pub(super) fn set_sessions(&self, open: &[SessionId], silence: impl Fn(SessionId) -> Option<Duration>) {
        self.update_all(|session, client| {
            if open.binary_search(&session).is_err() {
                client.recalled_locks.clear();
                self.set_last_active(client, None);
            }
        });
        let now = Instant::now();
        for session in open {
            let mut client = self.table.entry(*session).or_default();
            if client.last_active.is_none() {
                let last_active = silence(*session).and_then(|silence| now.checked_sub(silence));
                self.set_last_active(&mut client, last_active.or(Some(now)));
                client.is_unheard = true;
            }
        }
    }

    pub(super) fn renew_all(&self) {
        let now = Instant::now();
        self.update_all(|_, client| client.last_active = client.last_active.and(Some(now)));
    }

    /// Whether the client has polled within [`POLL_TTL`].
    pub(super) fn is_polling(&self, session: SessionId, now: Instant) -> bool {
        self.with_queue(session, |queue| queue.is_polled(now)).unwrap_or(false)
    }

    /// Whether the client polls for recalls, or may be about to. `None` if it has not contacted
    /// this replica.
    pub(super) fn is_poller(&self, session: SessionId) -> Option<bool> {
        self.with_queue(session, |queue| queue.has_polled || queue.is_polled(Instant::now()))
    }

    /// Asks the home client of a file to hand back the file's locks.
    pub(super) fn recall_file_locks(&self, home: SessionId, file: InodeId) {
        let mut client = self.table.entry(home).or_default();
        client.recalled_locks.insert(file);
        if let Some(queue) = &client.queue {
            queue.wake.notify_one();
        }
    }

    pub(super) fn has_lock_recalls(&self, session: SessionId) -> bool {
        self.table.get(&session).is_some_and(|client| !client.recalled_locks.is_empty())
    }

    /// Takes the lock recalls for one answer. If it is lost, the waiting requests add them again.
    pub(super) fn take_lock_recalls(&self, session: SessionId) -> Vec<InodeId> {
        let Some(mut client) = self.table.get_mut(&session) else { return Vec::new() };
        std::iter::from_fn(|| client.recalled_locks.pop_first()).take(RECALLS_PER_ANSWER_MAX).collect()
    }

    /// Calls `access` with the client's recall queue, if it has one. A part of the table is locked
    /// meanwhile.
    pub(super) fn with_queue<T>(&self, session: SessionId, access: impl FnOnce(&mut RecallQueue) -> T) -> Option<T> {
        self.table.get_mut(&session)?.queue.as_mut().map(access)
    }

    /// Like [`Clients::with_queue`], but creates a missing queue.
    pub(super) fn with_queue_or_new<T>(&self, session: SessionId, access: impl FnOnce(&mut RecallQueue) -> T) -> T {
        access(self.table.entry(session).or_default().queue.get_or_insert_with(|| RecallQueue::new(Instant::now())))
    }

    /// Drops the recall queue of a closed session, and wakes the changes that wait for it.
    pub(super) fn remove_queue(&self, session: SessionId) {
        self.table.remove_if_mut(&session, |_, client| {
            client.queue.take().into_iter().for_each(|queue| queue.progress.notify_waiters());
            client.last_active.is_none()
        });
    }

    /// Drops idle recall queues, at most once per [`SWEEP_INTERVAL`].
    pub(super) fn sweep_queues(&self, now: Instant) {
        let mut last_sweep = self.last_sweep.lock();
        if last_sweep.is_none_or(|at| now >= at + SWEEP_INTERVAL) {
            *last_sweep = Some(now);
            self.update_all(|_, client| {
                client.queue.take_if(|queue| now.saturating_duration_since(queue.last_poll) > QUEUE_IDLE_MAX);
            });
        }
    }

    /// Updates every client, and removes those that have no session, queue or lock recall.
    fn update_all(&self, update: impl Fn(SessionId, &mut Client)) {
        self.table.retain(|session, client| {
            update(*session, client);
            client.last_active.is_some() || client.queue.is_some() || !client.recalled_locks.is_empty()
        });
    }

    fn set_last_active(&self, client: &mut Client, at: Option<Instant>) {
        client.is_unheard = false;
        match (std::mem::replace(&mut client.last_active, at), at) {
            (None, Some(_)) => _ = self.session_count.fetch_add(1, Ordering::Relaxed),
            (Some(_), None) => _ = self.session_count.fetch_sub(1, Ordering::Relaxed),
            (None, None) | (Some(_), Some(_)) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_expires_one_ttl_after_its_last_renewal() {
        let clients = Clients::default();
        let ttl = Duration::from_secs(30);
        clients.add_session(SessionId(1));
        clients.add_session(SessionId(2));
        let later = Instant::now() + ttl + Duration::from_millis(1);
        assert_eq!(clients.expired(Instant::now(), ttl), []);
        assert_eq!(clients.expired(later, ttl).len(), 2);
        assert!(clients.renew(SessionId(2)) && !clients.renew(SessionId(3)));
        clients.remove_session(SessionId(1));
        assert!(!clients.renew(SessionId(1)));
    }

    #[test]
    fn renewing_all_sessions_after_a_stall_prevents_their_expiry() {
        let clients = Clients::default();
        clients.add_session(SessionId(1));
        std::thread::sleep(Duration::from_millis(20));
        let (now, ttl) = (Instant::now(), Duration::from_millis(10));
        assert_eq!(clients.expired(now, ttl), [SessionId(1)]);
        clients.renew_all();
        assert_eq!(clients.expired(now, ttl), []);
    }

    #[test]
    fn new_leader_grants_a_full_ttl() {
        let clients = Clients::default();
        clients.add_session(SessionId(1));
        let old = Instant::now();
        std::thread::sleep(Duration::from_millis(2));
        clients.set_sessions(&[SessionId(2), SessionId(3)], |_| None);
        assert_eq!(clients.session_count(), 2);
        assert!(!clients.renew(SessionId(1)));
        assert_eq!(clients.expired(old + Duration::from_secs(30), Duration::from_secs(30)), []);
    }

    #[test]
    fn client_may_close_early_unless_this_leader_knows_otherwise() {
        let (clients, inherited, new) = (Clients::default(), SessionId(1), SessionId(2));
        clients.set_sessions(&[inherited], |_| None);
        clients.add_session(new);
        assert!(clients.may_close_early(inherited) && !clients.may_close_early(new));
        clients.note_closes_early(inherited, false);
        clients.note_closes_early(new, true);
        clients.note_closes_early(new, false);
        assert!(!clients.may_close_early(inherited) && clients.may_close_early(new));
    }

    #[test]
    fn lock_recall_at_a_new_leader_is_kept_and_does_not_count_as_a_poll() {
        let (clients, open, closed) = (Clients::default(), SessionId(1), SessionId(2));
        clients.recall_file_locks(open, InodeId(7));
        clients.recall_file_locks(closed, InodeId(8));
        clients.set_sessions(&[open], |_| None);
        assert!(!clients.is_polling(open, Instant::now()));
        assert_eq!(clients.take_lock_recalls(open), [InodeId(7)]);
        assert!(!clients.has_lock_recalls(open) && clients.table.len() == 1);
    }

    #[tokio::test(start_paused = true)]
    async fn session_and_recall_queue_expire_independently() {
        let (clients, session) = (Clients::default(), SessionId(1));
        clients.add_session(session);
        clients.with_queue_or_new(session, |_| ());
        clients.set_sessions(&[], |_| None);
        assert!(clients.is_polling(session, Instant::now()), "it may still rely on its leases");
        assert!(!clients.renew(session) && clients.session_count() == 0);

        clients.add_session(session);
        tokio::time::advance(QUEUE_IDLE_MAX * 2).await;
        assert!(clients.renew(session) && !clients.is_polling(session, Instant::now()));
        clients.sweep_queues(Instant::now());
        assert!(clients.renew(session));
        clients.remove_session(session);
        assert!(clients.table.is_empty());
    }
}
