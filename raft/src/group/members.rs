//! The members of a group: listing them, changing them, and transferring leadership.
//!
//! Not here: which nodes should be members. Invariants: a replica votes only after it has caught
//! up. The next change of members, on any leader, completes an interrupted one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{BasicNode, ChangeMembers};
use pando_types::{NodeId, RaftId};

use super::{Group, nodes};
use crate::error::RaftError;
use crate::raft_types::Metrics;

impl Group {
    /// The voters and learners with their addresses, as this replica knows them. A node has two
    /// ids while its replica is rebuilt.
    pub fn member_ids(&self) -> BTreeMap<RaftId, String> {
        let metrics = self.0.metrics.borrow_watched();
        metrics.membership_config.nodes().map(|(id, node)| (RaftId(*id), node.addr.clone())).collect()
    }

    /// The nodes of [`Group::member_ids`].
    pub fn members(&self) -> BTreeMap<NodeId, String> {
        self.member_ids().into_iter().map(|(id, address)| (id.node(), address)).collect()
    }

    /// The voter on each node, as this replica knows it. If a node has two, the one of the new
    /// membership.
    pub fn voter_ids(&self) -> BTreeMap<NodeId, RaftId> {
        let metrics = self.0.metrics.borrow_watched();
        let ids = metrics.membership_config.get_joint_config().iter().flatten();
        ids.map(|id| (RaftId(*id).node(), RaftId(*id))).collect()
    }

    /// The voting nodes, in order. This node is left out while its vote belongs to an earlier
    /// replica.
    pub fn voters(&self) -> Vec<NodeId> {
        let own = self.0.id;
        let voters = self.voter_ids().into_iter().filter(|(node, id)| *node != own.node() || *id == own);
        voters.map(|(node, _)| node).collect()
    }

    /// Whether this replica is a voter, as far as it knows.
    pub fn is_voter(&self) -> bool {
        self.voters().contains(&self.0.id.node())
    }

    /// Whether a change of the members has begun and not ended.
    pub fn members_are_changing(&self) -> bool {
        self.voters_are_changing() || self.member_ids().len() > self.voter_ids().len()
    }

    fn voters_are_changing(&self) -> bool {
        self.settled_at().is_none() || self.is_joint()
    }

    fn is_joint(&self) -> bool {
        self.0.metrics.borrow_watched().membership_config.get_joint_config().len() > 1
    }

    /// The log index of the newest membership that this replica knows, if there is one.
    pub fn members_at(&self) -> Option<u64> {
        self.0.metrics.borrow_watched().membership_config.log_id().as_ref().map(|id| id.index)
    }

    /// Like [`Group::members_at`], but `None` until that entry is committed and cannot be reverted.
    pub fn settled_at(&self) -> Option<u64> {
        let metrics = self.0.metrics.borrow_watched();
        let known = metrics.membership_config.log_id();
        if known == metrics.committed_membership_config.log_id() { known.as_ref().map(|id| id.index) } else { None }
    }

    /// Completes a change of the voters that was interrupted between its two steps. Call it on the
    /// leader.
    pub fn finish_change(&self) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            if self.is_joint() { self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await } else { Ok(()) }
        })
    }

    /// Makes `members` the voters, and drops all other members. New members first catch up as
    /// learners, and continue to do so if the call is dropped. Call it on the leader.
    pub fn change_members(&self, members: BTreeMap<RaftId, String>) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            let present = self.0.metrics.borrow_watched().membership_config.clone();
            let voters: BTreeSet<u64> = present.voter_ids().collect();
            let mut unknown = nodes(members);
            let wanted: BTreeSet<u64> = unknown.keys().copied().collect();
            unknown.retain(|id, _| present.membership().get_node(id).is_none());
            let unwanted: BTreeSet<u64> =
                present.membership().non_write_voter_ids().filter(|id| !wanted.contains(id)).collect();
            if !unwanted.is_empty() {
                self.change(ChangeMembers::RemoveNodes(unwanted)).await?;
            }
            if !wanted.is_subset(&voters) && self.0.metrics.borrow_watched().purged.is_none() {
                // A new replica must start from an image, and openraft sends one only if the first
                // entry is purged.
                self.forget_log_to(0).await?;
            }
            if !unknown.is_empty() {
                self.change(ChangeMembers::AddNodes(unknown)).await?;
            }
            for learner in wanted.difference(&voters) {
                self.wait_caught_up(*learner).await?;
            }
            if wanted == voters { Ok(()) } else { self.change(ChangeMembers::ReplaceAllVoters(wanted)).await }
        })
    }

    async fn change(&self, change: ChangeMembers<u64, BasicNode>) -> Result<(), RaftError> {
        self.wake().await.map_err(|e| self.members_error(&e))?;
        self.0.raft.change_membership(change, false).await.map(|_| ()).map_err(|e| self.members_error(&e))
    }

    /// Waits until a learner has everything that is applied now.
    async fn wait_caught_up(&self, learner: u64) -> Result<(), RaftError> {
        let applied = self.applied_index();
        let has_it = |m: &Metrics| {
            let matched = m.replication.as_ref().and_then(|all| *all.get(&learner)?);
            matched.is_some_and(|matched| matched.index >= applied)
        };
        let wait = self.0.raft.wait(None);
        let last = wait.metrics(|m| has_it(m) || !m.state.is_leader(), "a learner has caught up").await;
        match last.is_ok_and(|metrics| has_it(&metrics)) {
            true => Ok(()),
            false => Err(self.members_error(&"this replica has stopped leading")),
        }
    }

    /// Asks the leader, which must be this replica, to hand leadership to `to`. Returns before it
    /// has happened. Does nothing if `to` is this node.
    pub fn transfer(&self, to: NodeId) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            if to == self.0.id.node() {
                return Ok(());
            }
            self.wake().await.map_err(|e| self.members_error(&e))?;
            // A transfer to a node that is not a voter would stop the group until an election.
            let successor = self.voter_ids().remove(&to).filter(|_| !self.voters_are_changing());
            let successor = successor.ok_or(RaftError::NoVoter { group: self.0.group, to })?;
            self.0.transfer_term.store(self.term(), Ordering::SeqCst);
            self.0.raft.trigger().transfer_leader(successor.0).await.map_err(|e| self.stopped(&e))
        })
    }
}
