//! Begins a new incarnation after the cluster has gone back to an earlier state, and refuses the
//! clients of other incarnations. They hold inode ids that now belong to other files.
//!
//! Not here: noticing the step back, and remembering it over a crash (`server/restored.rs`).
//! Invariant: a node that has gone back serves no client before it knows the new incarnation.

use pando_types::caller::Caller;
use pando_types::request::{PeerRequest, Request, RequestMessage, StatusRequest};
use pando_types::shard_map::{ClusterTag, ShardMap};
use pando_types::{Command, Errno, FeatureLevel, FsError, Incarnation, ShardId};
use tracing::warn;

use crate::node::LocalNode;
use crate::placement::map::{change_map, refused};

/// Session ids are part of the names of segments, which staging disks and old mounts may still
/// upload. So a restore skips more ids than a cluster uses after a backup.
const SESSIONS_SKIPPED_MIN: u32 = 1 << 24;
/// It skips up to this many more, by the clock, so that two restores of one backup use other ids.
const SESSIONS_SKIPPED_SPREAD: u64 = 1 << 25;

/// Begins a new incarnation, unless the cluster's is later than `after`: all restored nodes ask,
/// and some may start much later. Runs on the leader of shard 0.
pub(crate) async fn begin(node: &LocalNode, after: Incarnation) -> Result<ShardMap, FsError> {
    let root = node.leading_replica(ShardId(0))?;
    let map = change_map(node, &root, |_| Ok(false)).await?;
    if map.incarnation > after {
        return Ok(map);
    }
    let next = map.incarnation.next_at(node.cluster.clock.wall().0);
    root.proposer.propose_own(skip_sessions(next)).await?;
    change_map(node, &root, |newest| {
        if newest.incarnation != map.incarnation {
            return Ok(false);
        }
        warn!("the cluster has gone back to an earlier state; clients from before must mount again");
        newest.incarnation = next;
        Ok(true)
    })
    .await
}

/// The command of shard 0 that comes before the map of a new incarnation.
pub(crate) fn skip_sessions(next: Incarnation) -> Command {
    Command::SkipSessions { count: SESSIONS_SKIPPED_MIN + (next.0 % SESSIONS_SKIPPED_SPREAD) as u32 }
}

/// A node of an earlier incarnation may only catch up. If the cluster was recovered without it, its
/// Raft messages name ids that are gone.
fn check_peer(node: &LocalNode, request: &PeerRequest, theirs: Incarnation) -> Result<(), FsError> {
    use PeerRequest::{BeginIncarnation, Join, RaftMessage, ReadClocks, ReadNodeReport};
    let is_harmless =
        matches!(request, RaftMessage(_) | Join(_) | BeginIncarnation(_) | ReadNodeReport(_) | ReadClocks(_));
    if is_harmless || node.cluster.incarnation().is_none_or(|own| own <= theirs) {
        return Ok(());
    }
    Err(FsError::unavailable("the sending node does not know the cluster's new incarnation"))
}

/// Refuses a client of another incarnation, and all clients while a new one is about to begin.
pub(crate) fn check(node: &LocalNode, caller: &Caller, message: &RequestMessage) -> Result<(), FsError> {
    let is_for_clients = match &message.request {
        Request::Peer(request) => return check_peer(node, request, message.incarnation),
        Request::Status(request) => matches!(request, StatusRequest::ReadShardMap(_) | StatusRequest::ReadMountInfo(_)),
        Request::Read(_) | Request::File(_) | Request::Cluster(_) => true,
    };
    if is_for_clients && node.cluster.is_incarnation_pending() {
        return Err(FsError::unavailable("this server has gone back to an earlier state, and waits for a majority"));
    }
    let Some(present) = node.cluster.incarnation().filter(|_| message.cluster != ClusterTag::UNKNOWN) else {
        return Ok(());
    };
    if message.incarnation == present {
        return Ok(());
    }
    if message.incarnation > present {
        node.cluster.map_outdated.notify_one();
        return Err(FsError::unavailable("this server does not know the client's incarnation of the cluster"));
    }
    let is_too_old = Some(caller.release) < FeatureLevel::RESTORES.first_release();
    let advice =
        if is_too_old { "upgrade Pando here, and mount again" } else { "mount again, or restart this program" };
    Err(refused(Errno::ESHUTDOWN, &format!("the cluster has been restored to an earlier state; {advice}")))
}
