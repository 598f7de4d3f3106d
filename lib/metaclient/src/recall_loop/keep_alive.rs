//! Keeps the session alive where its polls do not, and finds the new shards that know it.
//!
//! A poll renews the session, but gives up within the short lease TTL and waits for the caches
//! above. So a shard that has not answered one lately gets a keep-alive.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join_all};
use pando_rpc::time_scale::session_ttl;
use pando_tasks::{Worker, WorkerKind};
use pando_types::request::KeepAlive;
use pando_types::{FsError, ShardId, SlotId};

use super::declare;
use crate::connection::ClusterConnection;
use crate::retry::CallFailure;
use crate::session::ClientSession;

/// Two of three keep-alives may be lost.
fn interval() -> Duration {
    session_ttl() / 3
}

/// What a client does when it has noticed the end of its session.
type AfterEnd = fn(Arc<ClusterConnection>) -> BoxFuture<'static, ()>;

/// Renews the session periodically, until it ends or the connection is dropped.
pub(crate) fn start(connection: &Arc<ClusterConnection>, session: Arc<ClientSession>, after_end: AfterEnd) {
    let weak = Arc::downgrade(connection);
    connection.workers.start(WorkerKind::KeepAlive, |worker| run(worker, weak, session, after_end));
}

async fn run(worker: Worker, connection: Weak<ClusterConnection>, session: Arc<ClientSession>, after_end: AfterEnd) {
    let mut last_round = Instant::now();
    loop {
        // A shard that is down takes the whole interval, which must not delay the others.
        let pause = tokio::time::sleep(interval().saturating_sub(last_round.elapsed()));
        let is_retry = worker.wait_eagerly(pause).await.is_none();
        let Some(connection) = connection.upgrade() else { return };
        if session.has_ended() {
            return after_end(connection).await;
        }
        if !is_retry {
            last_round = Instant::now();
            declare::find_idle_slots(&connection);
        }
        worker.round(renew_all(&connection, &session)).await;
    }
}

async fn renew_all(connection: &Arc<ClusterConnection>, session: &Arc<ClientSession>) -> Result<(), FsError> {
    let mut due = connection.router.shards();
    due.retain(|&(shard, _)| {
        if session.has_joined(shard) {
            !connection.leases.holdings.lock().is_away(shard)
        } else {
            session.start_asking(shard)
        }
    });
    let results = join_all(due.into_iter().map(|(shard, slot)| renew(connection, session, shard, slot))).await;
    results.into_iter().collect()
}

/// Asks the shards that a split or a merge has made, because it copies the sessions. Returns at
/// once, so that an unreachable shard does not delay the recalls of another.
pub(super) fn ask_new_shards(connection: &Arc<ClusterConnection>, session: &Arc<ClientSession>) {
    let supervisor = &connection.router.supervisor;
    for (shard, slot) in connection.router.shards().into_iter().filter(|(shard, _)| session.start_asking(*shard)) {
        let connection = connection.clone();
        let session = session.clone();
        supervisor.spawn("shard-search", async move { renew(&connection, &session, shard, slot).await });
    }
}

/// Renews the session at one shard. If that knows the session, updates its holdings and polls it.
async fn renew(
    connection: &Arc<ClusterConnection>,
    session: &Arc<ClientSession>,
    shard: ShardId,
    slot: SlotId,
) -> Result<(), FsError> {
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
        Err(failure) => {
            session.ask_again(shard);
            return Err(failure.into());
        }
    }
    Ok(())
}
