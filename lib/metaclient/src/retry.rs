//! Sends one request until it is answered. Only this file decides which errors are retried.
//!
//! Not here: op ids (`session.rs`), choosing the server (`router.rs`).
//!
//! Invariants: a change keeps its op id in every attempt. No call outlives its deadline, which
//! starts again whenever a server holds the call back. A stale session is reported together with
//! whether an earlier attempt may have been applied.

use std::collections::BTreeSet;
use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use pando_metrics::{CLIENT, Wait, note_op_id, request_kind};
use pando_rpc::RpcError;
use pando_tasks::Dependency;
use pando_types::request::{FileRequest, Request, RequestMessage, Response, ResponseMessage};
use pando_types::withdrawn::Withdrawn;
use pando_types::{Command, Errno, ErrorKind, FsError, MapEpoch, Reply, ShardId, SlotId};

use crate::held_back::HeldBackCalls;
use crate::leases::HeldLeases;
use crate::outages::is_background;
use crate::router::Router;
use crate::session::PendingOp;

/// How long and how often to try.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    /// A call gives up after this long, with EIO. Waiting for a limit does not count.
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
            deadline: pando_rpc::time_scale::scaled(Duration::from_secs(30)),
            attempt: Duration::from_secs(3),
            backoff_first: Duration::from_millis(5),
            backoff_max: Duration::from_millis(200),
        }
    }
}

/// Redirects that are followed without a wait. More of them mean that the servers disagree.
const REDIRECTS_AT_ONCE: u32 = 3;
/// The longest wait that a server can ask of a held-back call. The call waits up to twice that.
const HELD_BACK_WAIT_MS_MAX: u64 = 1000;

/// A call that has failed for this long pauses for up to [`OUTAGE_PAUSE`] more between attempts,
/// so that thousands of waiting mounts leave the servers room to start.
const OUTAGE_AFTER: Duration = Duration::from_secs(30);
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);

/// Why a call has no answer.
#[derive(Debug)]
pub(crate) enum CallFailure {
    /// The session has ended. `may_be_applied`: an earlier attempt may have taken effect.
    Stale { may_be_applied: bool, error: FsError },
    /// A change is held back and no attempt was applied. The caller sends it again after `wait`
    /// with a new op id, so that it does not block the session's window meanwhile.
    HeldBack { wait: Duration, error: FsError },
    /// A change was cancelled without an effect. The caller sends it again with a new op id.
    Cancelled(FsError),
    /// Any other error. The caller must not retry.
    Error(FsError),
}

impl From<CallFailure> for FsError {
    fn from(failure: CallFailure) -> FsError {
        match failure {
            CallFailure::Stale { error, .. } | CallFailure::HeldBack { error, .. } => error,
            CallFailure::Cancelled(error) | CallFailure::Error(error) => error,
        }
    }
}

/// The next step after an attempt.
enum NextStep {
    Return(Result<Response, CallFailure>),
    Again,
    After(Duration, String),
    HeldBack(Duration, FsError),
}

/// Sends a request to the leader of the slot's shard until it is answered or `deadline` has passed.
/// It fails earlier if `op` keeps the changes for other shards out of the session's window.
pub(crate) fn call<'a>(
    (router, leases, held_back): (&'a Router, &'a HeldLeases, &'a HeldBackCalls),
    slot: SlotId,
    message: &'a mut RequestMessage,
    policy: &'a RetryPolicy,
    mut deadline: Instant,
    op: Option<&'a PendingOp>,
) -> BoxFuture<'a, Result<Response, CallFailure>> {
    Box::pin(Wait::Metadata.during(async move {
        note_op_id(&message.request);
        let (mut attempts, mut first_sent) = (Attempts::default(), None);
        let mut outage = router.supervisor.waits().begin(Dependency::Metadata);
        loop {
            check_answerable(router, &message.request).map_err(CallFailure::Error)?;
            let address = router.address(slot);
            stamp(router, message);
            let sent = Instant::now();
            let begun = *first_sent.get_or_insert(sent);
            let left = deadline.saturating_duration_since(sent);
            let recall_count = leases.recall_count();
            let next = match router.call(&address, message, policy.attempt.min(left)).await {
                Ok(mut answer) => {
                    observe(router, &address, &answer, sent);
                    leases.note_written_elsewhere(&answer.written_elsewhere);
                    leases.accept_declared(&mut answer.leases, recall_count, |slot| router.shard(slot));
                    attempts.note_outage(router, slot, &message.request, &answer.result);
                    attempts.after_answer(router, slot, &address, answer.result, policy)
                }
                // The deadline has cut the attempt short, which says nothing about the server.
                Err(error @ RpcError::TimedOut { .. }) if left < policy.attempt / 10 => {
                    attempts.may_be_applied = true;
                    NextStep::After(left, error.to_string())
                }
                Err(error) => {
                    // A silent leader will soon count as a follower.
                    router.avoided.add(&address, sent);
                    router.outages.note_silence(router.shard(slot), &message.request);
                    attempts.after_rpc_error(router, slot, &address, error, policy)
                }
            };
            count_attempt(&message.request, sent, &next);
            message.request.mark_as_retry();
            match next {
                NextStep::Return(result) => return result,
                NextStep::Again => {}
                NextStep::HeldBack(wait, error) if message.request.envelope().is_some() && attempts.had_no_effect() => {
                    return Err(CallFailure::HeldBack { wait, error });
                }
                NextStep::HeldBack(wait, error) => {
                    held_back.record(begun, &error.detail);
                    tokio::time::sleep(wait).await;
                    deadline = deadline.max(Instant::now() + policy.deadline);
                }
                NextStep::After(_, reason) if is_not_the_holder(&message.request, &reason) => {
                    return Err(CallFailure::Error(FsError::user(Errno::ESTALE)));
                }
                NextStep::After(wait, reason) => {
                    router.outages.note_failed_attempt();
                    if Instant::now() + wait >= deadline || must_end_early(router, policy, op, begun.elapsed()) {
                        return Err(attempts.timed_out(router, &address, &reason));
                    }
                    if !is_background(&message.request) {
                        outage.note_failure(attempts.outage.as_ref().unwrap_or(&reason));
                    }
                    tokio::time::sleep(wait + outage_pause(begun.elapsed())).await;
                }
            }
        }
    }))
}

fn stamp(router: &Router, message: &mut RequestMessage) {
    message.cluster = router.cluster();
    message.incarnation = router.incarnation();
    message.epoch = router.epoch();
    message.generation = router.generation();
}

fn count_attempt(request: &Request, sent: Instant, next: &NextStep) {
    if let Some(kind) = request_kind(request) {
        CLIENT.metadata_calls.add(kind, sent.elapsed());
        CLIENT.metadata_retries.inc_by(u64::from(matches!(next, NextStep::After(..))));
    }
}

/// Below level 4 a shard answers a former holder as if a retry could help.
fn is_not_the_holder(request: &Request, reason: &str) -> bool {
    let Request::File(FileRequest::ApplyChange(change)) = request else { return false };
    matches!(change.envelope.command, Command::Deliver(_) | Command::ReserveInodes { .. })
        && reason.contains("the directory is delegated to another client")
}

fn must_end_early(router: &Router, policy: &RetryPolicy, op: Option<&PendingOp>, waited: Duration) -> bool {
    (waited >= policy.deadline && router.supervisor.waits().is_stopped())
        || (waited >= policy.attempt && op.is_some_and(PendingOp::blocks_window))
}

fn outage_pause(waited: Duration) -> Duration {
    if waited < OUTAGE_AFTER { Duration::ZERO } else { jittered(OUTAGE_PAUSE) }
}

/// Fails if it is useless to send a request.
fn check_answerable(router: &Router, request: &Request) -> Result<(), FsError> {
    router.check_usable()?;
    // Its sender goes on without a grant.
    if matches!(request, Request::File(FileRequest::TakeBandwidth(_))) && router.outages.is_down(ShardId(0)) {
        return Err(FsError::shard_down(ShardId(0)));
    }
    match request.named_shard() {
        Some(shard) if router.is_retired(shard) => Err(FsError::shard_merged(shard)),
        _ => Ok(()),
    }
}

/// Runs `work` again if a merge replaces one of the shards that it names. The map is newer then.
pub(crate) async fn across_merges<T, F: Future<Output = Result<T, FsError>>>(
    work: impl Fn() -> F,
) -> Result<T, FsError> {
    for _ in 0..pando_types::limits::SHARDS_MAX {
        match work().await {
            Err(error) if error.is_shard_merged() => {}
            result => return result,
        }
    }
    Err(FsError::unavailable("shards kept merging during this call"))
}

/// Sends a request to one server, once. The caller falls back on [`call`] after any error. Leases
/// that come with the answer are not used.
pub(crate) async fn call_once(
    router: &Router,
    leases: &HeldLeases,
    address: &str,
    message: &RequestMessage,
    time_max: Duration,
) -> Result<Response, FsError> {
    router.check_usable()?;
    let sent = Instant::now();
    let answer = router.call(address, message, time_max).await?;
    observe(router, address, &answer, sent);
    leases.note_written_elsewhere(&answer.written_elsewhere);
    answer.result.inspect_err(|error| note_shut_out(router, error))
}

/// Records what every answer says about its server and the cluster.
fn observe(router: &Router, address: &str, answer: &ResponseMessage, sent: Instant) {
    router.observe_generation(answer.generation);
    router.level.fetch_max(answer.level.0, std::sync::atomic::Ordering::Relaxed);
    crate::clock::observe(answer.time, sent);
    router.mark_reachable(address);
}

/// The history of one call's attempts.
#[derive(Default)]
struct Attempts {
    may_be_applied: bool,
    /// A server was too busy for an attempt, possibly after it had applied a part of it.
    met_busy_server: bool,
    /// A server has accepted this client and asked it to try again.
    accepted: bool,
    failed: u32,
    redirects: u32,
    /// Addresses of servers that turned out to belong to another cluster.
    foreign_servers: BTreeSet<String>,
    /// The last report of a shard without a majority.
    outage: Option<String>,
}

impl Attempts {
    fn had_no_effect(&self) -> bool {
        !self.may_be_applied && !self.met_busy_server
    }

    fn note_outage(&mut self, router: &Router, slot: SlotId, request: &Request, result: &Result<Response, FsError>) {
        match result {
            Err(error) if error.quoted_outage().is_some() => {
                router.outages.note(router.shard(slot), request, error);
                self.outage = Some(error.detail.clone());
            }
            Err(_) => {}
            Ok(_) if request.named_shard().is_some() => router.outages.note_answer(router.shard(slot)),
            Ok(_) => {}
        }
    }

    /// The error of a call whose time is up.
    fn timed_out(self, router: &Router, address: &str, reason: &str) -> CallFailure {
        // This call may have waited behind one that was told of an outage.
        let hint =
            router.outages.cause_of_delay().unwrap_or_else(|| "`pando status` shows which nodes are alive".into());
        let silence = format!("no answer from the metadata server at {address} in time ({reason}); {hint}");
        CallFailure::Error(FsError::unavailable(self.outage.unwrap_or(silence)))
    }

    fn after_answer(
        &mut self,
        router: &Router,
        slot: SlotId,
        address: &str,
        result: Result<Response, FsError>,
        policy: &RetryPolicy,
    ) -> NextStep {
        let error = match result {
            Ok(Response::Reply(Reply::Stale)) => FsError::stale("the session of this client has ended"),
            Ok(response) => return NextStep::Return(Ok(response)),
            Err(error) => error,
        };
        note_shut_out(router, &error);
        match error.kind {
            ErrorKind::OtherCluster if self.note_foreign_server(router, address) => {
                router.mark_unreachable(slot, address, &error.detail);
                NextStep::After(self.backoff(policy), error.detail)
            }
            ErrorKind::User | ErrorKind::Corrupt | ErrorKind::Bug | ErrorKind::OtherCluster => {
                NextStep::Return(Err(CallFailure::Error(error)))
            }
            ErrorKind::Stale => {
                NextStep::Return(Err(CallFailure::Stale { may_be_applied: self.may_be_applied, error }))
            }
            ErrorKind::Throttled(after_ms) if error.is_held_back() => {
                (self.accepted, self.failed, self.redirects) = (true, 0, 0);
                NextStep::HeldBack(held_back_wait(after_ms), error)
            }
            ErrorKind::Throttled(after_ms) => {
                self.met_busy_server = true;
                NextStep::After(Duration::from_millis(after_ms.max(1)), error.detail)
            }
            ErrorKind::Redirect(map) => {
                router.adopt(*map);
                self.accepted = true;
                self.redirects += 1;
                if self.redirects <= REDIRECTS_AT_ONCE && router.address(slot) != address {
                    return NextStep::Again;
                }
                // This server does not know the leader. Another one may.
                router.try_next_server(slot, address);
                NextStep::After(self.backoff(policy), error.detail)
            }
            // The asked shard works, but needs another one. Other calls must keep their leader.
            ErrorKind::Unavailable if error.is_shard_down() && error != FsError::shard_down(router.shard(slot)) => {
                (self.may_be_applied, self.accepted) = (true, true);
                NextStep::After(self.backoff(policy), error.detail)
            }
            ErrorKind::Unavailable => {
                self.may_be_applied = true;
                self.accepted |= !error.is_incompatible();
                router.try_next_server(slot, address);
                NextStep::After(self.backoff(policy), error.detail)
            }
        }
    }

    fn after_rpc_error(
        &mut self,
        router: &Router,
        slot: SlotId,
        address: &str,
        error: RpcError,
        policy: &RetryPolicy,
    ) -> NextStep {
        self.may_be_applied |= !error.is_unsent();
        let is_refusal = error.is_refusal();
        let error = FsError::from(error);
        // Retrying does not fix a bad certificate or version. But a client that was accepted before
        // keeps looking for a node that accepts it.
        if is_refusal && !self.accepted && router.has_tried_all_seeds(self.failed as usize + 1) {
            return NextStep::Return(Err(CallFailure::Error(error)));
        }
        if error.kind != ErrorKind::Unavailable {
            return NextStep::Return(Err(CallFailure::Error(error)));
        }
        router.mark_unreachable(slot, address, &error.detail);
        NextStep::After(self.backoff(policy), error.detail)
    }

    /// Records a server of another cluster. Returns whether any other server is left to try.
    fn note_foreign_server(&mut self, router: &Router, address: &str) -> bool {
        self.foreign_servers.insert(address.to_owned());
        self.foreign_servers.len() < router.server_count()
    }

    /// Exponential backoff.
    fn backoff(&mut self, policy: &RetryPolicy) -> Duration {
        let full = policy.backoff_first.saturating_mul(1 << self.failed.min(16)).min(policy.backoff_max);
        self.failed += 1;
        jittered(full)
    }
}

/// How long a call waits that a server has held back.
pub(crate) fn held_back_wait(after_ms: u64) -> Duration {
    2 * jittered(Duration::from_millis(after_ms.clamp(1, HELD_BACK_WAIT_MS_MAX)))
}

/// A random 50 to 100 % of a wait, so that clients do not retry together.
fn jittered(full: Duration) -> Duration {
    let random = RandomState::new().build_hasher().finish() % 512;
    full * (512 + random as u32) / 1024
}

/// Makes all further calls fail if the error says that an administrator has shut this client out.
/// A new session would hide the loss of its locks and unstored changes.
fn note_shut_out(router: &Router, error: &FsError) {
    let is_connected = router.epoch() != MapEpoch(0);
    if Withdrawn::has_caused(error) && router.shut_out.set(error.clone()).is_ok() && is_connected {
        tracing::error!("all further calls of this client fail, because {}", error.detail);
    }
}

#[cfg(test)]
mod tests {
    use pando_rpc::Pool;

    use super::*;

    #[tokio::test]
    async fn old_server_ends_a_call_only_if_no_other_server_accepts_the_client() {
        let (router, policy) = (Router::new(["new:1", "old:1"], Pool::new()), RetryPolicy::default());
        let refuse = |attempts: &mut Attempts| {
            let error = RpcError::Version { address: "old:1".into(), why: "is too old".into() };
            attempts.after_rpc_error(&router, SlotId(0), "old:1", error, &policy)
        };
        let mut refused = Attempts::default();
        refuse(&mut refused);
        assert!(matches!(refuse(&mut refused), NextStep::Return(Err(_))));

        let mut electing = Attempts::default();
        electing.after_answer(&router, SlotId(0), "new:1", Err(FsError::unavailable("no leader yet")), &policy);
        assert!(matches!(refuse(&mut electing), NextStep::After(..)));
    }
}
