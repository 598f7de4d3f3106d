//! A server's metrics and its readiness.
//!
//! Not here: the series of the whole cluster (`cluster_series.rs`).
//! Invariant: these series need no other node, so a scrape works without a majority.

use std::sync::atomic::Ordering;

use futures::future::{BoxFuture, try_join_all};
use pando_metrics::{Operation, Page, SERVER, note_op_id, request_kind};
use pando_types::caller::Caller;
use pando_types::request::{RequestMessage, Response};
use pando_types::status::Replica as ReplicaStatus;
use pando_types::{ErrorKind, FsError, ShardId};

use super::{Service, detached, session};
use crate::node::LocalNode;
use crate::status::quotas;

impl Service {
    /// Answers a request, and times it if it is about files.
    pub(super) async fn dispatch_measured(
        &self,
        caller: &Caller,
        message: RequestMessage,
    ) -> Result<Response, FsError> {
        let (kind, session) = (request_kind(&message.request), caller.session);
        SERVER.polls.inc_by(session::is_poll(&message.request).into());
        let answer = std::pin::pin!(async {
            note_op_id(&message.request);
            match detached::is_needed(&message.request) {
                true => self.dispatch_detached(caller.clone(), message).await,
                false => self.dispatch(caller, message).await,
            }
        });
        let Some(kind) = kind else { return answer.await };
        let result = Operation::begin(&SERVER.requests, kind, ("session", session.0)).run(answer).await;
        if let Err(error) = &result
            && !error.is_held_back()
            && !matches!(error.kind, ErrorKind::User | ErrorKind::Redirect(_) | ErrorKind::Stale)
        {
            SERVER.failed_requests.inc();
        }
        result
    }

    /// Adds the server's series to a scrape.
    pub fn add_metrics(&self, page: &mut Page) {
        SERVER.add_to(page);
        let node = self.node();
        page.number("server_serving", "1 if log and state are open", node.is_ok().into());
        let Ok(node) = node else { return };
        page.number("server_feature_level", "The cluster's feature level", node.cluster.level.present().0.into());
        crate::qos::activity::add_metrics(&node, page);
        add_backup_metrics(&node, page);
        add_placement_metrics(&node, page);
        let replicas = node.replica_statuses();
        let count = |is: &dyn Fn(&ReplicaStatus) -> bool| replicas.iter().filter(|replica| is(replica)).count() as u64;
        page.number("server_replicas", "Replicas on this node", replicas.len() as u64);
        let leading = count(&|replica| replica.leader == Some(node.id()));
        page.number("server_leading_replicas", "Replicas that lead their shard", leading);
        let leaderless = self.leaderless.load(Ordering::Relaxed) as u64;
        page.number("server_leaderless_replicas", "Replicas that reach no leader with a majority", leaderless);
        page.number("server_failed_replicas", "Replicas stopped by an error", count(&|r| !r.working));
        let terms = replicas.iter().map(|replica| replica.term).sum();
        page.number("server_terms", "Sum of the replicas' Raft terms; grows with each election", terms);
        let table = node.leading_replica(ShardId(0)).map(|root| root.summary().projects.clone()).unwrap_or_default();
        let exceeded = quotas::above_soft_limit(&table).count() as u64;
        page.number(
            "server_soft_quotas_exceeded",
            "Directories above a soft limit; 0 unless this node leads shard 0",
            exceeded,
        );
        let sessions = node.leader(ShardId(0)).map_or(0, |leader| leader.clients.session_count());
        page.number("server_sessions", "Sessions of clients; 0 unless this node leads shard 0", sessions as u64);

        page.number(
            "server_disk_nearly_full",
            "1 if the disk is too full for new names",
            node.is_low_on_space().into(),
        );
        if let Some(disk) = node.disk() {
            page.number("server_disk_bytes", "Size of the disk with the log and the state", disk.total);
            page.number("server_disk_free_bytes", "Free space on that disk", disk.free);
        }
        let end = node.peers.certificate_end();
        page.time("server_certificate_end_time_seconds", "When this node's certificate expires, since 1970", end);
    }

    /// Succeeds if this node is a member, votes in each shard that is placed on it, and these
    /// shards and shard 0 have a leader with a majority. The caller sets the deadline.
    pub fn check_ready(&self) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async move {
            let node = self.node()?;
            node.cluster.level.check()?;
            let (map, own_id) = (node.cluster.map()?, node.id());
            if map.node(own_id).is_none() {
                return Err(FsError::unavailable("this node is not a member of the cluster"));
            }
            let mut shards = vec![ShardId(0)];
            for id in map.shards.iter().filter(|shard| shard.replicas.contains(&own_id)).map(|shard| shard.id) {
                if !node.replica(id).is_some_and(|replica| replica.group.is_working() && replica.group.is_voter()) {
                    return Err(FsError::unavailable(format!("this node has no voting replica of shard {id} yet")));
                }
                shards.push(id);
            }
            shards.dedup();
            try_join_all(shards.into_iter().map(|shard| read_at_leader(&node, shard))).await.map(drop)
        })
    }
}

/// Only the leader of shard 0 knows the restore points. The other nodes report 0 for them.
fn add_backup_metrics(node: &LocalNode, page: &mut Page) {
    let figures = node.backup_figures();
    let points = figures.points.unwrap_or_default();
    let age = points.newest.map(|newest| node.cluster.clock.wall().distance(newest)).unwrap_or_default();
    let damaged = node.leaders().iter().map(|leader| leader.stalled.damaged().len() as u64).sum();
    page.number("server_backup_points", "Restore points", points.count);
    page.seconds("server_backup_age_seconds", "Age of the newest restore point", age);
    page.seconds(
        "server_backup_lag_seconds",
        "Time that changes have waited for a restore point",
        node.backup.state.lock().lag(),
    );
    page.number("server_backup_held_bytes", "Deleted bytes that restore points hold", figures.held_bytes);
    page.number("server_damaged_segments", "Segments that were found damaged or missing", damaged);
}

fn add_placement_metrics(node: &LocalNode, page: &mut Page) {
    let advice = crate::placement::advice::read(node).ok().and_then(|pools| pools.into_iter().next());
    let needed = advice.map_or(0, |advice| advice.needed.into());
    page.number(
        "server_advised_nodes",
        "Nodes without a pool that are needed; 0 unless this node leads shard 0",
        needed,
    );
    let sleeping = node.replicas().iter().filter(|replica| replica.group.is_asleep()).count();
    page.number("server_sleeping_replicas", "Replicas whose shard has had no change lately", sleeping as u64);
}

/// Reads one record, which only a leader with a majority may do.
async fn read_at_leader(node: &LocalNode, shard: ShardId) -> Result<(), FsError> {
    let read = node.totals(shard).await;
    read.map(drop).map_err(|_| FsError::unavailable(format!("shard {shard} has no leader with a majority")))
}
