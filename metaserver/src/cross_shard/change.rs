//! Runs a change that may touch several shards, such as a rename, and retries it on conflicts.
//!
//! The leader of the change's home shard is the coordinator. All durable state is in the shards'
//! logs. Not here: finding the other shards (`predict.rs`), one round of prepare, decide and finish
//! (`attempt.rs`), recovery (`outcome.rs`).
//! Invariant: a change is answered only after every shard has finished it.

use std::sync::Arc;
use std::time::Duration;

use pando_types::{Envelope, FsError, InodeId, OpId, Reply};
use tokio::time::Instant;

use super::attempt::Attempt;
use super::predict;
use crate::leader::{Leader, final_reply};
use crate::node::LocalNode;
use crate::replica::{Replica, ShardSummary};

/// A change that keeps conflicting with others fails as unavailable after this. The client retries.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(6);
/// The pause after the first conflict. It doubles up to [`PAUSE_MAX`].
const PAUSE_FIRST: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Runs a change on the leader of its home shard. When this returns, no other client has the old
/// state cached.
pub(crate) async fn run(node: &LocalNode, leader: &Leader, envelope: &Envelope) -> Result<Reply, FsError> {
    let mut guard = leader.revoke_leases(&envelope.command, envelope.op.session).await?;
    let reply = retry_on_conflict(node, leader, envelope, guard.removed).await?;
    leader.complete_change(&mut guard, &reply).await;
    Ok(reply)
}

async fn retry_on_conflict(
    node: &LocalNode,
    leader: &Leader,
    envelope: &Envelope,
    removed: Option<InodeId>,
) -> Result<Reply, FsError> {
    let op = envelope.op;
    let deadline = Instant::now() + CONFLICT_TIMEOUT;
    let mut pause = PAUSE_FIRST;
    loop {
        let before = leader.replica.summary();
        let is_candidate = predict::is_candidate(&leader.replica, &before.slots, &envelope.command, removed);
        let reply = if is_candidate && let Some(wants) = Box::pin(predict::wants(&leader.replica, envelope)).await? {
            Reply::Wants(wants)
        } else {
            leader.replica.proposer.propose(envelope.clone()).await?
        };
        let reply = match reply {
            // Boxed, because this future is large and most changes do not need it.
            Reply::Wants(wants) => Box::pin(Attempt::new(node, &leader.replica, envelope).run(wants, deadline)).await?,
            Reply::Busy => None,
            Reply::Held { directory, holder } => {
                leader.recall_delegation(directory, holder).await?;
                continue;
            }
            reply => Some(final_reply(reply)?),
        };
        if let Some(reply) = reply {
            return wait_finished(&leader.replica, op, deadline).await.map(|()| reply);
        }
        if Instant::now() >= deadline {
            return Err(FsError::unavailable("another change of the same files is in progress"));
        }
        leader.replica.summary_changed(&before, pause).await;
        tokio::time::sleep(pause.mul_f64(jitter(op))).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// A pseudo-random factor below 1, so that two conflicting changes retry at different times.
fn jitter(op: OpId) -> f64 {
    let mixed = (op.session.0 ^ op.sequence.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed >> 40) as f64 / (1u64 << 24) as f64
}

/// Waits until all shards have finished the change. An earlier request with the same op id may have
/// decided it.
async fn wait_finished(replica: &Replica, op: OpId, deadline: Instant) -> Result<(), FsError> {
    let is_finished = |summary: &Arc<ShardSummary>| summary.locks.decided().all(|(_, of)| of != op);
    let left = deadline.saturating_duration_since(Instant::now());
    match is_finished(&replica.summary()) || replica.wait_for(is_finished, left).await {
        true => Ok(()),
        false => Err(FsError::unavailable("the change is decided, but another shard has not finished it")),
    }
}
