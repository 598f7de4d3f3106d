//! Sends Raft messages and other requests to the other nodes.
//!
//! Invariant: every call ends within its timeout.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use dashmap::DashMap;
use futures::future::BoxFuture;
use pando_metrics::Wait;
use pando_raft::{PeerAnswer, PeerError, Peers};
pub use pando_rpc::Transport;
use pando_rpc::{Detour, Detours, RpcError};
use pando_tasks::Supervisor;
use pando_types::request::{Answer, Ask, FileRequest, RaftMessage, Request, RequestMessage, Response, ResponseMessage};
use pando_types::shard_map::{ClusterTag, ShardMap};
use pando_types::{ErrorKind, FeatureLevel, FsError, NodeId, ShardId};
use tokio::time::Instant;

use super::forwarded::ForwardedRequests;
use crate::cluster::Cluster;

/// The timeout of one request to another node.
pub(crate) const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after every known node was tried without success.
const ROUND_PAUSE: Duration = Duration::from_millis(200);

/// The client with which this node calls the other nodes.
pub(crate) struct PeerClient {
    cluster: Arc<Cluster>,
    transport: Arc<dyn Transport>,
    detours: Arc<Detours>,
    pub forwarded: ForwardedRequests,
    /// The node that last answered as each shard's leader.
    leaders: DashMap<ShardId, NodeId>,
    /// Rotates the replica with which the search for a leader starts.
    turn: AtomicUsize,
    /// The nodes that have failed to answer for a shard since the last survey.
    suspects: parking_lot::Mutex<BTreeSet<NodeId>>,
}

impl PeerClient {
    pub fn new(cluster: Arc<Cluster>, transport: Arc<dyn Transport>) -> PeerClient {
        PeerClient {
            cluster,
            detours: Detours::new(transport.clone(), Supervisor::default()),
            forwarded: ForwardedRequests::default(),
            transport,
            leaders: DashMap::new(),
            turn: AtomicUsize::new(0),
            suspects: Default::default(),
        }
    }

    pub fn detours(&self) -> Vec<Detour> {
        self.detours.in_use()
    }

    /// Sends a message as it is, and never through another node.
    pub async fn call_directly(
        &self,
        address: &str,
        message: &RequestMessage,
        timeout: Duration,
    ) -> Result<ResponseMessage, RpcError> {
        self.transport.call(address, message, timeout).await
    }

    pub fn take_suspects(&self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.suspects.lock())
    }

    /// When this node's certificate expires, if it has one.
    pub fn certificate_end(&self) -> Option<SystemTime> {
        self.transport.certificate_end()
    }

    /// The newest map that this node knows.
    pub fn map(&self) -> Result<Arc<ShardMap>, FsError> {
        self.cluster.map()
    }

    /// Calls [`ask_leader`] with this node's transport.
    pub async fn ask_leader<R: Ask>(
        &self,
        seeds: &[String],
        request: R,
        timeout: Duration,
    ) -> Result<R::Answer, FsError> {
        ask_leader(&*self.transport, seeds, request, timeout).await
    }

    /// Sends a request to the node at `address`.
    pub async fn ask_at<R: Ask>(&self, address: &str, request: R) -> Result<R::Answer, FsError> {
        self.send(address, request).await?.answer_to::<R>()
    }

    /// Sends a request. Both nodes advance to the higher of their generations and levels.
    pub async fn send(&self, address: &str, request: impl Into<Request>) -> Result<ResponseMessage, RpcError> {
        let clock = &self.cluster.clock;
        let message = RequestMessage { generation: clock.generation(), ..self.message(request.into()) };
        let answer = exchange(&self.cluster, &*self.transport, &self.detours, address, &message, ASK_TIMEOUT).await?;
        // After an outage of shard 0 another node can be any number of generations ahead.
        clock.advance_to(answer.generation);
        Ok(answer)
    }

    /// Sends a request to a node of the map.
    pub async fn ask<R: Ask>(&self, node: NodeId, request: R) -> Result<R::Answer, FsError> {
        let address = self.cluster.address_of(node);
        let address = address.ok_or_else(|| FsError::unavailable(format!("node {node} is not in the shard map")))?;
        self.ask_at(&address, request).await
    }

    /// Sends a request to a shard's leader, trying `hint` first. A request that a node may have
    /// received is not repeated, because it may still be executed.
    pub async fn ask_shard<R: Ask>(
        &self,
        shard: ShardId,
        hint: Option<NodeId>,
        request: R,
    ) -> Result<R::Answer, FsError> {
        R::Answer::from_response(self.send_to_shard(shard, hint, request.into()).await?)
    }

    /// A peer request names this node's cluster, so that a node of another cluster refuses it.
    fn message(&self, request: Request) -> RequestMessage {
        let cluster = if let Request::Peer(_) = request { self.cluster.tag } else { ClusterTag::UNKNOWN };
        let mut message =
            RequestMessage { cluster, level: self.cluster.level.present(), ..RequestMessage::unrouted(request) };
        message.incarnation = self.cluster.incarnation().unwrap_or_default();
        // These are answered only for a sender that has the current map.
        if let Request::File(FileRequest::KeepAlive(_)) | Request::Read(_) = message.request
            && let Ok(map) = self.cluster.map()
        {
            message.epoch = map.epoch;
        }
        message
    }

    async fn send_to_shard(&self, shard: ShardId, hint: Option<NodeId>, request: Request) -> Result<Response, FsError> {
        let map = self.cluster.map()?;
        let of_map = map.shard(shard).ok_or_else(|| FsError::unavailable(format!("there is no shard {shard}")))?;
        let mut next = of_map.replicas.clone();
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) % next.len().max(1);
        next.rotate_left(turn);
        next.extend(of_map.leader);
        next.extend(self.leaders.get(&shard).map(|leader| *leader));
        next.extend(hint);
        let mut asked = HashSet::new();
        let mut failure = FsError::unavailable(format!("shard {shard} has no leader"));
        while let Some(node) = next.pop() {
            let Some(address) = self.cluster.address_of(node).filter(|_| asked.insert(node)) else { continue };
            self.leaders.remove(&shard);
            let sent = Wait::OtherShard.during(self.send(&address, request.clone())).await;
            if !sent.as_ref().is_ok_and(|answer| answer.result.is_ok()) {
                self.suspects.lock().extend(&of_map.replicas);
            }
            match sent {
                Ok(answer) => match answer.result {
                    Err(FsError { kind: ErrorKind::Redirect(map), .. }) => {
                        next.extend(map.shard(shard).and_then(|shard| shard.leader));
                    }
                    Err(error) if error.is_incompatible() => failure = error,
                    Err(error) => return Err(error),
                    Ok(answer) => {
                        self.leaders.insert(shard, node);
                        return Ok(answer);
                    }
                },
                Err(error) if error.is_unsent() => failure = error.into(),
                Err(error) => return Err(error.into()),
            }
        }
        Err(failure)
    }
}

impl Peers for PeerClient {
    fn call(
        &self,
        to: NodeId,
        address: &str,
        group: ShardId,
        message: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, PeerAnswer> {
        // The map has a moved node's new address before the Raft membership does.
        let address = self.cluster.address_of(to).unwrap_or_else(|| address.to_owned());
        let (transport, message) = (self.transport.clone(), self.message(RaftMessage { shard: group, message }.into()));
        let cluster = self.cluster.clone();
        let detours = self.detours.clone();
        Box::pin(async move {
            match exchange(&cluster, &*transport, &detours, &address, &message, timeout).await {
                Ok(answer) => answer.answer_to::<RaftMessage>().map_err(|error| PeerError::Unreachable(error.detail)),
                Err(RpcError::TimedOut { .. }) => Err(PeerError::TimedOut),
                Err(error) => Err(PeerError::Unreachable(error.to_string())),
            }
        })
    }
}

/// Sends a message, and raises this node to the level in the answer. A node that is too old for its
/// cluster sends nothing, so that it neither leads nor disturbs an election.
async fn exchange(
    cluster: &Cluster,
    transport: &dyn Transport,
    detours: &Arc<Detours>,
    address: &str,
    message: &RequestMessage,
    timeout: Duration,
) -> Result<ResponseMessage, RpcError> {
    if let Err(error) = cluster.level.check() {
        return Ok(ResponseMessage::new(Err(error)));
    }
    let direct = || transport.call(address, message, timeout);
    let answer = detours.call(address, message, timeout, direct, || forwarders(cluster)).await?;
    Ok(cluster.level.raise(answer.level).map_or_else(|error| ResponseMessage::new(Err(error)), |()| answer))
}

/// The addresses of the other nodes, if they can forward requests.
fn forwarders(cluster: &Cluster) -> Vec<String> {
    if cluster.level.present() < FeatureLevel::FORWARDING {
        return Vec::new();
    }
    let map = cluster.map();
    let others = map.iter().flat_map(|map| &map.nodes).filter(|node| node.id != cluster.node);
    others.map(|node| node.address.clone()).collect()
}

/// Sends a request to the leader of shard 0, which is found through `seeds`. Retries until
/// `timeout`, unless every node refuses the connection.
pub(crate) async fn ask_leader<R: Ask>(
    transport: &dyn Transport,
    seeds: &[String],
    request: R,
    timeout: Duration,
) -> Result<R::Answer, FsError> {
    let (message, deadline) = (RequestMessage::unrouted(request), Instant::now() + timeout);
    let mut failure = FsError::unavailable("no address to ask was given");
    loop {
        let (mut asked, mut refusals) = (HashSet::new(), 0);
        let mut next: Vec<String> = seeds.iter().rev().cloned().collect();
        while let Some(address) = next.pop() {
            if Instant::now() >= deadline {
                break;
            }
            if !asked.insert(address.clone()) {
                continue;
            }
            let answer = match transport.call(&address, &message, ASK_TIMEOUT).await {
                Ok(answer) => answer.answer_to::<R>(),
                Err(error) => {
                    refusals += usize::from(error.is_refusal());
                    Err(error.into())
                }
            };
            match answer {
                Ok(answer) => return Ok(answer),
                Err(FsError { kind: ErrorKind::Redirect(map), .. }) => {
                    let leader = map.shard(ShardId(0)).and_then(|shard| shard.leader);
                    next.extend(map.nodes.iter().map(|node| node.address.clone()));
                    next.extend(leader.and_then(|leader| map.address_of(leader)).map(str::to_owned));
                }
                Err(error) if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Throttled(_)) => failure = error,
                Err(error) => return Err(error),
            }
        }
        if Instant::now() >= deadline || (refusals > 0 && refusals == asked.len()) {
            return Err(failure);
        }
        tokio::time::sleep(ROUND_PAUSE).await;
    }
}
