//! Following what shards recall: one question after the other, each answered when there is something, or after a second.
//!
//! Every shard that knows the session is listened to, so that a new leader soon knows that nothing is kept from before it. Not here: what
//! a recall means (`lease.rs`, `delegation.rs`). Invariant: the next question is sent only after what was recalled is dropped, and says
//! so.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use pando_types::limits::DELEGATION_TTL_MS;
use pando_types::request::{Listener, PollRecalls, Recalled};
use pando_types::{ErrorKind, FsError, InodeId, SessionId, ShardId};

use super::Inner;
use crate::boot_clock::BootInstant;
use crate::session::Session;

const TTL: Duration = Duration::from_millis(DELEGATION_TTL_MS);
/// Caches are dropped this long before the leader may assume that they are.
const MARGIN: Duration = Duration::from_millis(200);
/// The wait after a failed poll.
const PAUSE: Duration = Duration::from_millis(50);
/// The wait after a poll of a shard that does not know the session.
const UNKNOWN_PAUSE: Duration = Duration::from_millis(500);

/// Who has directories that are delegated to this client.
pub(crate) trait Delegated: Send + Sync {
    /// A shard has answered a question of this session that was sent then.
    fn heard(&self, session: SessionId, shard: ShardId, sent: BootInstant);
    /// Others want these.
    fn wanted(self: Arc<Self>, directories: Vec<InodeId>);
}

impl Inner {
    /// Listens to a shard from now on, as long as the session lives.
    pub(super) fn listen(self: &Arc<Inner>, session: &Arc<Session>, shard: ShardId) {
        if session.follows(shard) {
            tokio::spawn(follow(Arc::downgrade(self), session.clone(), shard));
        }
    }

    async fn ask(
        &self,
        session: &Session,
        shard: ShardId,
        (listener, open): (Listener, Vec<InodeId>),
        until: Instant,
    ) -> Result<Recalled, FsError> {
        let slot = self.router.shards().into_iter().find(|(of, _)| *of == shard).map(|(_, slot)| slot);
        let slot = slot.ok_or_else(|| FsError::unavailable("the shard has no slots"))?;
        let request = PollRecalls { shard, session: session.id, listener, open };
        self.call(slot, request, until).await
    }
}

fn follow(inner: Weak<Inner>, session: Arc<Session>, shard: ShardId) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (mut said, mut open) = (Listener::default(), Vec::new());
        let (mut heard, mut trusted) = (BootInstant::now(), true);
        loop {
            let Some(own) = inner.upgrade() else { return };
            if session.has_ended() {
                return own.lose(shard);
            }
            said.keeps = own.leases.are_wanted() && session.has_joined(shard);
            let (sent, epoch) = (BootInstant::now(), own.router.epoch());
            let until = Instant::now() + if trusted { (TTL - MARGIN).saturating_sub(heard.elapsed()) } else { TTL };
            let asked = tokio::time::timeout_at(until.into(), own.ask(&session, shard, (said, open.clone()), until));
            match asked.await.unwrap_or_else(|_| Err(FsError::unavailable("no answer in time"))) {
                Ok(recalled) => {
                    (heard, trusted) = (sent, true);
                    open = own.take((session.id, shard), sent, &mut said, recalled);
                }
                Err(error) => {
                    tracing::debug!(%shard, %error, "a shard could not be asked for recalls");
                    if trusted && heard.elapsed() >= TTL - MARGIN {
                        trusted = false;
                        own.lose(shard);
                    }
                    // The session may not have joined this shard yet.
                    let is_unknown = error.kind == ErrorKind::Stale;
                    tokio::time::sleep(if is_unknown { UNKNOWN_PAUSE } else { PAUSE }).await;
                }
            }
            if own.router.epoch() != epoch {
                own.greet(&session).await;
            }
        }
    })
}

impl Inner {
    /// Does what is wanted. Tells which of the files that are asked about are open.
    fn take(
        &self,
        (session, shard): (SessionId, ShardId),
        sent: BootInstant,
        said: &mut Listener,
        recalled: Recalled,
    ) -> Vec<InodeId> {
        if recalled.attachment != said.attachment {
            self.lose(shard);
            (said.attachment, said.dropped) = (recalled.attachment, 0);
        } else {
            self.leases.drop_kept(&recalled.leases);
            said.dropped = recalled.number;
        }
        self.leases.hear(shard, sent);
        if let Some(delegated) = self.delegated.get().and_then(Weak::upgrade) {
            delegated.heard(session, shard, sent);
            delegated.wanted(recalled.delegations);
        }
        let opener = self.opener.get().and_then(Weak::upgrade);
        let is_open = |inode: &InodeId| opener.as_ref().is_some_and(|opener| opener.is_open(*inode));
        recalled.nameless.into_iter().filter(is_open).collect()
    }

    fn lose(&self, shard: ShardId) {
        self.leases.lose(shard, |inode| self.router.shard(inode.slot()));
    }
}
