//! The long poll through which a leader recalls leases, delegations and file locks, and asks about
//! open orphans.
//!
//! Each client polls all the time. An answer carries the recalls, and the next poll acknowledges
//! them and renews everything else. A client that is new to this leader, or was silent for too
//! long, gets a new attachment number, and confirms it after it has dropped all its leases.
//!
//! Invariant: a silent client delays a change by at most [`POLL_TTL`].

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pando_types::limits::DELEGATION_TTL_MS;
use pando_types::request::{Listener, Recalled};
use pando_types::{FsError, InodeId, SessionId};
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::debug;

use super::Leader;
use super::clients::{Clients, POLL_TTL};
use super::recall_queue::{OpenSummary, RecallQueue};
use super::sessions::is_open;

/// A poll without recalls is answered after this, so leases survive the loss of an answer.
const ANSWER_AFTER: Duration = Duration::from_millis(DELEGATION_TTL_MS / 3);

/// A poll that has been registered, and has yet to be answered.
pub(crate) struct Poll {
    /// Notified when a recall is queued. `None` if the client must confirm `attachment` first.
    wake: Option<Arc<Notify>>,
    has_recalls: bool,
    attachment: u64,
    /// The orphans about which this poll reports.
    orphans: Vec<InodeId>,
}

impl Poll {
    /// Returns when there is something to answer, or the answer is due.
    pub async fn wait(&self) {
        if let Some(wake) = self.wake.as_ref().filter(|_| !self.has_recalls) {
            let _ = tokio::time::timeout(ANSWER_AFTER, wake.notified()).await;
        }
    }
}

impl Leader {
    /// Waits briefly for recalls and returns them. `open` lists the orphans of the previous answer
    /// that the client has open.
    pub async fn poll_recalls(
        &self,
        session: SessionId,
        listener: Listener,
        open: &[InodeId],
    ) -> Result<Recalled, FsError> {
        let poll = self.begin_poll(session, listener, open, None);
        poll.wait().await;
        self.end_poll(session, &poll).await
    }

    /// Takes what a poll reports.
    pub fn begin_poll(
        &self,
        session: SessionId,
        listener: Listener,
        open: &[InodeId],
        summary: Option<OpenSummary>,
    ) -> Poll {
        self.clients.renew(session);
        self.clients.note_closes_early(session, listener.closes_early);
        if listener.was_cut_off {
            self.note_outage();
        }
        let mut poll = self.clients.begin_poll(session, listener, self.replica.group.term(), Instant::now());
        poll.has_recalls |= self.clients.has_lock_recalls(session);
        poll.has_recalls |= self.note_writer_poll(session, summary.as_ref());
        let open: HashSet<InodeId> = open.iter().copied().collect();
        let closed: Vec<InodeId> = poll.orphans.iter().copied().filter(|file| !open.contains(file)).collect();
        self.open_files.report_closed(session, &closed);
        self.open_files.report_open(&open);
        let note_files = |queue: &mut RecallQueue| {
            queue.open_orphans = poll.orphans.iter().copied().filter(|file| open.contains(file)).collect();
            queue.set_summary(summary)
        };
        if self.clients.with_queue(session, note_files) == Some(true) {
            self.open_files.closed.notify_one();
        }
        poll
    }

    /// Answers a poll with the recalls that there are now.
    pub async fn end_poll(&self, session: SessionId, poll: &Poll) -> Result<Recalled, FsError> {
        let recalled = match poll.wake {
            Some(_) => self.clients.next_answer(session),
            None => Recalled { attachment: poll.attachment, ..Recalled::default() },
        };
        // The answer renews the client's leases and delegations, so it needs a confirmed leader and
        // an open session.
        match self.replica.read(|view| is_open(view, self.replica.shard, session)).await? {
            true => {
                self.withdraw_silence(session).await?;
                self.log_poll(session).await;
                let file_locks = self.clients.take_lock_recalls(session);
                Ok(Recalled { file_locks, writes: self.take_write_recalls(session), ..recalled })
            }
            false => Err(FsError::stale(format!("session {session} has ended"))),
        }
    }
}

impl Clients {
    /// Attaches a session that has just been opened. It cannot have leases of an earlier leader.
    pub(super) fn attach_new(&self, session: SessionId, term: u64) {
        self.with_queue_or_new(session, |queue| (queue.is_attached, queue.term) = (true, term));
    }

    fn begin_poll(&self, session: SessionId, listener: Listener, term: u64, now: Instant) -> Poll {
        self.sweep_queues(now);
        self.with_queue_or_new(session, |queue| {
            let has_number = listener.attachment != 0 && listener.attachment == queue.listener.attachment;
            // After another term, the client's acknowledgements may refer to another leader's
            // messages.
            let is_attached = has_number && queue.term == term && queue.is_polled(now);
            let attachment = if is_attached { listener.attachment } else { self.new_attachment(term) };
            if queue.term != term {
                queue.logged = None;
            }
            queue.listener = Listener { attachment, ..listener };
            (queue.is_attached, queue.term, queue.has_polled, queue.last_poll) = (is_attached, term, true, now);
            let orphans = queue.acknowledge(if is_attached { listener.dropped } else { 0 });
            queue.progress.notify_waiters();
            Poll { wake: is_attached.then(|| queue.wake.clone()), has_recalls: !queue.is_empty(), attachment, orphans }
        })
    }

    fn new_attachment(&self, term: u64) -> u64 {
        let number = self.attachments.fetch_add(1, Ordering::Relaxed) + 1;
        term << 32 | number & u64::from(u32::MAX)
    }

    fn next_answer(&self, session: SessionId) -> Recalled {
        self.with_queue(session, RecallQueue::next_answer).unwrap_or_default()
    }

    /// Whether the client wants leases and would receive their recalls.
    pub(super) fn accepts_leases(&self, session: SessionId, now: Instant) -> bool {
        self.with_queue(session, |queue| queue.listener.keeps && queue.has_valid_leases(now)).unwrap_or(false)
    }

    /// The same for a client that may cache nothing but the content of its open files.
    pub(super) fn receives_recalls(&self, session: SessionId, now: Instant) -> bool {
        self.with_queue(session, |queue| queue.has_valid_leases(now)).unwrap_or(false)
    }

    /// Whether the client has dropped all leases from before `term`.
    pub(super) fn is_attached(&self, session: SessionId, term: u64) -> bool {
        self.with_queue(session, |queue| queue.is_attached && queue.term == term).unwrap_or(false)
    }

    pub(super) fn recall_delegation(&self, holder: SessionId, directory: InodeId) {
        self.with_queue_or_new(holder, |queue| queue.push_delegation(directory));
    }

    /// Asks the client whether it has an orphan open.
    pub(super) fn ask_if_open(&self, session: SessionId, inode: InodeId) {
        self.with_queue(session, |queue| queue.push_orphan(inode));
    }

    /// Recalls a lease. Returns the message number to wait for, or `None` if the lease has expired.
    pub(super) fn recall_lease(&self, holder: SessionId, directory: InodeId) -> Option<u64> {
        self.with_queue(holder, |queue| queue.has_valid_leases(Instant::now()).then(|| queue.push_lease(directory)))?
    }

    /// Waits until the client has acknowledged the message `number`, or its leases have expired.
    pub(super) async fn wait_acknowledged(&self, holder: SessionId, number: u64) {
        let begun = Instant::now();
        let lease_expiry = |queue: &mut RecallQueue| {
            let now = Instant::now();
            if queue.listener.dropped >= number || !queue.is_attached {
                return None;
            }
            // The second condition detaches a client that polls but never acknowledges.
            if !queue.has_valid_leases(now) || now > begun + POLL_TTL * 2 {
                debug!(session = %holder, "a client does not acknowledge a recall; its leases have expired");
                (queue.is_attached, queue.listener.attachment) = (false, 0);
                return None;
            }
            Some(queue.last_poll + POLL_TTL)
        };
        let Some(progress) = self.with_queue(holder, |queue| queue.progress.clone()) else { return };
        loop {
            let mut progress = std::pin::pin!(progress.notified());
            progress.as_mut().enable();
            let Some(expiry) = self.with_queue(holder, lease_expiry).flatten() else { return };
            let _ = tokio::time::timeout_at(expiry + Duration::from_millis(1), progress).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: SessionId = SessionId(1);

    #[test]
    fn reelected_leader_makes_clients_attach_again() {
        let clients = Clients::default();
        let attachment = clients.begin_poll(CLIENT, Listener::default(), 3, Instant::now()).attachment;
        let listener = Listener { attachment, ..Listener::default() };
        clients.begin_poll(CLIENT, listener, 3, Instant::now());
        assert!(clients.is_attached(CLIENT, 3));
        assert!(!clients.is_attached(CLIENT, 5), "it may hold leases of the leader of term 4");
        assert_ne!(clients.begin_poll(CLIENT, listener, 5, Instant::now()).attachment, attachment);
    }

    /// Attaches a client that wants leases.
    fn attached(clients: &Clients) -> Listener {
        let listener = Listener { keeps: true, ..Listener::default() };
        let poll = clients.begin_poll(CLIENT, listener, 3, Instant::now());
        assert!(poll.wake.is_none() && poll.attachment != 0 && !clients.accepts_leases(CLIENT, Instant::now()));
        let listener = Listener { attachment: poll.attachment, ..listener };
        assert!(clients.begin_poll(CLIENT, listener, 3, Instant::now()).wake.is_some());
        listener
    }

    #[tokio::test]
    async fn delegation_recall_queued_before_the_first_poll_is_sent_once() {
        let clients = Clients::default();
        clients.recall_delegation(CLIENT, InodeId(7));
        clients.recall_delegation(CLIENT, InodeId(5));
        clients.recall_delegation(CLIENT, InodeId(7));
        let listener = attached(&clients);
        let poll = clients.begin_poll(CLIENT, listener, 3, Instant::now());
        assert!(poll.has_recalls && poll.wake.is_some());
        assert_eq!(clients.next_answer(CLIENT).delegations, [InodeId(5), InodeId(7)]);
        assert_eq!(clients.next_answer(CLIENT).delegations, []);
    }

    #[tokio::test]
    async fn lease_recall_waits_for_the_acknowledgement() {
        let clients = Clients::default();
        let listener = attached(&clients);
        let number = clients.recall_lease(CLIENT, InodeId(7)).expect("the client is attached");
        let answer = clients.next_answer(CLIENT);
        assert_eq!((answer.leases, answer.number), (vec![InodeId(7)], number));
        assert_eq!(clients.next_answer(CLIENT).leases, [InodeId(7)], "the first answer may have been lost");
        let soon = Duration::from_millis(20);
        assert!(tokio::time::timeout(soon, clients.wait_acknowledged(CLIENT, number)).await.is_err());
        clients.begin_poll(CLIENT, Listener { dropped: number, ..listener }, 3, Instant::now());
        clients.wait_acknowledged(CLIENT, number).await;
        assert!(clients.accepts_leases(CLIENT, Instant::now()));
    }

    #[test]
    fn poll_reports_only_on_acknowledged_orphans() {
        let clients = Clients::default();
        let listener = attached(&clients);
        clients.ask_if_open(CLIENT, InodeId(7));
        clients.ask_if_open(CLIENT, InodeId(7));
        let answer = clients.next_answer(CLIENT);
        assert_eq!(answer.nameless, [InodeId(7)]);
        assert_eq!(
            clients.begin_poll(CLIENT, listener, 3, Instant::now()).orphans,
            [],
            "it does not know of the question"
        );
        let listener = Listener { dropped: answer.number, ..listener };
        assert_eq!(clients.begin_poll(CLIENT, listener, 3, Instant::now()).orphans, [InodeId(7)]);
        assert_eq!(clients.is_poller(CLIENT), Some(true));
        assert_eq!(clients.is_poller(SessionId(2)), None);
    }

    #[test]
    fn acknowledgement_for_another_leader_is_ignored() {
        let clients = Clients::default();
        clients.attach_new(CLIENT, 3);
        clients.ask_if_open(CLIENT, InodeId(7));
        let listener = Listener { attachment: 2 << 32 | 5, dropped: 40, ..Listener::default() };
        let poll = clients.begin_poll(CLIENT, listener, 3, Instant::now());
        assert_eq!((poll.orphans, poll.has_recalls), (vec![], true));
    }

    #[tokio::test(start_paused = true)]
    async fn recall_stops_waiting_when_the_session_closes() {
        let clients = Clients::default();
        attached(&clients);
        let number = clients.recall_lease(CLIENT, InodeId(7)).expect("the client is attached");
        let begun = Instant::now();
        let closes = async {
            tokio::time::sleep(Duration::from_millis(10)).await;
            clients.remove_queue(CLIENT);
        };
        tokio::join!(clients.wait_acknowledged(CLIENT, number), closes);
        assert!(begun.elapsed() < POLL_TTL / 2, "{:?}", begun.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn silent_client_delays_a_recall_until_its_leases_expire() {
        let clients = Clients::default();
        let listener = attached(&clients);
        let number = clients.recall_lease(CLIENT, InodeId(7)).expect("the client is attached");
        let begun = Instant::now();
        clients.wait_acknowledged(CLIENT, number).await;
        assert!(begun.elapsed() >= POLL_TTL && begun.elapsed() < POLL_TTL * 2, "{:?}", begun.elapsed());
        assert_eq!(clients.recall_lease(CLIENT, InodeId(8)), None);
        let poll = clients.begin_poll(CLIENT, listener, 3, Instant::now());
        assert!(poll.wake.is_none() && poll.attachment != listener.attachment, "the client must attach again");
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_polls_without_acknowledging_is_detached() {
        let clients = Clients::default();
        let listener = attached(&clients);
        let number = clients.recall_lease(CLIENT, InodeId(7)).expect("the client is attached");
        let polls = async {
            loop {
                tokio::time::sleep(POLL_TTL / 3).await;
                clients.begin_poll(CLIENT, listener, 3, Instant::now());
            }
        };
        tokio::select! {
            () = clients.wait_acknowledged(CLIENT, number) => {}
            () = polls => {}
        }
        assert!(!clients.is_attached(CLIENT, 3));
    }
}
