//! One replica of one Raft group: propose, read fence, members, messages from other replicas,
//! shutdown.
//!
//! Starting is in `group/start.rs`, the read fence in `group/fence.rs`, flushing and purging in
//! `group/compact.rs`. Members and their changes are in `group/members.rs`.
//!
//! Invariants: - a reply is the machine's reply to that payload, given after a majority has the
//! entry on disk; - when the shutdown of a group returns, none of its tasks is left and its machine
//! is dropped.

mod compact;
mod fence;
mod members;
pub(crate) mod sleep;
mod start;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, Fatal, ForwardReason, ForwardToLeader, InitializeError};
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::{BasicNode, Instant as _};
use pando_tasks::run_blocking;
use pando_types::{Format, NodeId, RaftId, ShardId, codec};
pub(crate) use start::GroupParts;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::Instant;

use crate::applier::SharedMachine;
use crate::error::{ProposeError, RaftError};
use crate::limits::{PAYLOAD_BYTES_MAX, SHUTDOWN_TIMEOUT};
use crate::log::LogDb;
use crate::options::RaftOptions;
use crate::raft_types::{EntryPayload, Metrics, MetricsWatch, Payload, Types};
use crate::suspension::Suspensions;
use crate::transport::Consensus;
use crate::transport::image_limits::LogHolds;
use crate::transport::image_transfer::{ImageMessage, Receiver};
use crate::transport::messages::{AddressedMessage, Answer, AppendAnswer, MESSAGE_VERSION, Message, VoteMessage};

/// A replica of a group on this node. Clones are the same replica.
#[derive(Clone)]
pub struct Group(Arc<GroupState>);

struct GroupState {
    group: ShardId,
    id: RaftId,
    suspensions: Suspensions,
    options: RaftOptions,
    raft: Consensus,
    metrics: MetricsWatch,
    state: Arc<SharedMachine>,
    log: Arc<LogDb>,
    images: Receiver,
    holds: Arc<LogHolds>,
    sleep: sleep::Sleep,
    /// Leader lease reads are off for this term: leadership is being handed over.
    transfer_term: AtomicU64,
    /// Each proposal in progress holds a clone.
    proposals: Arc<()>,
    closing: watch::Sender<bool>,
    /// Closes when the group's last task has ended.
    ended: Mutex<mpsc::Receiver<()>>,
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "shard {} on node {}", self.0.group, self.0.id.node())
    }
}

impl Group {
    /// The group's shard.
    pub fn id(&self) -> ShardId {
        self.0.group
    }

    /// The id of this replica's log.
    pub fn raft_id(&self) -> RaftId {
        self.0.id
    }

    /// Founds the group with these voters and their addresses. Does nothing if the group has been
    /// founded before.
    ///
    /// Call it on one node of the group. A group of one has its leader when this returns. Fails if
    /// this node is not among the members, or the replica has stopped.
    pub fn initialize(&self, members: BTreeMap<NodeId, String>) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            let alone = members.len() == 1;
            let members = members.into_iter().map(|(node, address)| (RaftId::new(node, 0), address)).collect();
            match self.0.raft.initialize(nodes(members)).await {
                Ok(()) => {}
                Err(openraft::errors::RaftError::APIError(InitializeError::NotAllowed(_))) => return Ok(()),
                Err(openraft::errors::RaftError::APIError(e)) => return Err(self.members_error(&e)),
                Err(openraft::errors::RaftError::Fatal(e)) => return Err(self.stopped(&e)),
            }
            if alone {
                self.elect().await?;
                self.wait_leader(self.0.options.propose_timeout).await?;
            }
            Ok(())
        })
    }

    /// Replicates one payload and returns the machine's reply.
    ///
    /// Concurrent proposals take effect in the order of their first poll. The wait ends after
    /// [`RaftOptions::propose_timeout`], or when the leader lease expires. Dropping the future does
    /// not cancel the proposal.
    pub fn propose(&self, payload: Bytes) -> BoxFuture<'_, Result<Bytes, ProposeError>> {
        Box::pin(async move {
            if payload.len() > PAYLOAD_BYTES_MAX {
                return Err(ProposeError::TooLarge { bytes: payload.len(), limit: PAYLOAD_BYTES_MAX });
            }
            self.wake().await?;
            let wait = self.0.options.propose_timeout;
            // Unconstrained: the runtime's fairness must not let a later proposal overtake this
            // one.
            let write = tokio::task::unconstrained(self.0.raft.client_write(Payload(payload.clone())));
            let write = self.precompute_during(write, &payload);
            match self.unless_majority_lost(write, wait).await {
                Err(alone) => Err(alone),
                Ok(Ok(response)) => Ok(response.data),
                Ok(Err(openraft::errors::RaftError::Fatal(e))) => Err(self.fatal(&e)),
                Ok(Err(openraft::errors::RaftError::APIError(e))) => Err(match e {
                    ClientWriteError::ForwardToLeader(forward) => self.not_leader(&forward),
                    other => ProposeError::Unavailable(other.to_string()),
                }),
            }
        })
    }

    /// Waits for a proposal. If it is the only one, the machine uses the time of its fsync.
    async fn precompute_during<T>(&self, write: impl Future<Output = T>, payload: &Bytes) -> T {
        let proposal = self.0.proposals.clone();
        let precompute = async {
            // The entry goes to the disk and to the followers first.
            pando_tasks::after_woken_tasks().await;
            if Arc::strong_count(&proposal) == 2 {
                self.0.state.precompute(payload);
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            written = write => written,
            never = precompute => never,
        }
    }

    /// Waits for a proposal. Fails early if the majority is lost, so that the caller can try
    /// another replica.
    async fn unless_majority_lost<T>(&self, write: impl Future<Output = T>, wait: Duration) -> Result<T, ProposeError> {
        let (begun, mut write) = (Instant::now(), std::pin::pin!(write));
        loop {
            if let Ok(result) = tokio::time::timeout(self.0.options.election_min.min(wait), &mut write).await {
                return Ok(result);
            }
            if self.has_lost_majority() {
                return Err(self.lost_majority());
            }
            if begun.elapsed() >= wait {
                let detail = format!("shard {} had no majority for {wait:?}", self.0.group);
                return Err(ProposeError::Unavailable(detail));
            }
        }
    }

    /// Whether this replica is a leader whose leader lease has expired. The other replicas may have
    /// elected a new leader.
    fn has_lost_majority(&self) -> bool {
        let metrics = self.0.metrics.borrow_watched();
        let is_alone = metrics.membership_config.voter_ids().count() < 2;
        let heard = metrics.last_quorum_acked.as_deref().map(|at| at.elapsed());
        metrics.state.is_leader() && !is_alone && heard.is_some_and(|ago| ago > self.0.options.lease())
    }

    /// Whether this replica leads, and has lately heard from a majority.
    pub fn leads_majority(&self) -> bool {
        self.is_leader() && (self.is_asleep() || !self.has_lost_majority())
    }

    fn lost_majority(&self) -> ProposeError {
        ProposeError::Unavailable(format!("the leader of shard {} lost its majority", self.0.group))
    }

    /// Whether this replica considers itself the leader. Only [`Group::read_fence`] and
    /// [`Group::propose`] prove that it is.
    pub fn is_leader(&self) -> bool {
        let metrics = self.0.metrics.borrow_watched();
        metrics.running_state.is_ok() && metrics.state.is_leader()
    }

    /// The leader as far as this replica knows.
    pub fn leader(&self) -> Option<NodeId> {
        self.0.metrics.borrow_watched().current_leader.map(node_of)
    }

    /// The term that this replica is in.
    pub fn term(&self) -> u64 {
        self.0.metrics.borrow_watched().current_term
    }

    /// Waits until a leader is known, for `timeout` at most.
    pub async fn wait_leader(&self, timeout: Duration) -> Result<NodeId, RaftError> {
        let known = |m: &Metrics| m.current_leader.is_some() || m.running_state.is_err();
        let found = self.0.raft.wait(Some(timeout)).metrics(known, "a leader is known").await;
        let found = found.map_err(|_| RaftError::NoLeader { group: self.0.group, waited: timeout })?;
        found.running_state.map_err(|e| self.stopped(&e))?;
        found.current_leader.map(node_of).ok_or(RaftError::NoLeader { group: self.0.group, waited: timeout })
    }

    /// The index of the last applied entry. Also 0 if no entry has been applied.
    pub fn applied_index(&self) -> u64 {
        self.0.state.applied_next().saturating_sub(1)
    }

    /// Waits until the entry at `index` is applied. Returns false after `timeout`.
    pub async fn wait_applied(&self, index: u64, timeout: Duration) -> bool {
        let is_applied = |_: &Metrics| self.0.state.applied_next() > index;
        self.0.state.applied_next() > index
            || self.0.raft.wait(Some(timeout)).metrics(is_applied, "an entry is applied").await.is_ok()
    }

    /// The payloads of the first entries of an applied range; empty ones for Raft's own entries.
    /// `None` if its first entry is purged. The last applied entries may not be on this disk yet.
    pub fn read_applied(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Option<Vec<Bytes>>> {
        let entries = self.0.log.entries(self.0.group, range.clone(), bytes_max)?;
        // Read afterwards, because a purge may run at the same time.
        let is_purged = self.0.log.purged(self.0.group)?.is_some_and(|purged| purged.index >= range.start);
        if is_purged || entries.first().is_some_and(|entry| entry.log_id.index != range.start) {
            return Ok(None);
        }
        let payloads = entries.into_iter().map(|entry| match entry.payload {
            EntryPayload::Normal(payload) => payload.0,
            EntryPayload::Blank | EntryPayload::Membership(_) => Bytes::new(),
        });
        Ok(Some(payloads.collect()))
    }

    /// Whether the replica works: neither the replica nor the node's log has failed.
    pub fn is_working(&self) -> bool {
        self.0.metrics.borrow_watched().running_state.is_ok() && self.0.log.failure().message().is_none()
    }

    /// Handles a message from another replica. Fails if the message cannot be decoded.
    pub fn receive<'a>(&'a self, message: &'a [u8]) -> BoxFuture<'a, Result<Bytes, RaftError>> {
        Box::pin(async move {
            let envelope: AddressedMessage =
                codec::decode(Format::RaftMessage, message).map_err(|e| RaftError::Message(e.to_string()))?;
            let answer = if envelope.to != self.0.id {
                Answer::Refused(format!("the addressed replica is not on node {}", self.0.id.node()))
            } else if self.predates_joining(&envelope.message) {
                Answer::Refused("a new replica begins with an image that names it".to_owned())
            } else {
                self.answer(envelope.message).await
            };
            Ok(codec::encode(MESSAGE_VERSION, &answer).into())
        })
    }

    /// Whether a message would make a new replica apply entries from before it became a member. The
    /// replica must not replay a split, because this node may already hold the shard that the split
    /// created.
    fn predates_joining(&self, message: &Message) -> bool {
        if self.0.id.incarnation() == 0 || self.0.state.applied_next() > 0 {
            return false;
        }
        match message {
            Message::Append(rpc) => rpc.prev_log_id.is_none() && !rpc.entries.is_empty(),
            Message::Image(ImageMessage::Begin { meta, .. }) => {
                meta.last_membership.nodes().all(|(id, _)| *id != self.0.id.0)
            }
            Message::Image(_) | Message::Vote(_) | Message::PreVote(_) | Message::Transfer(_) => false,
        }
    }

    async fn answer(&self, message: Message) -> Answer {
        let raft = &self.0.raft;
        let _voting = if let Message::Vote(_) = message { Some(self.0.sleep.voting.lock().await) } else { None };
        match message {
            Message::Append(rpc) => {
                let last = rpc.last_log_id();
                let appended = raft.append_entries(rpc).await;
                appended.map_or_else(refused, |result| Answer::Append(AppendAnswer::new(result, last)))
            }
            Message::Vote(rpc) if self.is_silent() && !rpc.is_transfer => self.silent(),
            Message::Vote(rpc) => self.vote(rpc).await.map_or_else(refused, Answer::Vote),
            Message::PreVote(_) if self.is_silent() => self.silent(),
            Message::PreVote(rpc) => {
                raft.pre_vote(VoteRequest::new(rpc.vote, rpc.last_log_id)).await.map_or_else(refused, Answer::Vote)
            }
            Message::Transfer(rpc) => raft.handle_transfer_leader(rpc).await.map_or_else(refused, Answer::Transfer),
            Message::Image(message) => Answer::Image(self.0.images.receive(message, raft).await),
        }
    }

    async fn vote(&self, message: VoteMessage) -> Result<VoteResponse<Types>, openraft::errors::RaftError<Types>> {
        let own = self.0.raft.with_raft_state(|state| *state.vote_ref()).await?;
        self.0.raft.vote(message.into_request(own)).await
    }

    fn is_silent(&self) -> bool {
        Instant::now() < self.0.sleep.promised_until()
    }

    fn silent(&self) -> Answer {
        Answer::Refused("it does not vote until its leader's lease has ended".to_owned())
    }

    /// Stops the replica: ends its tasks, flushes and drops the machine. Further calls are refused.
    pub fn shutdown(&self) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            self.0.closing.send_replace(true);
            let ending = async {
                // The result only repeats how openraft's task has ended.
                let _ = self.0.raft.shutdown().await;
                self.0.images.close().await;
                while self.0.ended.lock().await.recv().await.is_some() {}
            };
            let ended = tokio::time::timeout(SHUTDOWN_TIMEOUT, ending).await;
            run_blocking(|| self.0.state.close())
                .map_err(|source| RaftError::Machine { group: self.0.group, source })?;
            let late = format!("its tasks have not ended within {SHUTDOWN_TIMEOUT:?}");
            ended.map_err(|_| RaftError::Stopped { group: self.0.group, detail: late })
        })
    }

    async fn elect(&self) -> Result<(), RaftError> {
        self.0.raft.trigger().elect(false).await.map_err(|e| self.stopped(&e))
    }

    fn not_leader(&self, forward: &ForwardToLeader<Types>) -> ProposeError {
        if forward.reason == ForwardReason::LeaseExpired {
            return self.lost_majority();
        }
        let leader = forward.leader_id.map(node_of).filter(|leader| *leader != self.0.id.node());
        ProposeError::NotLeader { leader }
    }

    fn fatal(&self, e: &Fatal<Types>) -> ProposeError {
        match (self.0.log.failure().message(), e) {
            (Some(message), _) => ProposeError::Fatal(message.to_owned()),
            (None, Fatal::Stopped) => ProposeError::Unavailable(format!("shard {} is shut down here", self.0.group)),
            (None, other) => ProposeError::Fatal(other.to_string()),
        }
    }

    fn stopped(&self, e: &Fatal<Types>) -> RaftError {
        let detail = self.0.log.failure().message().map_or_else(|| e.to_string(), str::to_owned);
        RaftError::Stopped { group: self.0.group, detail }
    }

    fn members_error(&self, e: &dyn fmt::Display) -> RaftError {
        RaftError::Members { group: self.0.group, detail: e.to_string() }
    }
}

fn refused(e: impl fmt::Display) -> Answer {
    Answer::Refused(e.to_string())
}

fn node_of(id: u64) -> NodeId {
    RaftId(id).node()
}

pub(crate) fn nodes(members: BTreeMap<RaftId, String>) -> BTreeMap<u64, BasicNode> {
    members.into_iter().map(|(id, address)| (id.0, BasicNode::new(address))).collect()
}

#[cfg(test)]
impl Group {
    pub(crate) fn machine(&self) -> &SharedMachine {
        &self.0.state
    }

    pub(crate) fn purged(&self) -> Option<crate::raft_types::LogId> {
        self.0.metrics.borrow_watched().purged
    }
}
