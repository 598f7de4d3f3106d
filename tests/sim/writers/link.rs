//! The connection of one machine to all servers, which can fail at the moment of a commit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use pando_metaserver::Transport;
use pando_rpc::RpcError;
use pando_types::request::{FileIntent, FileRequest, Request, RequestMessage, ResponseMessage};
use pando_types::{Command, FeatureLevel, InodeId, ShardId};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::net::SimTransport;
use crate::world::World;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkState {
    Up,
    /// Nothing arrives, so the session expires.
    Down,
    /// Requests arrive and keep the session alive, but no answer does.
    LosesAnswers,
    /// The same, but only for the changes of one file.
    LosesRepliesFor(InodeId),
    /// The session is not renewed in this shard.
    LosesPollsOf(ShardId),
    /// Changes arrive only after the link is up again, in any order.
    DelaysChanges,
    /// The answer to an open for writing arrives only after the link is up again.
    DelaysOpens,
}

impl LinkState {
    fn delivers(self, request: &Request) -> bool {
        match (self, request) {
            (LinkState::Down, _) | (LinkState::LosesPollsOf(_), Request::File(FileRequest::PollNode(_))) => false,
            (LinkState::LosesPollsOf(shard), Request::File(FileRequest::PollRecalls(poll))) => poll.shard != shard,
            (LinkState::LosesPollsOf(shard), Request::File(FileRequest::KeepAlive(alive))) => alive.shard != shard,
            _ => true,
        }
    }
}

pub struct Link {
    world: Arc<World>,
    transport: SimTransport,
    state: watch::Sender<LinkState>,
    /// Notified a moment before a commit leaves.
    pub commit_leaves: Notify,
    /// Without those that only keep the session and its leases.
    pub requests: AtomicU64,
}

impl Link {
    pub fn new(world: &Arc<World>, address: &str) -> Arc<Link> {
        world.net.set_program(address, FeatureLevel::NEWEST);
        Arc::new(Link {
            world: world.clone(),
            transport: world.net.transport(address, watch::channel(true).1),
            state: watch::Sender::new(LinkState::Up),
            commit_leaves: Notify::new(),
            requests: AtomicU64::new(0),
        })
    }

    pub fn set(&self, state: LinkState) {
        self.state.send_replace(state);
    }

    fn state(&self) -> LinkState {
        *self.state.borrow()
    }

    fn deliver_late(&self, address: String, request: RequestMessage, timeout: Duration) {
        let mut state = self.state.subscribe();
        let transport = self.transport.clone();
        let delay = Duration::from_millis(self.world.random.below(10_000));
        tokio::spawn(async move {
            state.wait_for(|state| *state == LinkState::Up).await.map(drop).ok();
            sleep(delay).await;
            transport.call(&address, &request, timeout).await
        });
    }
}

fn is_open(request: &Request) -> bool {
    matches!(request, Request::File(FileRequest::ShareFile(share)) if matches!(share.intent, FileIntent::Open { .. }))
}

fn has_commit(command: &Command) -> bool {
    match command {
        Command::Commit(_) | Command::CommitLogged(..) | Command::CommitGuarded(..) => true,
        Command::Deliver(delivery) => delivery.changes.iter().any(|delivered| delivered.change.commit().is_some()),
        _ => false,
    }
}

impl Transport for Link {
    fn call<'a>(
        &'a self,
        address: &'a str,
        request: &'a RequestMessage,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ResponseMessage, RpcError>> {
        Box::pin(async move {
            let deadline = Instant::now() + timeout;
            let is_poll = matches!(
                request.request,
                Request::File(FileRequest::PollNode(_) | FileRequest::PollRecalls(_) | FileRequest::KeepAlive(_))
            );
            self.requests.fetch_add(u64::from(!is_poll), Ordering::Relaxed);
            let change = request.request.envelope();
            if change.is_some_and(|envelope| has_commit(&envelope.command)) {
                self.commit_leaves.notify_waiters();
                sleep(Duration::from_millis(2)).await;
            }
            if self.state() == LinkState::DelaysChanges && change.is_some() {
                self.deliver_late(address.to_owned(), request.clone(), timeout);
            } else if self.state().delivers(&request.request) {
                let answer = self.transport.call(address, request, timeout).await;
                if is_open(&request.request) {
                    self.state.subscribe().wait_for(|state| *state != LinkState::DelaysOpens).await.map(drop).ok();
                }
                let arrives = match self.state() {
                    LinkState::Up | LinkState::DelaysChanges | LinkState::DelaysOpens => true,
                    LinkState::LosesPollsOf(_) => true,
                    LinkState::Down | LinkState::LosesAnswers => false,
                    LinkState::LosesRepliesFor(file) => {
                        change.is_none_or(|envelope| envelope.command.facts().home.first() != Some(file))
                    }
                };
                if arrives {
                    return answer;
                }
            }
            sleep_until(deadline).await;
            Err(RpcError::TimedOut { address: address.to_owned(), waited_ms: timeout.as_millis() as u64 })
        })
    }
}
