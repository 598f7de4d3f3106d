//! Asking clients for what others wait for: directories that are delegated to them, and leases on what they keep.
//!
//! Each client asks all the time what is wanted of it, and says with the next question what it has dropped: one exchange for a recall,
//! and a sign of life for the rest. Leader memory: who waits for a delegation asks again and again, and leases of an earlier leader run
//! out (`lease.rs`). Not here: what a delegation is (`pando_types::delegation`, engine). Invariants: a client that answers keeps its
//! directory for [`LEAVING_TIME_MAX`]; one that does not holds nobody up for longer than [`DELEGATION_TTL_MS`].

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pando_engine::{Kv, ReadError, read};
use pando_metrics::Wait;
use pando_types::limits::{DELEGATION_TTL_MS, RECALLS_PER_ANSWER_MAX};
use pando_types::request::{Listener, Recalled};
use pando_types::{Command, FsError, InodeId, SessionId};
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::{debug, info};

use crate::read::is_open;
use crate::shard::Shard;
use crate::sweep;

/// What a client was told it may keep for this long after it has asked.
pub(crate) const TTL: Duration = Duration::from_millis(DELEGATION_TTL_MS);
/// A client's question is answered after this, also if nobody waits: the answer keeps its delegations alive, two of three may be lost.
const ANSWER_AFTER: Duration = Duration::from_millis(DELEGATION_TTL_MS / 3);
/// Wait before the first look whether a directory has been given back; doubles up to the second.
const PAUSE_FIRST: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// Whoever waits is answered as unavailable after this, and comes again.
const PATIENCE: Duration = Duration::from_secs(2);
/// A client that answers has this long to store and commit what was closed in a directory before others see it without: those who wait
/// give up after 30 s.
const LEAVING_TIME_MAX: Duration = Duration::from_secs(20);
/// Nobody has waited for a directory for this long: the next one who does begins anew.
const FORGET_AFTER: Duration = Duration::from_secs(1);
/// A client that has not asked for this long is forgotten.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// See the module.
#[derive(Default)]
pub(crate) struct Recalls {
    clients: Mutex<HashMap<SessionId, Client>>,
    /// When silent clients were last looked for.
    swept: Mutex<Option<Instant>>,
    /// A client has dropped leases.
    dropped: Notify,
    /// Numbers given to clients, see [`Listener::attachment`].
    attachments: AtomicU64,
    /// Since when somebody has been waiting without a break, and when last.
    waited: Mutex<HashMap<InodeId, (Instant, Instant)>>,
}

/// What comes of a client's question.
struct Heard {
    /// Wakes its answer; none if it must drop everything first.
    more: Option<Arc<Notify>>,
    /// There is something to tell already.
    has_more: bool,
    /// The number that it has, or gets.
    attachment: u64,
    /// The files that it has now answered about.
    files: Vec<InodeId>,
}

/// What a client is to be told, and has said.
struct Client {
    delegations: BTreeSet<InodeId>,
    /// By number, until the client says that it has been told.
    messages: BTreeMap<u64, Message>,
    /// Files among them.
    asked: HashSet<InodeId>,
    /// The last number that was given.
    number: u64,
    listener: Listener,
    /// It has answered to its number: it keeps nothing from before.
    attached: bool,
    /// The term in which it was last heard. Other leaders may have given it leases since.
    term: u64,
    /// It has asked what is wanted of it.
    follows: bool,
    heard: Instant,
    more: Arc<Notify>,
}

#[derive(Debug, Clone, Copy)]
enum Message {
    /// Drop what you keep of this directory.
    Lease(InodeId),
    /// Do you have this file open?
    Nameless(InodeId),
}

impl Client {
    fn new(now: Instant) -> Client {
        Client {
            delegations: BTreeSet::new(),
            messages: BTreeMap::new(),
            asked: HashSet::new(),
            number: 0,
            listener: Listener::default(),
            attached: false,
            term: 0,
            follows: false,
            heard: now,
            more: Arc::default(),
        }
    }

    fn tell(&mut self, message: Message) -> u64 {
        self.number += 1;
        self.messages.insert(self.number, message);
        self.more.notify_one();
        self.number
    }

    /// It has been told everything up to this number. The files that it was asked about.
    fn has_heard(&mut self, number: u64) -> Vec<InodeId> {
        let rest = self.messages.split_off(&(number + 1));
        let files = std::mem::replace(&mut self.messages, rest).into_values().filter_map(|message| match message {
            Message::Nameless(inode) => Some(inode),
            Message::Lease(_) => None,
        });
        let files: Vec<InodeId> = files.collect();
        for file in &files {
            self.asked.remove(file);
        }
        files
    }

    /// It may trust what it keeps.
    fn trusts(&self, now: Instant) -> bool {
        self.attached && now.saturating_duration_since(self.heard) <= TTL
    }
}

impl Recalls {
    /// A session has begun. There is nothing that it could have kept under an earlier leader.
    pub(crate) fn greet(&self, session: SessionId, term: u64) {
        let mut clients = lock(&self.clients);
        let client = clients.entry(session).or_insert_with(|| Client::new(Instant::now()));
        (client.attached, client.term) = (true, term);
    }

    /// A session has ended: nobody waits for it any more.
    pub(crate) fn forget(&self, session: SessionId) {
        lock(&self.clients).remove(&session);
        self.dropped.notify_waiters();
    }

    /// A client has asked.
    fn hear(&self, session: SessionId, said: Listener, term: u64, now: Instant) -> Heard {
        let mut clients = lock(&self.clients);
        let mut swept = lock(&self.swept);
        if swept.is_none_or(|at| now >= at + ANSWER_AFTER) {
            *swept = Some(now);
            clients.retain(|_, client| now.saturating_duration_since(client.heard) <= SILENCE_MAX);
        }
        let client = clients.entry(session).or_insert_with(|| Client::new(now));
        let silent = std::mem::replace(&mut client.heard, now) + TTL < now;
        // What another leader has told is not what this one will.
        let same_term = std::mem::replace(&mut client.term, term) == term;
        let known = same_term && said.attachment != 0 && said.attachment == client.listener.attachment && !silent;
        let number = self.attachments.fetch_add(u64::from(!known), Ordering::Relaxed) + 1;
        let attachment = if known { client.listener.attachment } else { term << 32 | number & u64::from(u32::MAX) };
        client.listener = Listener { attachment, ..said };
        (client.attached, client.follows) = (known, true);
        let files = client.has_heard(if known { said.dropped } else { 0 });
        self.dropped.notify_waiters();
        let more = known.then(|| client.more.clone());
        Heard { more, has_more: !client.messages.is_empty() || !client.delegations.is_empty(), attachment, files }
    }

    /// Whether a client may be given leases.
    pub(crate) fn may_keep(&self, session: SessionId, now: Instant) -> bool {
        lock(&self.clients).get(&session).is_some_and(|client| client.listener.keeps && client.trusts(now))
    }

    /// Whether this client has answered to this leader: it keeps nothing that an earlier one has let it keep.
    pub(crate) fn is_attached(&self, session: SessionId, term: u64) -> bool {
        lock(&self.clients).get(&session).is_some_and(|client| client.attached && client.term == term)
    }

    /// Asks for a directory that is delegated.
    fn ask(&self, holder: SessionId, directory: InodeId) {
        let mut clients = lock(&self.clients);
        let client = clients.entry(holder).or_insert_with(|| Client::new(Instant::now()));
        client.delegations.insert(directory);
        client.more.notify_one();
    }

    /// Those of these sessions that follow recalls, or may be about to. `unheard`: so may those that have not said anything yet.
    pub(crate) fn followers(&self, sessions: Vec<SessionId>, unheard: bool) -> Vec<SessionId> {
        let clients = lock(&self.clients);
        let follows = |client: &Client| client.follows || client.heard.elapsed() <= TTL;
        sessions.into_iter().filter(|session| clients.get(session).map_or(unheard, follows)).collect()
    }

    /// Whether a client has asked what is wanted of it, lately enough to be alive.
    fn answers(&self, session: SessionId, now: Instant) -> bool {
        let clients = lock(&self.clients);
        clients.get(&session).is_some_and(|client| now.saturating_duration_since(client.heard) <= TTL)
    }

    /// Asks whether a nameless file is open.
    pub(crate) fn ask_open(&self, session: SessionId, inode: InodeId) {
        if let Some(client) = lock(&self.clients).get_mut(&session)
            && client.asked.insert(inode)
        {
            client.tell(Message::Nameless(inode));
        }
    }

    /// Recalls a lease. What to wait for; nothing if the client does not trust what it keeps any more.
    pub(crate) fn recall(&self, holder: SessionId, directory: InodeId) -> Option<u64> {
        let mut clients = lock(&self.clients);
        let client = clients.get_mut(&holder).filter(|client| client.trusts(Instant::now()))?;
        Some(client.tell(Message::Lease(directory)))
    }

    /// Returns once the client has dropped what was recalled up to this number, or cannot trust it any more.
    pub(crate) async fn dropped(&self, holder: SessionId, number: u64) {
        let begun = Instant::now();
        loop {
            let changed = self.dropped.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let until = {
                let mut clients = lock(&self.clients);
                let Some(client) = clients.get_mut(&holder) else { return };
                let now = Instant::now();
                if client.listener.dropped >= number || !client.attached {
                    return;
                }
                // The second: it asks, but does not drop what it is asked for.
                if !client.trusts(now) || now > begun + TTL * 2 {
                    debug!(session = %holder, "a client does not answer; what it keeps has run out");
                    client.attached = false;
                    client.listener.attachment = 0;
                    return;
                }
                client.heard + TTL
            };
            let _ = tokio::time::timeout_at(until + Duration::from_millis(1), changed).await;
        }
    }

    /// What a client is told now; until it says that it has been, it is told again.
    fn take(&self, session: SessionId) -> Recalled {
        let mut clients = lock(&self.clients);
        let Some(client) = clients.get_mut(&session) else { return Recalled::default() };
        let delegations = std::mem::take(&mut client.delegations).into_iter().collect();
        let Listener { attachment, dropped, .. } = client.listener;
        let mut recalled = Recalled { attachment, number: dropped, delegations, ..Recalled::default() };
        for (number, message) in client.messages.iter().take(RECALLS_PER_ANSWER_MAX) {
            recalled.number = *number;
            match message {
                Message::Lease(directory) => recalled.leases.push(*directory),
                Message::Nameless(inode) => recalled.nameless.push(*inode),
            }
        }
        recalled
    }

    /// How long somebody has waited for the directory, whoever it was.
    fn waits(&self, directory: InodeId, now: Instant) -> Duration {
        let mut waited = lock(&self.waited);
        sweep::before_insert(&mut waited, |(_, last)| now.saturating_duration_since(*last) < FORGET_AFTER);
        let (since, last) = waited.entry(directory).or_insert((now, now));
        if now.saturating_duration_since(*last) >= FORGET_AFTER {
            *since = now;
        }
        *last = now;
        now.saturating_duration_since(*since)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shard {
    /// Waits until a directory is not delegated to this client any more: because it has given it back, or is gone.
    pub(crate) async fn recall(&self, directory: InodeId, holder: SessionId) -> Result<(), FsError> {
        let begun = Instant::now();
        let mut pause = PAUSE_FIRST;
        loop {
            let (held, alive) = {
                let view = self.kv.view();
                let held = read::refuse_held(&view, directory, SessionId::LEADER);
                let held = matches!(held, Err(ReadError::Held { holder: found, .. }) if found == holder);
                (held, is_open(&view, self.id, holder).map_err(|e| FsError::unavailable(e.to_string()))?)
            };
            if !held {
                return Ok(());
            }
            let now = Instant::now();
            let patience = if self.recalls.answers(holder, now) { LEAVING_TIME_MAX } else { TTL };
            if !alive || self.recalls.waits(directory, now) > patience {
                info!(shard = %self.id, %directory, session = %holder, "took back a directory that its client did not give back in time");
                return self.proposer.propose_own(Command::Revoke { directory, holder }).await.map(|_| ());
            }
            if begun.elapsed() > PATIENCE {
                return Err(FsError::unavailable("a directory is being asked for from the client that fills it"));
            }
            self.recalls.ask(holder, directory);
            Wait::Recall.during(tokio::time::sleep(pause)).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// What others want of this client, once there is something or some time has passed. `open`: of the nameless files that it was last
    /// asked about.
    pub(crate) async fn recalled(
        &self,
        client: SessionId,
        said: Listener,
        open: Vec<InodeId>,
    ) -> Result<Recalled, FsError> {
        self.sessions.touch(client);
        let heard = self.recalls.hear(client, said, self.group.term(), Instant::now());
        let open: HashSet<InodeId> = open.into_iter().collect();
        let closed: Vec<InodeId> = heard.files.into_iter().filter(|file| !open.contains(file)).collect();
        self.open_files.told(client, &closed);
        let recalled = match heard.more {
            Some(more) => {
                if !heard.has_more {
                    let _ = tokio::time::timeout(ANSWER_AFTER, more.notified()).await;
                }
                self.recalls.take(client)
            }
            None => Recalled { attachment: heard.attachment, ..Recalled::default() },
        };
        // Only a leader may vouch for what nobody asks for, and for nobody whose session has ended.
        match self.read(|view| is_open(view, self.id, client)).await? {
            true => Ok(recalled),
            false => Err(FsError::stale(format!("session {client} has ended"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: SessionId = SessionId(1);

    #[test]
    fn a_leader_that_leads_again_waits_for_clients_to_drop_what_they_keep() {
        let recalls = Recalls::default();
        let attachment = recalls.hear(CLIENT, Listener::default(), 3, Instant::now()).attachment;
        let said = Listener { attachment, ..Listener::default() };
        recalls.hear(CLIENT, said, 3, Instant::now());
        assert!(recalls.is_attached(CLIENT, 3));
        assert!(!recalls.is_attached(CLIENT, 5), "it may hold leases of the leader of term 4");
        assert_ne!(recalls.hear(CLIENT, said, 5, Instant::now()).attachment, attachment);
    }

    #[test]
    fn a_wait_is_counted_over_those_who_wait_but_not_over_a_pause() {
        let recalls = Recalls::default();
        let (begin, step) = (Instant::now(), FORGET_AFTER / 2);
        assert_eq!(recalls.waits(InodeId(5), begin), Duration::ZERO);
        assert_eq!(recalls.waits(InodeId(5), begin + step), step);
        assert_eq!(recalls.waits(InodeId(6), begin + step), Duration::ZERO);
        assert_eq!(recalls.waits(InodeId(5), begin + step * 2), step * 2);
        assert_eq!(recalls.waits(InodeId(5), begin + step * 2 + FORGET_AFTER), Duration::ZERO);
    }

    /// A client that wants leases and has answered to its number.
    fn attached(recalls: &Recalls) -> Listener {
        let said = Listener { keeps: true, ..Listener::default() };
        let heard = recalls.hear(CLIENT, said, 3, Instant::now());
        assert!(heard.more.is_none() && heard.attachment != 0 && !recalls.may_keep(CLIENT, Instant::now()));
        let said = Listener { attachment: heard.attachment, ..said };
        assert!(recalls.hear(CLIENT, said, 3, Instant::now()).more.is_some());
        said
    }

    #[tokio::test]
    async fn a_client_is_told_once_of_each_also_if_it_asks_late() {
        let recalls = Recalls::default();
        recalls.ask(CLIENT, InodeId(7));
        recalls.ask(CLIENT, InodeId(5));
        recalls.ask(CLIENT, InodeId(7));
        let said = attached(&recalls);
        let heard = recalls.hear(CLIENT, said, 3, Instant::now());
        assert!(heard.has_more && heard.more.is_some());
        assert_eq!(recalls.take(CLIENT).delegations, [InodeId(5), InodeId(7)]);
        assert_eq!(recalls.take(CLIENT).delegations, []);
    }

    #[tokio::test]
    async fn a_recalled_lease_is_waited_for_until_the_client_says_that_it_is_dropped() {
        let recalls = Recalls::default();
        let said = attached(&recalls);
        let number = recalls.recall(CLIENT, InodeId(7)).expect("it trusts its leases");
        let told = recalls.take(CLIENT);
        assert_eq!((told.leases, told.number), (vec![InodeId(7)], number));
        assert_eq!(recalls.take(CLIENT).leases, [InodeId(7)], "the first answer may have been lost");
        let soon = Duration::from_millis(20);
        assert!(tokio::time::timeout(soon, recalls.dropped(CLIENT, number)).await.is_err());
        recalls.hear(CLIENT, Listener { dropped: number, ..said }, 3, Instant::now());
        recalls.dropped(CLIENT, number).await;
        assert!(recalls.may_keep(CLIENT, Instant::now()));
    }

    #[test]
    fn a_client_answers_about_the_files_that_it_was_asked_about() {
        let recalls = Recalls::default();
        let said = attached(&recalls);
        recalls.ask_open(CLIENT, InodeId(7));
        recalls.ask_open(CLIENT, InodeId(7));
        let told = recalls.take(CLIENT);
        assert_eq!(told.nameless, [InodeId(7)]);
        assert_eq!(recalls.hear(CLIENT, said, 3, Instant::now()).files, [], "it does not know of the question");
        let said = Listener { dropped: told.number, ..said };
        assert_eq!(recalls.hear(CLIENT, said, 3, Instant::now()).files, [InodeId(7)]);
        let sessions = vec![CLIENT, SessionId(2)];
        assert_eq!(recalls.followers(sessions.clone(), false), [CLIENT]);
        assert_eq!(recalls.followers(sessions.clone(), true), sessions);
    }

    #[test]
    fn what_a_client_has_told_another_leader_answers_no_question_of_this_one() {
        let recalls = Recalls::default();
        recalls.greet(CLIENT, 3);
        recalls.ask_open(CLIENT, InodeId(7));
        let said = Listener { attachment: 2 << 32 | 5, dropped: 40, keeps: false };
        let heard = recalls.hear(CLIENT, said, 3, Instant::now());
        assert_eq!((heard.files, heard.has_more), (vec![], true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_has_gone_is_not_waited_for() {
        let recalls = Recalls::default();
        attached(&recalls);
        let number = recalls.recall(CLIENT, InodeId(7)).expect("it trusts its leases");
        let begun = Instant::now();
        let goes = async {
            tokio::time::sleep(Duration::from_millis(10)).await;
            recalls.forget(CLIENT);
        };
        tokio::join!(recalls.dropped(CLIENT, number), goes);
        assert!(begun.elapsed() < TTL / 2, "{:?}", begun.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_client_holds_nobody_up_for_longer_than_it_trusts_its_leases() {
        let recalls = Recalls::default();
        let said = attached(&recalls);
        let number = recalls.recall(CLIENT, InodeId(7)).expect("it trusts its leases");
        let begun = Instant::now();
        recalls.dropped(CLIENT, number).await;
        assert!(begun.elapsed() >= TTL && begun.elapsed() < TTL * 2, "{:?}", begun.elapsed());
        assert_eq!(recalls.recall(CLIENT, InodeId(8)), None);
        let heard = recalls.hear(CLIENT, said, 3, Instant::now());
        assert!(
            heard.more.is_none() && heard.attachment != said.attachment,
            "it drops everything before it keeps anything again"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_asks_but_never_drops_is_passed_over() {
        let recalls = Recalls::default();
        let said = attached(&recalls);
        let number = recalls.recall(CLIENT, InodeId(7)).expect("it trusts its leases");
        let asks = async {
            loop {
                tokio::time::sleep(TTL / 3).await;
                recalls.hear(CLIENT, said, 3, Instant::now());
            }
        };
        tokio::select! {
            () = recalls.dropped(CLIENT, number) => {}
            () = asks => {}
        }
        assert!(!recalls.is_attached(CLIENT, 3));
    }
}
