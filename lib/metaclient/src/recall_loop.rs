//! Polls each shard for recalls. A poll is answered when there is a recall, or after a second.
//!
//! Every shard that knows the session is polled, so that a new leader soon learns that the client
//! has dropped the leases of earlier leaders. Not here: acting on a recall (`recall_handler.rs`).
//!
//! Invariant: a poll confirms a recall only after the recalled leases are dropped.

pub(crate) mod keep_alive;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use pando_types::limits::DELEGATION_TTL_MS;
use pando_types::request::{Listener, PollRecalls, Recalled};
use pando_types::{ErrorKind, FsError, InodeId, ShardId};

use crate::boot_clock::BootInstant;
use crate::connection::ClusterConnection;
use crate::session::ClientSession;

const TTL: Duration = Duration::from_millis(DELEGATION_TTL_MS);
/// Caches are dropped this long before the leader may assume that they are.
const MARGIN: Duration = Duration::from_millis(200);
/// The wait after a failed poll.
const PAUSE: Duration = Duration::from_millis(50);
/// The wait after a poll of a shard that does not know the session.
const UNKNOWN_PAUSE: Duration = Duration::from_millis(500);

/// Starts polling a shard for as long as the session lives, unless a loop is running already.
pub(crate) fn start(connection: &Arc<ClusterConnection>, session: &Arc<ClientSession>, shard: ShardId) {
    if session.start_polling(shard) {
        let recalls = RecallLoop { session: session.clone(), shard, listener: Listener::default(), open: Vec::new() };
        tokio::spawn(recalls.run(Arc::downgrade(connection)));
    }
}

/// The polls of one session at one shard.
struct RecallLoop {
    session: Arc<ClientSession>,
    shard: ShardId,
    /// The recalls that the next poll confirms.
    listener: Listener,
    /// The unlinked files of the last answer that this client has open.
    open: Vec<InodeId>,
}

impl RecallLoop {
    /// Boxed because it starts the loops of other shards.
    fn run(mut self, connection: Weak<ClusterConnection>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut confirmed, mut has_leases) = (BootInstant::now(), true);
            while let Some(connection) = connection.upgrade() {
                if connection.router.shut_out.get().is_some() {
                    self.session.end();
                }
                if self.session.has_ended() {
                    return self.drop_leases(&connection);
                }
                self.listener.keeps = connection.leases.are_enabled() && self.session.has_joined(self.shard);
                let (sent, epoch) = (BootInstant::now(), connection.router.epoch());
                let timeout = if has_leases { (TTL - MARGIN).saturating_sub(confirmed.elapsed()) } else { TTL };
                match self.poll(&connection, Instant::now() + timeout).await {
                    Ok(recalled) => {
                        (confirmed, has_leases) = (sent, true);
                        self.apply(&connection, sent, recalled);
                    }
                    Err(error) => {
                        tracing::debug!(shard = %self.shard, %error, "cannot poll a shard for recalls");
                        if has_leases && confirmed.elapsed() >= TTL - MARGIN {
                            has_leases = false;
                            self.drop_leases(&connection);
                        }
                        // The session may not have joined this shard yet.
                        let is_unknown = error.kind == ErrorKind::Stale;
                        tokio::time::sleep(if is_unknown { UNKNOWN_PAUSE } else { PAUSE }).await;
                    }
                }
                // A split may have created a shard that knows the session and must be polled.
                if connection.router.epoch() != epoch {
                    // Spawned, so that an unreachable shard does not delay this shard's recalls.
                    let session = self.session.clone();
                    tokio::spawn(async move { keep_alive::renew_all(&connection, &session).await });
                }
            }
        })
    }

    async fn poll(&self, connection: &ClusterConnection, deadline: Instant) -> Result<Recalled, FsError> {
        let routed = connection.router.shards().into_iter().find(|(shard, _)| *shard == self.shard);
        let (shard, slot) = routed.ok_or_else(|| FsError::unavailable("the shard has no slots"))?;
        let request = PollRecalls { shard, session: self.session.id, listener: self.listener, open: self.open.clone() };
        let answer = tokio::time::timeout_at(deadline.into(), connection.call(slot, request, deadline)).await;
        answer.unwrap_or_else(|_| Err(FsError::unavailable("no answer in time")))
    }

    /// Acts on the answer to a poll sent at `sent`, and prepares the next poll.
    fn apply(&mut self, connection: &ClusterConnection, sent: BootInstant, recalled: Recalled) {
        // First, because dropping caches takes time, and a lock request waits only briefly.
        if let Some(handler) = connection.recall_handler.current() {
            handler.file_locks_recalled(&recalled.file_locks);
        }
        if recalled.attachment != self.listener.attachment {
            self.drop_leases(connection);
            (self.listener.attachment, self.listener.dropped) = (recalled.attachment, 0);
        } else {
            connection.leases.remove(&recalled.leases);
            if let Some(handler) = connection.recall_handler.current() {
                handler.leases_recalled(&recalled.leases);
            }
            self.listener.dropped = recalled.number;
        }
        connection.leases.confirm(self.shard, sent);
        connection.projects.observe(recalled.has_projects);
        self.open.clear();
        if let Some(handler) = connection.recall_handler.current() {
            handler.shard_answered(self.session.id, self.shard, sent);
            handler.clone().delegations_recalled(recalled.delegations);
            self.open.extend(recalled.nameless.into_iter().filter(|inode| handler.is_open(*inode)));
        }
    }

    /// Drops all leases of the shard, and the answers cached under them.
    fn drop_leases(&self, connection: &ClusterConnection) {
        connection.leases.remove_shard(self.shard, |inode| connection.router.shard(inode.slot()));
        if let Some(handler) = connection.recall_handler.current() {
            handler.leases_lost();
        }
    }
}
