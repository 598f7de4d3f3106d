//! Ends the sessions of clients that are away from a shard, once they have ended at shard 0.
//!
//! Not here: the expiry of sessions that poll (`leader/sessions.rs`).
//! Invariant: a session that is away outlives any outage of shard 0.

use std::sync::Arc;

use pando_engine::keys::ended_session::EndedSession;
use pando_engine::read;
use pando_rpc::time_scale::session_ttl;
use pando_tasks::Worker;
use pando_types::holdings::Holdings;
use pando_types::limits::{SESSIONS_PER_REQUEST_MAX, STORE_FOLDERS};
use pando_types::request::FindEndedSessions;
use pando_types::{Command, Errno, FsError, SessionId, ShardId, Timestamp};

use crate::leader::Leader;
use crate::node::LocalNode;

/// The time between two rounds, in session TTLs. Nobody waits for a session that is away.
const INTERVAL_TTLS: u32 = 10;
/// How long a shard remembers a session without kept replies, so that it cannot join again.
const REMEMBERED_TTLS: u32 = 120;

/// Runs until it is dropped.
pub(crate) async fn run(worker: Worker, node: Arc<LocalNode>) {
    worker.repeat(session_ttl() * INTERVAL_TTLS, || close_in_all_shards(&node)).await;
}

async fn close_in_all_shards(node: &LocalNode) -> Result<(), FsError> {
    let mut result = Ok(());
    for leader in node.leaders() {
        if let Err(error) = close_ended(node, &leader).await {
            tracing::warn!(shard = %leader.replica.shard, %error, "cannot end the sessions of former clients yet");
            result = Err(error);
        }
    }
    result
}

async fn close_ended(node: &LocalNode, leader: &Leader) -> Result<(), FsError> {
    let mut away = leader.replica.read(|view| read::all_holdings(view, leader.replica.shard)).await?;
    away.retain(|(_, holdings)| *holdings == Holdings::Away);
    for batch in away.chunks(SESSIONS_PER_REQUEST_MAX) {
        let request = FindEndedSessions { sessions: batch.iter().map(|(session, _)| *session).collect() };
        for session in node.ask_shard(ShardId(0), request).await? {
            leader.expire_session(session).await?;
        }
    }
    forget_ended(leader).await
}

async fn forget_ended(leader: &Leader) -> Result<(), FsError> {
    let replica = &leader.replica;
    let mut first = SessionId(0);
    loop {
        let ended =
            replica.read(|view| read::ended_sessions(view, replica.shard, first, SESSIONS_PER_REQUEST_MAX)).await?;
        let Some((last, _)) = ended.last() else { break };
        first = SessionId(last.0 + 1);
        let old = ended.iter().filter(|(_, record)| is_obsolete(record, replica.shard, replica.clock.now()));
        let sessions = Vec::from_iter(old.map(|(session, _)| *session));
        if !sessions.is_empty() {
            replica.propose_in_background(Command::SweepSessions { sessions, folders: STORE_FOLDERS }).await?;
        }
    }
    Ok(())
}

fn is_obsolete(record: &EndedSession, shard: ShardId, now: Timestamp) -> bool {
    let awaits_search_for_leaks = shard == ShardId(0) && record.swept_folders < STORE_FOLDERS;
    !awaits_search_for_leaks
        && !record.keeps_replies(now)
        && now.distance(record.time) > session_ttl() * REMEMBERED_TTLS
}

/// Answers on the leader of shard 0.
pub(crate) async fn ended(node: &LocalNode, request: FindEndedSessions) -> Result<Vec<SessionId>, FsError> {
    let mut sessions = request.sessions;
    if sessions.len() > SESSIONS_PER_REQUEST_MAX {
        return Err(FsError::user(Errno::E2BIG));
    }
    let root = node.leader(ShardId(0))?;
    sessions.retain(|session| !root.clients.has_session(*session));
    let ended = root.replica.read(|view| {
        sessions.retain(|session| matches!(read::holdings(view, ShardId(0), *session), Ok(None)));
        Ok(sessions)
    });
    ended.await
}
