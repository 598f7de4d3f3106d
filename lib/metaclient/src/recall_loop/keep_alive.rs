//! Keeps the session alive where its polls do not, and finds the new shards that know it.
//!
//! A poll renews the session, but gives up within the short lease TTL and waits for the caches
//! above. So a shard that has not answered one lately gets a keep-alive.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use pando_rpc::time_scale::session_ttl;
use pando_types::request::KeepAlive;
use pando_types::{ShardId, SlotId};

use super::declare;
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
        let mut last_round = Instant::now();
        loop {
            // A shard that is down takes the whole interval, which must not delay the others.
            tokio::time::sleep(interval().saturating_sub(last_round.elapsed())).await;
            last_round = Instant::now();
            let Some(connection) = connection.upgrade().filter(|_| !session.has_ended()) else { return };
            declare::find_idle_slots(&connection);
            let is_due = |shard| match session.has_joined(shard) {
                true => !connection.leases.holdings.lock().is_away(shard),
                false => session.start_asking(shard),
            };
            let due = connection.router.shards().into_iter().filter(|(shard, _)| is_due(*shard));
            join_all(due.map(|(shard, slot)| renew(&connection, &session, shard, slot))).await;
        }
    });
}

/// Asks the shards that a split or a merge has made, because it copies the sessions. Returns at
/// once, so that an unreachable shard does not delay the recalls of another.
pub(super) fn ask_new_shards(connection: &Arc<ClusterConnection>, session: &Arc<ClientSession>) {
    for (shard, slot) in connection.router.shards().into_iter().filter(|(shard, _)| session.start_asking(*shard)) {
        let connection = connection.clone();
        let session = session.clone();
        tokio::spawn(async move { renew(&connection, &session, shard, slot).await });
    }
}

/// Renews the session at one shard. If that knows the session, updates its holdings and polls it.
async fn renew(connection: &Arc<ClusterConnection>, session: &Arc<ClientSession>, shard: ShardId, slot: SlotId) {
    let deadline = Instant::now() + interval();
    let renewed = if session.has_joined(shard) && connection.leases.is_confirmed(shard) {
        Ok(())
    } else {
        let mut message = connection.message(KeepAlive { shard, session: session.id });
        connection.send(slot, &mut message, deadline).await.map(drop)
    };
    match renewed {
        Ok(()) => {
            declare::mark_joined(connection, session, shard);
            super::start(connection, session, shard);
            if let Err(error) = declare::update(connection, session, shard, deadline).await {
                tracing::debug!(%error, %shard, "cannot declare this client's holdings yet");
            }
        }
        Err(CallFailure::Stale { .. }) if session.has_joined(shard) => super::end_session(session, shard),
        Err(CallFailure::Stale { .. }) => session.note_no_copy(shard),
        Err(CallFailure::Error(error) | CallFailure::HeldBack { error, .. }) => {
            tracing::debug!(%error, %shard, "keep-alive failed");
            session.ask_again(shard);
        }
    }
}
