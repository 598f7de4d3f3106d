//! A server's metrics and its readiness.
//!
//! Invariant: a scrape reads memory only, so it is answered also without a majority.

use std::sync::atomic::Ordering;

use futures::future::{BoxFuture, try_join_all};
use pando_metrics::{Operation, Page, SERVER, note_op_id, request_kind};
use pando_types::caller::Caller;
use pando_types::request::{Replica, RequestMessage, Response};
use pando_types::{ErrorKind, FsError, ShardId};

use super::{Service, detached};
use crate::replicas::Replicas;
use crate::room::Room;

impl Service {
    /// Answers a request, and times it if it is about files.
    pub(super) async fn answer_measured(&self, caller: &Caller, message: RequestMessage) -> Result<Response, FsError> {
        let (kind, session) = (request_kind(&message.request), caller.session);
        let answer = std::pin::pin!(async {
            note_op_id(&message.request);
            match detached::is_needed(&message.request) {
                true => self.answer_detached(caller.clone(), message).await,
                false => self.answer(caller, message).await,
            }
        });
        let Some(kind) = kind else { return answer.await };
        let result = Operation::begin(&SERVER.requests, kind, ("session", session.0)).run(answer).await;
        if let Err(error) = &result
            && !matches!(error.kind, ErrorKind::User | ErrorKind::Redirect(_) | ErrorKind::Stale)
        {
            SERVER.failed_requests.inc();
        }
        result
    }

    /// Adds the server's series to a scrape.
    pub fn add_metrics(&self, page: &mut Page) {
        SERVER.add_to(page);
        let here = self.replicas();
        page.number("server_serving", "1 if log and state are open", here.is_ok().into());
        let Ok(here) = here else { return };
        let replicas = here.list();
        let count = |is: &dyn Fn(&Replica) -> bool| replicas.iter().filter(|replica| is(replica)).count() as u64;
        page.number("server_replicas", "Replicas on this node", replicas.len() as u64);
        let leading = count(&|replica| replica.leader == Some(here.cluster.node));
        page.number("server_leading_replicas", "Replicas that lead their shard", leading);
        let leaderless = self.leaderless.load(Ordering::Relaxed) as u64;
        page.number("server_leaderless_replicas", "Replicas that reach no leader with a majority", leaderless);
        page.number("server_failed_replicas", "Replicas stopped by an error", count(&|r| !r.working));
        let terms = replicas.iter().map(|replica| replica.term).sum();
        page.number("server_terms", "Sum of the replicas' Raft terms; grows with each election", terms);
        let sessions = here.led(ShardId(0)).map_or(0, |shard| shard.sessions.len());
        page.number("server_sessions", "Sessions of clients; 0 unless this node leads shard 0", sessions as u64);
        let is_short = here.room.as_ref().is_some_and(Room::is_short);
        page.number("server_disk_nearly_full", "1 if the disk is too full for new names", is_short.into());
    }

    /// Succeeds if this node is a member, votes in each shard that is placed on it, and these
    /// shards and shard 0 have a leader with a majority. The caller sets the deadline.
    pub fn check_ready(&self) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async move {
            let here = self.replicas()?;
            let (map, node) = (here.cluster.map()?, here.cluster.node);
            if map.node(node).is_none() {
                return Err(FsError::unavailable("this node is not a member of the cluster"));
            }
            let mut shards = vec![ShardId(0)];
            for id in map.shards.iter().filter(|shard| shard.replicas.contains(&node)).map(|shard| shard.id) {
                if !here.shard(id).is_some_and(|shard| shard.group.is_working() && shard.group.is_voter()) {
                    return Err(FsError::unavailable(format!("this node has no voting replica of shard {id} yet")));
                }
                shards.push(id);
            }
            shards.dedup();
            try_join_all(shards.into_iter().map(|shard| read_at_leader(&here, shard))).await.map(drop)
        })
    }
}

/// Reads one record, which only a leader with a majority may do.
async fn read_at_leader(here: &Replicas, shard: ShardId) -> Result<(), FsError> {
    let read = here.totals(shard).await;
    read.map(drop).map_err(|_| FsError::unavailable(format!("shard {shard} has no leader with a majority")))
}
