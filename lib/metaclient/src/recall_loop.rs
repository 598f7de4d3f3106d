//! Polls each shard for recalls. A poll is answered when there is a recall, or after a second.
//!
//! Every shard that knows the session is polled unless the client is away from it, so that a new
//! leader soon learns that the client has dropped the leases of earlier leaders. Not here: acting
//! on a recall (`recall_handler.rs`).
//!
//! Invariant: a poll confirms a recall only after the recalled leases are dropped.

pub(crate) mod declare;
pub(crate) mod keep_alive;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use pando_tasks::{Worker, WorkerKind};
use pando_types::limits::DELEGATION_TTL_MS;
use pando_types::request::{KeepAlive, Listener, PollRecalls, Recalled};
use pando_types::{ErrorKind, FeatureLevel, FsError, InodeId, MapEpoch, ShardId, SlotId};

use crate::boot_clock::BootInstant;
use crate::connection::ClusterConnection;
use crate::connection::node_poll::Merged;
use crate::session::ClientSession;

const TTL: Duration = Duration::from_millis(DELEGATION_TTL_MS);
/// Caches are dropped this long before the leader may assume that they are.
const MARGIN: Duration = Duration::from_millis(200);
/// While the leader is being searched, a server that takes longer to answer is passed over.
const SEARCH_ATTEMPT: Duration = Duration::from_millis(400);
/// A longer silence is an outage, from which other clients may return later than this one.
const ELECTION_TIME_MAX: Duration = Duration::from_secs(6);
/// The wait after a poll of a shard that does not know the session.
const UNKNOWN_PAUSE: Duration = Duration::from_millis(500);
/// How long an attachment waits for the claims of uncommitted changes. Others wait for it.
const CLAIM_TIME_MAX: Duration = Duration::from_millis(500);

/// Polls a shard until the session ends or the client is away, unless a loop is running already.
pub(crate) fn start(connection: &Arc<ClusterConnection>, session: &Arc<ClientSession>, shard: ShardId) {
    let is_away = connection.leases.holdings.lock().is_away(shard);
    if !is_away && session.start_polling(shard) {
        let recalls = RecallLoop {
            session: session.clone(),
            shard,
            epoch: MapEpoch(0),
            slots: connection.router.slots(shard),
            listener: Listener::default(),
            open: Vec::new(),
            knows_leader: false,
            confirmed: BootInstant::now(),
            has_leases: true,
            heard: BootInstant::now(),
        };
        let worker = connection.router.supervisor.for_shard(shard.0).worker(WorkerKind::Recalls);
        connection.workers.spawn(WorkerKind::Recalls.name(), recalls.run(worker, Arc::downgrade(connection)));
    }
}

fn end_session(session: &ClientSession, shard: ShardId) {
    if !session.has_ended() {
        tracing::warn!(session = %session.id, %shard, "the metadata server has ended this client's session");
    }
    session.end();
}

/// The polls of one session at one shard.
struct RecallLoop {
    session: Arc<ClientSession>,
    shard: ShardId,
    /// The shard's slots in the map of `epoch`.
    epoch: MapEpoch,
    slots: Vec<(SlotId, SlotId)>,
    /// The recalls that the next poll confirms.
    listener: Listener,
    /// The unlinked files of the last answer that this client has open.
    open: Vec<InodeId>,
    /// The last poll was answered, so the next can travel with the others to the same node.
    knows_leader: bool,
    /// When the last answered poll was sent.
    confirmed: BootInstant,
    /// The shard's leases have not been dropped since then.
    has_leases: bool,
    /// The time of the last answer, also of a refusal.
    heard: BootInstant,
}

impl RecallLoop {
    /// Boxed because it starts the loops of other shards.
    fn run(mut self, worker: Worker, connection: Weak<ClusterConnection>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while let Some(connection) = connection.upgrade() {
                if connection.router.check_usable().is_err() {
                    self.session.end();
                }
                if self.session.has_ended() {
                    return self.drop_leases(&connection);
                }
                if connection.router.is_retired(self.shard) {
                    return self.retire(&connection);
                }
                if self.stop_if_away(&connection) {
                    return;
                }
                worker.round(self.round(&connection)).await;
                worker.back_off().await;
            }
        })
    }

    async fn round(&mut self, connection: &Arc<ClusterConnection>) -> Result<(), FsError> {
        self.listener.keeps = connection.leases.are_enabled() && self.session.has_joined(self.shard);
        self.listener.waits = connection.outage_timeout().is_some();
        self.listener.previous_session = connection.sessions.previous_of(&self.session);
        self.listener.was_cut_off = self.heard.elapsed() > ELECTION_TIME_MAX;
        self.listener.closes_early = connection.recall_handler.current().is_some_and(|handler| handler.closes_early());
        let sent = BootInstant::now();
        let timeout = if self.has_leases { (TTL - MARGIN).saturating_sub(self.confirmed.elapsed()) } else { TTL };
        let answer = self.poll(connection, Instant::now() + timeout).await;
        self.knows_leader = answer.is_ok();
        if !answer.as_ref().is_err_and(|error| error.kind == ErrorKind::Unavailable) {
            self.heard = BootInstant::now();
        }
        // Before the answer confirms the shard's leases.
        self.follow_map(connection);
        let error = match answer {
            Ok(recalled) => {
                self.confirmed = sent;
                self.has_leases = true;
                let is_new = recalled.attachment != self.listener.attachment;
                self.apply(connection, sent, recalled);
                // The next poll lets the leader grant the ranges that no client has claimed.
                if is_new && let Some(handler) = connection.recall_handler.current() {
                    let _ = tokio::time::timeout(CLAIM_TIME_MAX, handler.claims_answered()).await;
                }
                return Ok(());
            }
            Err(error) => error,
        };
        if self.has_leases && self.confirmed.elapsed() >= TTL - MARGIN {
            self.has_leases = false;
            self.drop_leases(connection);
        }
        if !self.has_leases && error.kind == ErrorKind::Unavailable {
            self.find_leader(connection).await;
        }
        // The session may not have joined this shard yet.
        if error.kind == ErrorKind::Stale {
            tokio::time::sleep(UNKNOWN_PAUSE).await;
            return Ok(());
        }
        Err(error)
    }

    /// Leaves a shard that a merge has replaced.
    fn retire(&mut self, connection: &Arc<ClusterConnection>) {
        self.follow_map(connection);
        connection.leases.unconfirm(self.shard);
        connection.leases.holdings.lock().forget(self.shard);
        self.session.forget(self.shard);
    }

    /// The lock makes sure that a client that comes back either keeps this loop or starts another.
    fn stop_if_away(&self, connection: &ClusterConnection) -> bool {
        let holdings = connection.leases.holdings.lock();
        let is_away = holdings.is_away(self.shard);
        if is_away {
            connection.leases.unconfirm(self.shard);
            self.session.stop_polling(self.shard);
        }
        is_away
    }

    /// A poll would wait for a silent leader again, while its successor waits for this client.
    async fn find_leader(&self, connection: &ClusterConnection) {
        if let Some((slot, _)) = self.slots.first() {
            let request = KeepAlive { shard: self.shard, session: self.session.id };
            // The next poll meets any error again.
            let _ = connection.call_patiently(*slot, request, SEARCH_ATTEMPT, Instant::now() + TTL).await;
        }
    }

    async fn poll(&mut self, connection: &Arc<ClusterConnection>, deadline: Instant) -> Result<Recalled, FsError> {
        let answer = tokio::time::timeout_at(deadline.into(), self.send_poll(connection, deadline)).await;
        answer.unwrap_or_else(|_| Err(FsError::unavailable("no answer in time")))
    }

    async fn send_poll(&mut self, connection: &Arc<ClusterConnection>, deadline: Instant) -> Result<Recalled, FsError> {
        let request = PollRecalls {
            shard: self.shard,
            session: self.session.id,
            listener: self.listener,
            open: self.open.clone(),
        };
        loop {
            self.follow_map(connection);
            let (slot, _) = *self.slots.first().ok_or_else(|| FsError::unavailable("the shard has no slots"))?;
            if !self.knows_leader || connection.router.level() < FeatureLevel::NODE_REQUESTS {
                return connection.call(slot, request, deadline).await;
            }
            match connection.node_pollers.poll(connection, connection.router.address(slot), request.clone()).await {
                Merged::Answered(recalled) => return Ok(recalled),
                Merged::Rerouted => {}
                Merged::Failed => self.knows_leader = false,
            }
        }
    }

    /// After a split or a merge, drops the leases that it has voided, and looks for the new shard.
    fn follow_map(&mut self, connection: &Arc<ClusterConnection>) {
        let epoch = connection.router.epoch();
        if std::mem::replace(&mut self.epoch, epoch) == epoch {
            return;
        }
        self.slots = connection.router.slots(self.shard);
        drop_leases_of_split_shards(connection);
        connection.save_servers();
        keep_alive::ask_new_shards(connection, &self.session);
    }

    /// Acts on the answer to a poll sent at `sent`, and prepares the next poll.
    fn apply(&mut self, connection: &ClusterConnection, sent: BootInstant, recalled: Recalled) {
        // First, because dropping caches takes time, and a lock request waits only briefly.
        if let Some(handler) = connection.recall_handler.current() {
            handler.file_locks_recalled(&recalled.file_locks);
        }
        if recalled.attachment != self.listener.attachment {
            self.drop_leases(connection);
            // Write leases outlast a silence, so that programs go on writing through an outage.
            if self.listener.attachment != 0
                && let Some(handler) = connection.recall_handler.current()
            {
                handler.write_leases_lost(&|file| is_in(&self.slots, file));
            }
            (self.listener.attachment, self.listener.dropped) = (recalled.attachment, 0);
        } else {
            connection.leases.remove(&recalled.leases);
            if let Some(handler) = connection.recall_handler.current() {
                handler.leases_recalled(&recalled.leases);
            }
            self.listener.dropped = recalled.number;
            if self.listener.keeps {
                connection.leases.note_attached(self.shard);
            }
        }
        connection.leases.confirm(self.shard, sent);
        connection.projects.observe(recalled.has_projects);
        self.open.clear();
        if let Some(handler) = connection.recall_handler.current() {
            handler.shard_answered(self.session.id, self.shard, sent);
            handler.writes_recalled(recalled.writes);
            handler.clone().delegations_recalled(recalled.delegations);
            self.open.extend(recalled.nameless.into_iter().filter(|inode| handler.is_open(*inode)));
        }
    }

    /// Drops all leases of the shard, and the answers cached under them.
    fn drop_leases(&self, connection: &ClusterConnection) {
        connection.leases.unconfirm(self.shard);
        drop_leases_where(connection, &|directory| is_in(&self.slots, directory));
    }
}

/// Drops all leases of the shards that have lost slots. Those in the remaining slots are void too,
/// because a directory's files may lie in a slot that has left. Every loop calls this before it
/// attaches to a shard, and the first one does the work.
fn drop_leases_of_split_shards(connection: &ClusterConnection) {
    let mut followed = connection.followed_slots.lock();
    let (followed_epoch, followed) = &mut *followed;
    let epoch = connection.router.epoch();
    if std::mem::replace(followed_epoch, epoch) == epoch {
        return;
    }
    let present = connection.router.all_slots();
    let split = followed.iter().filter(|(shard, slots)| present.get(shard) != Some(slots));
    let void = Vec::from_iter(split.flat_map(|(_, slots)| slots.iter().copied()));
    if !void.is_empty() {
        drop_leases_where(connection, &|directory| is_in(&void, directory));
        if let Some(handler) = connection.recall_handler.current() {
            handler.write_leases_lost(&|file| is_in(&void, file));
        }
    }
    *followed = present;
}

fn drop_leases_where(connection: &ClusterConnection, is_lost: &dyn Fn(InodeId) -> bool) {
    connection.leases.remove_where(is_lost);
    if let Some(handler) = connection.recall_handler.current() {
        handler.leases_lost(is_lost);
    }
}

fn is_in(slots: &[(SlotId, SlotId)], directory: InodeId) -> bool {
    slots.iter().any(|(first, last)| (*first..=*last).contains(&directory.slot()))
}
