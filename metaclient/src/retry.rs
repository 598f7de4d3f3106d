//! Sends one request until it is answered. Only this file decides which errors are retried.
//!
//! Not here: op ids (`session.rs`), choosing the server (`router.rs`).
//!
//! Invariants: a change keeps its op id in every attempt. No call outlives its deadline. A stale
//! session is reported together with whether an earlier attempt may have been applied.

use std::collections::BTreeSet;
use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use pando_metrics::{CLIENT, Wait, note_op_id, request_kind};
use pando_rpc::RpcError;
use pando_types::request::{RequestMessage, Response};
use pando_types::{ErrorKind, FsError, Reply, SlotId};

use crate::lease::Leases;
use crate::router::Router;

/// How long and how often to try.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    /// A call gives up after this long, with EIO.
    pub deadline: Duration,
    /// An attempt times out after this long and is repeated.
    pub attempt: Duration,
    /// The wait after the first failed attempt. It doubles with each further failure.
    pub backoff_first: Duration,
    /// The longest wait between two attempts.
    pub backoff_max: Duration,
}

impl Default for RetryPolicy {
    /// 30 s covers an election or a server restart; a longer outage should reach the application. A
    /// silent server is abandoned after 3 s. No backoff is longer than an election.
    fn default() -> RetryPolicy {
        RetryPolicy {
            deadline: Duration::from_secs(30),
            attempt: Duration::from_secs(3),
            backoff_first: Duration::from_millis(5),
            backoff_max: Duration::from_millis(200),
        }
    }
}

/// Redirects that are followed without a wait. More of them mean that the servers disagree.
const REDIRECTS_AT_ONCE: u32 = 3;

/// Why a call has no answer.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The session has ended. `may_be_applied`: an earlier attempt may have taken effect.
    Stale { perhaps_done: bool, error: FsError },
    /// Any other error. The caller must not retry.
    Error(FsError),
}

impl From<Failure> for FsError {
    fn from(failure: Failure) -> FsError {
        match failure {
            Failure::Stale { error, .. } | Failure::Error(error) => error,
        }
    }
}

/// The next step after an attempt.
enum Next {
    Return(Result<Response, Failure>),
    Again,
    After(Duration, String),
}

/// Sends a request to the leader of the slot's shard until it is answered or `deadline` has passed.
pub(crate) fn call<'a>(
    (router, leases): (&'a Router, &'a Leases),
    slot: SlotId,
    message: &'a mut RequestMessage,
    policy: &'a RetryPolicy,
    deadline: Instant,
) -> BoxFuture<'a, Result<Response, Failure>> {
    Box::pin(Wait::Metadata.during(async move {
        note_op_id(&message.request);
        let mut tries = Tries { perhaps_done: false, failed: 0, redirects: 0, strangers: BTreeSet::new() };
        loop {
            let address = router.address(slot);
            message.cluster = router.cluster();
            message.epoch = router.epoch();
            message.generation = router.generation();
            let sent = Instant::now();
            let left = deadline.saturating_duration_since(sent);
            let recalls = leases.recalls();
            let next = match router.pool().call(&address, message, policy.attempt.min(left)).await {
                Ok(answer) => {
                    router.saw(answer.generation);
                    crate::clock::observe(answer.time, sent);
                    leases.accept(&answer.leases, recalls);
                    router.reached(&address);
                    tries.judge(router, slot, &address, answer.result, policy)
                }
                Err(error) => tries.not_answered(router, slot, &address, error, policy),
            };
            if let Some(kind) = request_kind(&message.request) {
                CLIENT.metadata_calls.add(kind, sent.elapsed());
                CLIENT.metadata_retries.inc_by(u64::from(matches!(next, Next::After(..))));
            }
            message.request.mark_as_retry();
            match next {
                Next::Return(result) => return result,
                Next::Again => {}
                Next::After(wait, reason) => {
                    if Instant::now() + wait >= deadline {
                        return Err(Failure::Error(FsError::unavailable(format!(
                            "no answer from the metadata server at {address} in time ({reason}); `pando status` tells which nodes are alive"
                        ))));
                    }
                    tokio::time::sleep(wait).await;
                }
            }
        }
    }))
}

/// The history of one call's attempts.
struct Tries {
    perhaps_done: bool,
    failed: u32,
    redirects: u32,
    /// Addresses of servers that turned out to belong to another cluster.
    strangers: BTreeSet<String>,
}

impl Tries {
    fn judge(
        &mut self,
        router: &Router,
        slot: SlotId,
        address: &str,
        result: Result<Response, FsError>,
        policy: &RetryPolicy,
    ) -> Next {
        let error = match result {
            Ok(Response::Reply(Reply::Stale)) => FsError::stale("the session of this client has ended"),
            Ok(response) => return Next::Return(Ok(response)),
            Err(error) => error,
        };
        match error.kind {
            ErrorKind::OtherCluster if self.is_not_alone(router, address) => {
                router.lost(slot, address, &error.detail);
                Next::After(self.backoff(policy), error.detail)
            }
            ErrorKind::User | ErrorKind::Corrupt | ErrorKind::Bug | ErrorKind::OtherCluster => {
                Next::Return(Err(Failure::Error(error)))
            }
            ErrorKind::Stale => Next::Return(Err(Failure::Stale { perhaps_done: self.perhaps_done, error })),
            ErrorKind::Throttled(after_ms) => Next::After(Duration::from_millis(after_ms.max(1)), error.detail),
            ErrorKind::Redirect(map) => {
                router.adopt(*map);
                self.redirects += 1;
                if self.redirects <= REDIRECTS_AT_ONCE && router.address(slot) != address {
                    return Next::Again;
                }
                // This server does not know the leader. Another one may.
                router.unavailable(slot, address);
                Next::After(self.backoff(policy), error.detail)
            }
            ErrorKind::Unavailable => {
                self.perhaps_done = true;
                router.unavailable(slot, address);
                Next::After(self.backoff(policy), error.detail)
            }
        }
    }

    fn not_answered(
        &mut self,
        router: &Router,
        slot: SlotId,
        address: &str,
        error: RpcError,
        policy: &RetryPolicy,
    ) -> Next {
        self.perhaps_done |= !matches!(error, RpcError::Connect { .. } | RpcError::Untrusted { .. });
        let untrusted = matches!(error, RpcError::Untrusted { .. });
        let error = FsError::from(error);
        // Retrying does not fix a bad certificate. But a client that was accepted before keeps
        // looking for a node that accepts it.
        if untrusted && router.is_all(self.failed as usize + 1) {
            return Next::Return(Err(Failure::Error(error)));
        }
        if error.kind != ErrorKind::Unavailable {
            return Next::Return(Err(Failure::Error(error)));
        }
        router.lost(slot, address, &error.detail);
        Next::After(self.backoff(policy), error.detail)
    }

    /// Records a server of another cluster. Returns whether any other server is left to try.
    fn is_not_alone(&mut self, router: &Router, address: &str) -> bool {
        self.strangers.insert(address.to_owned());
        self.strangers.len() < router.known()
    }

    /// Exponential backoff, scaled to a random 50 to 100 %, so that clients do not retry together.
    fn backoff(&mut self, policy: &RetryPolicy) -> Duration {
        let full = policy.backoff_first.saturating_mul(1 << self.failed.min(16)).min(policy.backoff_max);
        self.failed += 1;
        let random = RandomState::new().build_hasher().finish() % 512;
        full * (512 + random as u32) / 1024
    }
}
