//! The read fence: decides whether this replica may answer reads from its applied state.
//!
//! The fast path needs no other task, and has two conditions. The leader lease is valid, so no
//! other replica can have acknowledged a change. An entry of the current term is applied, so all
//! changes of earlier leaders are applied too.
//!
//! Invariants: a follower honors the full lease, also across a restart (`start.rs`), and the fast
//! path uses only 7/8 of it. The fast path is off in a term in which leadership is transferred. A
//! lease from before a suspension of the host does not count.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{LinearizableReadError, RaftError as ConsensusError};
use openraft::{Instant as _, LinearizerOption};

use super::{Group, GroupState};
use crate::error::ProposeError;
use crate::raft_types::{Metrics, StoredMembership};

impl Group {
    /// Waits until the applied state contains every change that was acknowledged before this call.
    /// A leader with a valid leader lease returns at once.
    ///
    /// Errors: [`ProposeError::NotLeader`] on other replicas; [`ProposeError::Unavailable`] if the
    /// lease cannot be renewed.
    pub async fn read_fence(&self) -> Result<(), ProposeError> {
        let options = &self.0.options;
        if options.confirm_reads || self.0.suspensions.any_within(options.lease(), (options.suspended_time)()) {
            return self.confirm_leadership(Some(Duration::ZERO)).await;
        }
        if self.0.holds_lease(&self.0.metrics.borrow_watched()) {
            return Ok(());
        }
        self.confirm_leadership(None).await
    }

    /// `age_max`: how old the majority's answer may be; `None` is the leader lease.
    pub(super) async fn confirm_leadership(&self, age_max: Option<Duration>) -> Result<(), ProposeError> {
        let wait = self.0.options.propose_timeout;
        let unavailable = |why: &str| ProposeError::Unavailable(format!("shard {}: {why}", self.0.group));
        let option = LinearizerOption::new(age_max, true).with_wait_timeout(self.0.options.lease());
        let linearizer = match self.0.raft.get_read_linearizer(option).await {
            Ok(linearizer) => linearizer,
            Err(ConsensusError::Fatal(e)) => return Err(self.fatal(&e)),
            Err(ConsensusError::APIError(LinearizableReadError::ForwardToLeader(e))) => return Err(self.not_leader(&e)),
            Err(ConsensusError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                return Err(unavailable("the leader does not reach a majority"));
            }
        };
        match linearizer.try_await_ready(&self.0.raft, Some(wait)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(unavailable("committed entries are not applied yet")),
            Err(e) => Err(self.fatal(&e)),
        }
    }
}

impl GroupState {
    fn holds_lease(&self, metrics: &Metrics) -> bool {
        let leader = metrics.vote.leader_id;
        if metrics.running_state.is_err() || !metrics.state.is_leader() || !metrics.vote.committed {
            return false;
        }
        if leader.node_id != self.id.0 || leader.term == self.transfer_term.load(Ordering::SeqCst) {
            return false;
        }
        if metrics.last_applied.is_none_or(|applied| applied.leader_id != leader) {
            return false;
        }
        let alone = |members: &StoredMembership| {
            let sets = members.get_joint_config();
            sets.len() == 1 && sets[0].len() == 1 && sets[0].contains(&self.id.0)
        };
        if alone(&metrics.membership_config) && alone(&metrics.committed_membership_config) {
            return true;
        }
        let age_max = self.options.lease() * 7 / 8;
        metrics.last_quorum_acked.is_some_and(|acked| acked.elapsed() < age_max)
            || self.sleep.confirmed_at(metrics.vote).is_some_and(|confirmed| confirmed.elapsed() < age_max)
    }
}
