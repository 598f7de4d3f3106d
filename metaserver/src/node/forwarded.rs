//! Limits the requests that this node forwards for clients, and remembers the last for the status.

use std::time::Duration;

use pando_types::caller::Caller;
use pando_types::limits::REQUESTS_PER_CONNECTION_MAX;
use pando_types::{NodeId, SessionId};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// They share their connection with Raft, which must always find room.
const REQUESTS_MAX: usize = REQUESTS_PER_CONNECTION_MAX / 4;
/// A mount polls every second.
const VALID_TIME: Duration = Duration::from_secs(5);

pub(crate) struct ForwardedRequests {
    permits: Semaphore,
    last: Mutex<Option<(Instant, Caller, NodeId)>>,
}

impl Default for ForwardedRequests {
    fn default() -> ForwardedRequests {
        ForwardedRequests { permits: Semaphore::new(REQUESTS_MAX), last: Mutex::default() }
    }
}

impl ForwardedRequests {
    pub fn try_admit(&self) -> Option<SemaphorePermit<'_>> {
        self.permits.try_acquire().ok()
    }

    /// Nodes have no session, and report their own links.
    pub fn note(&self, caller: &Caller, to: NodeId) {
        if caller.session != SessionId::LEADER {
            *self.last.lock() = Some((Instant::now(), caller.clone(), to));
        }
    }

    pub fn problem(&self, own: NodeId) -> Option<String> {
        let (_, caller, to) = self.last.lock().clone().filter(|(at, ..)| at.elapsed() < VALID_TIME)?;
        let host = caller.peer.as_ref().map_or("", |peer| &peer.host);
        let session = caller.session;
        Some(format!("session {session} on {host:?} reaches node {to} only through node {own}; repair the network"))
    }
}
