//! Keeps the session alive at all shards, and starts a recall loop for each shard that knows it.
//!
//! Polls renew the session too, but cannot replace keep-alives: a poll gives up within the short
//! lease TTL, waits for the caches above, and reaches only shards that are known to have the
//! session.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use pando_rpc::time_scale::session_ttl;
use pando_types::request::KeepAlive;
use pando_types::{ShardId, SlotId};

use crate::connection::ClusterConnection;
use crate::retry::CallFailure;
use crate::session::ClientSession;

/// Two of three keep-alives may be lost.
fn interval() -> Duration {
    session_ttl() / 3
}

/// Renews the session periodically, until it ends or the connection is dropped.
pub(crate) fn start(connection: &Arc<ClusterConnection>, session: Arc<ClientSession>) {
    let connection = Arc::downgrade(connection);
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(interval()).await;
            let Some(connection) = connection.upgrade().filter(|_| !session.has_ended()) else { return };
            renew_all(&connection, &session).await;
        }
    });
}

/// Renews the session at all shards.
pub(super) async fn renew_all(connection: &Arc<ClusterConnection>, session: &Arc<ClientSession>) {
    let shards = connection.router.shards();
    join_all(shards.into_iter().map(|(shard, slot)| renew(connection, session, shard, slot))).await;
}

/// Renews the session at one shard. A shard may know a session that has not joined it: after a
/// split, or if a cross-shard change left an orphan there.
async fn renew(connection: &Arc<ClusterConnection>, session: &Arc<ClientSession>, shard: ShardId, slot: SlotId) {
    let mut message = connection.message(KeepAlive { shard, session: session.id });
    let deadline = Instant::now() + interval();
    match connection.send(slot, &mut message, deadline).await {
        Ok(_) => {
            session.mark_joined(shard);
            super::start(connection, session, shard);
        }
        Err(CallFailure::Stale { .. }) if session.has_joined(shard) => {
            tracing::warn!(session = %session.id, %shard, "the metadata server has ended this client's session");
            session.end();
        }
        Err(CallFailure::Stale { .. }) => {}
        Err(CallFailure::Error(error) | CallFailure::HeldBack { error, .. }) => {
            tracing::debug!(%error, %shard, "keep-alive failed")
        }
    }
}
