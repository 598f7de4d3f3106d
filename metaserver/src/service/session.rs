//! The requests with which a client opens, renews and closes its session.

use pando_types::caller::Caller;
use pando_types::request::{
    CloseSession, DeclareHoldings, FileRequest, JoinSession, KeepAlive, OpenSession, PollNode, PollRecalls, Recalled,
    Request, StatusRequest,
};
use pando_types::{FsError, MapEpoch, SessionId, ShardId};

use crate::node::LocalNode;
use crate::{admission, store_move};

pub(super) async fn open(node: &LocalNode, caller: &Caller, request: OpenSession) -> Result<SessionId, FsError> {
    let leader = node.leader(ShardId(0))?;
    admission::admit_session(node, &leader, caller)?;
    let _guard = store_move::admit_session(node, &leader.replica, request.store_moves).await?;
    let session = leader.open_session(caller.tenant, request.client_key).await?;
    leader.clients.note_contact(session, caller);
    Ok(session)
}

pub(super) async fn join(node: &LocalNode, caller: &Caller, request: JoinSession) -> Result<(), FsError> {
    let leader = node.leader(request.shard)?;
    admission::admit_session(node, &leader, caller)?;
    leader.join_session(request.session).await
}

pub(super) async fn keep_alive(node: &LocalNode, epoch: MapEpoch, request: KeepAlive) -> Result<(), FsError> {
    // A client with an old map must learn of new shards, where its session needs renewal too.
    node.check_epoch(epoch)?;
    node.leader(request.shard)?.keep_alive(request.session).await
}

pub(super) async fn declare(node: &LocalNode, request: DeclareHoldings) -> Result<(), FsError> {
    node.leader(request.shard)?.declare(request.session, request.declaration).await
}

/// A client with an older map then gets the new one, because a split may have copied its session.
pub(super) async fn close(node: &LocalNode, epoch: MapEpoch, request: CloseSession) -> Result<(), FsError> {
    node.leader(request.shard)?.close_session(request.session).await?;
    if epoch != MapEpoch(0) && epoch < node.cluster.routes_since() {
        node.check_epoch(epoch)?;
    }
    Ok(())
}

pub(super) async fn poll_recalls(
    node: &LocalNode,
    caller: &Caller,
    epoch: MapEpoch,
    request: PollRecalls,
) -> Result<Recalled, FsError> {
    let PollRecalls { shard, session, listener, open } = request;
    node.check_epoch(epoch)?;
    let leader = node.leader(shard)?;
    leader.clients.note_contact(session, caller);
    tokio::select! {
        recalled = leader.poll_recalls(session, listener, &open) => {
            Ok(Recalled { has_projects: !leader.replica.summary().projects.is_empty(), ..recalled? })
        }
        // A new shard delays changes until its clients have polled it, so tell them at once.
        error = node.routes_changed(epoch) => Err(error),
    }
}

/// The session that a request acts in, if the request itself names it.
pub(super) fn of_request(request: &Request) -> Option<SessionId> {
    match request {
        Request::File(
            FileRequest::JoinSession(JoinSession { session, .. })
            | FileRequest::KeepAlive(KeepAlive { session, .. })
            | FileRequest::DeclareHoldings(DeclareHoldings { session, .. })
            | FileRequest::PollRecalls(PollRecalls { session, .. })
            | FileRequest::PollNode(PollNode { session, .. }),
        ) => Some(*session),
        _ => request.envelope().map(|envelope| envelope.op.session),
    }
}

/// Whether the answer carries the cluster's time. Mounts send these first, and then regularly.
pub(super) fn answer_carries_time(request: &Request) -> bool {
    matches!(
        request,
        Request::Status(StatusRequest::ReadMountInfo(_))
            | Request::File(
                FileRequest::OpenSession(_)
                    | FileRequest::KeepAlive(_)
                    | FileRequest::PollRecalls(_)
                    | FileRequest::PollNode(_)
            )
    )
}

/// Whether a client sends this request only to keep its session and its leases.
pub(super) fn is_poll(request: &Request) -> bool {
    matches!(request, Request::File(FileRequest::KeepAlive(_) | FileRequest::PollRecalls(_) | FileRequest::PollNode(_)))
}
