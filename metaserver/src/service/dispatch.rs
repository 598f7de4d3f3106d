//! Passes each request to its handler.
//!
//! Invariant: the compiler checks that a handler returns the answer type of its request.

use std::future::ready;

use futures::TryFutureExt;
use pando_types::caller::Caller;
use pando_types::request::{
    Answer, Ask, ClusterRequest, FileRequest, InodeQuery, InodeRead, PeerRequest, Query, Response, StatusRequest,
};
use pando_types::{FsError, MapEpoch};
use tokio::sync::Mutex;

use super::{admin, namespace, node as peer, past, placement, recalls, session};
use crate::compare;
use crate::replicas::Replicas;

/// Runs a handler and converts its answer to the wire form.
fn answer<R: Ask, F>(request: R, handler: impl FnOnce(R) -> F) -> impl Future<Output = Result<Response, FsError>>
where
    F: Future<Output = Result<R::Answer, FsError>>,
{
    handler(request).map_ok(Answer::into_response)
}

pub(super) async fn read(
    node: &Replicas,
    caller: &Caller,
    epoch: MapEpoch,
    read: InodeRead,
) -> Result<Response, FsError> {
    let InodeRead { inode, snapshot, query } = read;
    if let Some(generation) = snapshot {
        return past::answer(node, epoch, generation, inode, query).await;
    }
    match query {
        Query::Lookup(query) => {
            answer(query.of(inode), |r| namespace::lookup(node, epoch, caller, inode, r.query.name)).await
        }
        Query::GetAttr(query) => answer(query.of(inode), |_| namespace::getattr(node, epoch, caller, inode)).await,
        Query::ReadContent(query) => {
            answer(query.of(inode), |r| namespace::content(node, epoch, inode, r.query.offset)).await
        }
        Query::ReadDir(query) => {
            answer(query.of(inode), |r| namespace::readdir(node, epoch, caller, inode, r.query)).await
        }
        Query::ReadLink(query) => answer(query.of(inode), |_| namespace::readlink(node, epoch, inode)).await,
        Query::GetXattr(query) => {
            answer(query.of(inode), |r| namespace::getxattr(node, epoch, inode, r.query.name)).await
        }
        Query::ListXattr(query) => answer(query.of(inode), |_| namespace::listxattr(node, epoch, inode)).await,
        Query::ReadParent(query) => answer(query.of(inode), |_| namespace::parent(node, epoch, inode)).await,
    }
}

pub(super) async fn file(
    node: &Replicas,
    caller: &Caller,
    epoch: MapEpoch,
    request: FileRequest,
) -> Result<Response, FsError> {
    match request {
        FileRequest::ApplyChange(request) => answer(request, |r| namespace::change(node, epoch, r)).await,
        FileRequest::OpenSession(request) => answer(request, |r| session::open(node, r.client_key)).await,
        FileRequest::JoinSession(request) => answer(request, |r| session::join(node, r.shard, r.session)).await,
        FileRequest::KeepAlive(request) => {
            answer(request, |r| session::keep_alive(node, epoch, r.shard, r.session)).await
        }
        FileRequest::CloseSession(request) => answer(request, |r| session::close(node, r.shard, r.session)).await,
        FileRequest::PollRecalls(request) => answer(request, |r| recalls(node, epoch, r)).await,
        FileRequest::PollLockRecalls(request) => {
            answer(request, |r| async move { node.led(r.shard)?.lock_recalls(r.session).await }).await
        }
        FileRequest::FindBlocker(request) => {
            answer(request, |r| async move {
                node.shard_of(epoch, r.inode)?.blocker(r.inode, r.wanted.of(caller.session), r.wait, r.detect).await
            })
            .await
        }
        FileRequest::ReadTotals(request) => answer(request, |r| admin::totals(node, r.shard)).await,
        FileRequest::ListSnapshots(request) => answer(request, |r| admin::snapshots(node, r.of)).await,
        FileRequest::ListSchedules(request) => answer(request, |_| admin::schedules(node)).await,
        FileRequest::ListChanges(request) => {
            answer(request, |r| past::changed(node, r.shard, (r.from, r.to), r.cursor)).await
        }
    }
}

pub(super) async fn status(node: &Replicas, request: StatusRequest) -> Result<Response, FsError> {
    match request {
        StatusRequest::ReadShardMap(request) => answer(request, |_| ready(node.hinted_map())).await,
        StatusRequest::ReadMountInfo(request) => answer(request, |_| ready(Ok(node.cluster.mount.clone()))).await,
        StatusRequest::ReadStatus(request) => answer(request, |_| admin::status(node)).await,
        StatusRequest::ReadClusterReport(request) => answer(request, |_| admin::report(node).map_ok(Box::new)).await,
        StatusRequest::ListReplicas(request) => answer(request, |_| ready(Ok(node.list()))).await,
        StatusRequest::ListStaged(request) => answer(request, |_| admin::staged(node)).await,
        StatusRequest::ReadSnapshotTotals(request) => answer(request, |r| admin::kept(node, r.shard)).await,
    }
}

pub(super) async fn cluster(
    node: &Replicas,
    checking: &Mutex<()>,
    request: ClusterRequest,
) -> Result<Response, FsError> {
    match request {
        ClusterRequest::RunFsck(request) => answer(request, |r| admin::fsck(node, r.shard, checking)).await,
        ClusterRequest::CompareReplicas(request) => answer(request, |r| compare::now(node, r.shard)).await,
        ClusterRequest::CollectGarbage(request) => answer(request, |r| admin::collect(node, r.shard)).await,
        ClusterRequest::ChangeNode(request) => {
            answer(request, |r| placement::change_node(node, r.node, r.change)).await
        }
        ClusterRequest::TransferShard(request) => answer(request, |r| placement::transfer(node, r.shard, r.to)).await,
        ClusterRequest::SplitShard(request) => answer(request, |r| placement::split(node, r.shard)).await,
        ClusterRequest::MoveReplica(request) => {
            answer(request, |r| placement::move_replica(node, r.shard, r.from, r.to)).await
        }
        ClusterRequest::FragmentDirectory(request) => {
            answer(request, |r| ready(placement::fragment(node, r.directory))).await
        }
    }
}

pub(super) async fn peer(node: &Replicas, request: PeerRequest) -> Result<Response, FsError> {
    match request {
        PeerRequest::RaftMessage(request) => answer(request, |r| peer::raft(node, r.shard, r.message)).await,
        PeerRequest::Join(request) => answer(request, |r| placement::join(node, r)).await,
        PeerRequest::StartReplica(request) => {
            answer(request, |r| peer::start_replica(node, r.shard, r.slots, r.voter)).await
        }
        PeerRequest::StopReplica(request) => answer(request, |r| node.stop(r.shard, r.members_at)).await,
        PeerRequest::ChooseHalf(request) => answer(request, |r| placement::half_of(node, r.shard)).await,
        PeerRequest::TakePart(request) => answer(request, |r| peer::take_part(node, r.shard, r.command)).await,
        PeerRequest::ReadOutcome(request) => answer(request, |r| node.outcome(r.intent, r.shard)).await,
        PeerRequest::FindSegmentsInUse(request) => {
            answer(request, |r| admin::segments_in_use(node, r.shard, r.segments)).await
        }
        PeerRequest::ContinueDigest(request) => answer(request, |r| peer::digest(node, r.shard, r.index)).await,
        PeerRequest::ReadNodeReport(request) => answer(request, |r| peer::report(node, r.epoch)).await,
        PeerRequest::ReadClocks(request) => answer(request, |_| ready(Ok(peer::time(node)))).await,
    }
}
