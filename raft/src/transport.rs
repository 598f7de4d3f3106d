//! Sends messages to the other replicas of a group, through the trait that delivers them.
//!
//! Not here: connections. Outside this crate messages are opaque bytes, and each has one answer.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::{BasicNode, Raft};
use pando_types::{Format, NodeId, RaftId, ShardId, codec};
use tokio::sync::watch;

use crate::applier::Applier;
use crate::image::{self, ImageData};
use crate::limits::{APPEND_TIMEOUT, IMAGE_MESSAGE_TIMEOUT, IMAGE_RESUME_TIME, IMAGE_RETRY};
use crate::raft_types::{Types, Vote};
use crate::tasks::Alive;
use crate::transport::image_limits::{ImageRate, LogHolds};
use crate::transport::image_transfer::{ImageAnswer, ImageMessage};
use crate::transport::messages::{AddressedMessage, Answer, MESSAGE_VERSION, Message, VoteMessage};

mod commit_notices;
pub(crate) mod image_limits;
pub(crate) mod image_transfer;
pub(crate) mod messages;

/// The consensus library's handle of one replica.
pub(crate) type Consensus = Raft<Types, Applier>;

/// The encoded answer of a replica on another node.
pub type PeerAnswer = Result<Bytes, PeerError>;

/// Why a message was not answered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// The node cannot be reached, or has no such replica; trying again at once is useless.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// No answer within the time given.
    #[error("no answer in time")]
    TimedOut,
}

/// Delivers messages to the replicas on other nodes.
pub trait Peers: Send + Sync + 'static {
    /// Gives `message` to [`Host::receive`](crate::Host::receive) of node `to` at `address` and
    /// returns its answer, or an error after `timeout` at the latest. A message that arrives twice
    /// or late does no harm.
    fn call(
        &self,
        to: NodeId,
        address: &str,
        group: ShardId,
        message: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, PeerAnswer>;
}

/// The transport of a group with a single replica. Every call fails.
#[derive(Debug, Clone, Copy, Default)]
pub struct Solo;

impl Peers for Solo {
    fn call(&self, to: NodeId, _: &str, _: ShardId, _: Bytes, _: Duration) -> BoxFuture<'static, PeerAnswer> {
        Box::pin(async move { Err(PeerError::Unreachable(format!("node {to} is not part of a one-node cluster"))) })
    }
}

/// Makes the senders to the other replicas.
#[derive(Clone)]
pub(crate) struct Senders {
    pub peers: Arc<dyn Peers>,
    pub group: ShardId,
    pub id: RaftId,
    pub image_rate: Arc<ImageRate>,
    pub holds: Arc<LogHolds>,
    /// Ends the calls in flight, which the library would wait for.
    pub closing: watch::Receiver<bool>,
    pub _alive: Alive,
}

impl RaftNetworkFactory<Types> for Senders {
    type Network = Sender;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Sender {
        Sender { senders: self.clone(), to: RaftId(target), address: node.addr.clone() }
    }
}

/// Sends to one replica.
pub(crate) struct Sender {
    senders: Senders,
    to: RaftId,
    address: String,
}

type RpcResult<T> = Result<T, RPCError<Types>>;

impl Sender {
    async fn call(&self, message: Message, action: RPCTypes, timeout: Duration) -> RpcResult<Answer> {
        let Senders { peers, group, id, .. } = &self.senders;
        let bytes = Bytes::from(codec::encode(MESSAGE_VERSION, &AddressedMessage { to: self.to, message }));
        let call = peers.call(self.to.node(), &self.address, *group, bytes, timeout);
        // The timeout is enforced here too, so that a transport that hangs cannot stop replication.
        let call = tokio::time::timeout(timeout, call);
        let mut closing = self.senders.closing.clone();
        let answer = tokio::select! {
            biased;
            answer = call => answer.unwrap_or(Err(PeerError::TimedOut)),
            _ = closing.wait_for(|closing| *closing) => Err(PeerError::Unreachable("this replica stops".to_owned())),
        };
        let bytes = answer.map_err(|e| match e {
            PeerError::TimedOut => Timeout { action, id: id.node().0, target: self.to.node().0, timeout }.into(),
            PeerError::Unreachable(detail) => unreachable(detail),
        })?;
        match codec::decode(Format::RaftMessage, &bytes).map_err(|e| RPCError::Network(NetworkError::new(&e)))? {
            Answer::Refused(reason) => Err(unreachable(reason)),
            answer => Ok(answer),
        }
    }

    async fn vote_call(&self, message: Message, option: &RPCOption) -> RpcResult<VoteResponse<Types>> {
        match self.call(message, RPCTypes::Vote, option.hard_ttl()).await? {
            Answer::Vote(answer) => Ok(answer),
            _ => Err(wrong_type()),
        }
    }

    /// Sends one message of an image that ends before the entry `next_index`, until it is answered.
    async fn image_call(&self, message: ImageMessage, next_index: u64) -> RpcResult<ImageAnswer> {
        if let ImageMessage::Chunk { bytes, .. } = &message {
            self.senders.image_rate.wait(bytes.len()).await;
        }
        let has_begun = !matches!(message, ImageMessage::Begin { .. });
        let deadline = tokio::time::Instant::now() + IMAGE_RESUME_TIME;
        loop {
            match self.call(Message::Image(message.clone()), RPCTypes::InstallSnapshot, IMAGE_MESSAGE_TIMEOUT).await {
                Ok(Answer::Image(answer)) => {
                    self.senders.holds.renew(self.to, next_index);
                    return Ok(answer);
                }
                Ok(_) => return Err(wrong_type()),
                Err(_) if has_begun && tokio::time::Instant::now() < deadline => tokio::time::sleep(IMAGE_RETRY).await,
                Err(error) => return Err(error),
            }
        }
    }
}

fn unreachable(detail: String) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::from_string(detail))
}

fn wrong_type() -> RPCError<Types> {
    RPCError::Network(NetworkError::from_string("the answer has the wrong type"))
}

impl RaftNetworkV2<Types> for Sender {
    type SnapshotData = ImageData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<Types>> {
        // A heartbeat is worthless when late; entries wait for the follower's fsync.
        let timeout = if rpc.entries.is_empty() { option.hard_ttl() } else { APPEND_TIMEOUT };
        let previous = rpc.prev_log_id;
        let last = rpc.last_log_id();
        match self.call(Message::Append(rpc), RPCTypes::AppendEntries, timeout).await? {
            Answer::Append(answer) => answer.into_result(previous, last).ok_or_else(wrong_type),
            _ => Err(wrong_type()),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        appends: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        stream_append_sequential(self, commit_notices::merge(appends), option)
    }

    async fn vote(&mut self, rpc: VoteRequest<Types>, option: RPCOption) -> RpcResult<VoteResponse<Types>> {
        self.vote_call(Message::Vote(VoteMessage::new(&rpc)), &option).await
    }

    async fn pre_vote(&mut self, rpc: VoteRequest<Types>, option: RPCOption) -> RpcResult<VoteResponse<Types>> {
        self.vote_call(Message::PreVote(VoteMessage::new(&rpc)), &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: image::Image,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let next_index = snapshot.meta.last_log_id.map_or(0, |last| last.index + 1);
        let sent = image_transfer::send(vote, snapshot, |message| self.image_call(message, next_index));
        let result = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            result = sent => result,
        };
        match result {
            Ok(vote) => Ok(SnapshotResponse::new(vote)),
            Err(image_transfer::SendError::Call(e)) => Err(e.into()),
            Err(image_transfer::SendError::Image(detail)) => {
                tracing::warn!(shard = %self.senders.group, node = %self.to.node(), "image not delivered: {detail}");
                Err(Unreachable::from_string(detail).into())
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<Types>> {
        match self.call(Message::Transfer(rpc), RPCTypes::TransferLeader, option.hard_ttl()).await? {
            Answer::Transfer(answer) => Ok(answer),
            _ => Err(wrong_type()),
        }
    }
}
