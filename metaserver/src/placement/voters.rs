//! Makes a group's voters match the shard map, and rebuilds voters that have lost their log.
//!
//! Runs on the shard's leader. Not here: changing the map (`coordinator.rs`), and Raft ids.
//! Invariant: voters change only to a set of which a majority has just answered.

use std::collections::BTreeSet;
use std::time::Duration;

use pando_raft::RaftError;
use pando_types::request::{NodeStatus, StartReplica, StopReplica};
use pando_types::shard_map::ShardMap;
use pando_types::status::Replica as ReplicaStatus;
use pando_types::{FsError, NodeId, RaftId, ShardId};
use tracing::{info, warn};

use super::map::newest_map;
use super::mover::log_failure;
use crate::node::LocalNode;
use crate::node::health::LiveNodes;
use crate::replica::Replica;

/// The timeout of one step. The map and the nodes are then read again, while new replicas catch up.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// The replica of `shard` in `held`, if it lists its own node as a voter.
pub(crate) fn voting(held: &[ReplicaStatus], node: NodeId, shard: ShardId) -> Option<&ReplicaStatus> {
    held.iter().find(|replica| replica.shard == shard && replica.voters.contains(&node))
}

/// A leader's next membership action.
#[derive(Debug, PartialEq, Eq)]
enum MemberStep {
    /// Makes the replicas on these nodes the voters.
    Change(BTreeSet<NodeId>),
    /// Transfers leadership to this node, because the leader must leave the group.
    TransferLeadership(NodeId),
    /// Too few of the wanted nodes answer.
    Wait,
}

/// The nodes of a group as its leader finds them.
struct Survey {
    leader: NodeId,
    voters: BTreeSet<NodeId>,
    /// Nodes that answer, and have no failed replica of the shard.
    alive: BTreeSet<NodeId>,
    /// Nodes that should vote and are alive, but have lost their voting replica.
    lost: BTreeSet<NodeId>,
}

impl Survey {
    fn of(replica: &Replica, live: &LiveNodes) -> Survey {
        let (leader, voters) = (replica.group.raft_id().node(), BTreeSet::from_iter(replica.group.voters()));
        let works = |held: &[ReplicaStatus]| held.iter().all(|status| status.shard != replica.shard || status.working);
        let alive = live.iter().filter(|(_, held)| works(held));
        let lost =
            alive.clone().filter(|(node, held)| voters.contains(node) && voting(held, **node, replica.shard).is_none());
        let lost = lost.map(|(node, _)| *node).collect();
        Survey { leader, voters, lost, alive: alive.map(|(node, _)| *node).chain([leader]).collect() }
    }

    fn next_step(&self, wanted: &BTreeSet<NodeId>) -> MemberStep {
        let next = if !self.lost.is_disjoint(wanted) {
            // Rebuild first: a move may wait for a node that is down.
            self.voters.clone()
        } else if wanted.contains(&self.leader) {
            wanted.clone()
        } else if let Some(successor) = wanted.intersection(&self.voters).find(|node| self.alive.contains(node)) {
            return MemberStep::TransferLeadership(*successor);
        } else {
            wanted | &self.voters
        };
        if next.intersection(&self.alive).count() * 2 > next.len() {
            MemberStep::Change(next)
        } else {
            MemberStep::Wait
        }
    }
}

/// Takes the shard's members one step towards the map.
pub(super) async fn follow_map(node: &LocalNode, replica: &Replica, live: &LiveNodes) -> Result<(), FsError> {
    tokio::time::timeout(STEP_TIMEOUT, step(node, replica, live)).await.unwrap_or(Ok(()))
}

async fn step(node: &LocalNode, replica: &Replica, live: &LiveNodes) -> Result<(), FsError> {
    let unavailable = |error: RaftError| FsError::unavailable(error.to_string());
    let (group, survey) = (&replica.group, Survey::of(replica, live));
    let before = group.voter_ids();
    let mut ids = before.clone();
    // Do this before any step that needs a majority: it may need a node that missed a split.
    for other in &survey.lost {
        let started = start_replica(node, replica, *other).await;
        log_failure(started.map(|id| ids.extend([(*other, id)])), "a node cannot start its replica yet");
    }
    group.finish_change().await.map_err(unavailable)?;
    let map = newest_map(node, replica).await?;
    let wanted = BTreeSet::from_iter(map.shard(replica.shard).into_iter().flat_map(|shard| shard.replicas.clone()));
    if wanted.is_empty() || group.voter_ids() != before {
        return Ok(());
    }
    if survey.voters == wanted && ids == before && !group.members_are_changing() {
        return Ok(());
    }
    let next = match survey.next_step(&wanted) {
        MemberStep::Change(next) => next,
        MemberStep::TransferLeadership(successor) => return group.transfer(successor).await.map_err(unavailable),
        MemberStep::Wait => return Err(FsError::unavailable("too few of the target nodes answer")),
    };
    ids.retain(|other, _| next.contains(other));
    for other in next.difference(&survey.voters) {
        ids.insert(*other, start_replica(node, replica, *other).await?);
    }
    // A node that has left the map has no address there. It is a voter already, so the group keeps
    // its old address.
    let members = ids.iter().map(|(other, id)| (*id, map.address_of(*other).unwrap_or_default().to_owned()));
    group.change_members(members.collect()).await.map_err(unavailable)?;
    for (other, _) in ids.iter().filter(|(other, id)| before.get(other).is_some_and(|old| old != *id)) {
        warn!(shard = %replica.shard, node = %other, "a replica that had lost its log is rebuilt");
    }
    info!(shard = %replica.shard, from = ?survey.voters, to = ?next, "the members of a shard have changed");
    Ok(())
}

/// Asks a node to start a replica unless it has one. Returns the replica's id.
async fn start_replica(node: &LocalNode, replica: &Replica, other: NodeId) -> Result<RaftId, FsError> {
    let slots = replica.summary().slots.runs().to_vec();
    let voter = replica.group.voter_ids().remove(&other);
    match node.peers.ask(other, StartReplica { shard: replica.shard, slots, voter }).await? {
        id if id.node() == other => Ok(id),
        _ => Err(FsError::unavailable(format!("another node answers at the address of node {other}"))),
    }
}

/// Starts the missing replicas of new shards, so that they can elect a leader. A split creates a
/// replica only where its log entry is applied, and a majority may have received an image instead.
pub(super) async fn start_missed_splits(node: &LocalNode) {
    let mut new = node.replicas();
    new.retain(|replica| replica.group.members_at() == Some(0) && replica.group.applied_index() == 0);
    let starts = new.iter().flat_map(|replica| {
        let others = replica.group.voters().into_iter().filter(|other| *other != node.id());
        others.map(|other| start_replica(node, replica, other))
    });
    // Errors are normal here: the other nodes are about to apply the split themselves.
    futures::future::join_all(starts).await;
}

/// Stops the replicas on nodes that are not in the group any more.
pub(super) async fn stop_removed(node: &LocalNode, replica: &Replica, map: &ShardMap, live: &LiveNodes) {
    let Some(wanted) = map.shard(replica.shard).map(|shard| &shard.replicas) else { return };
    // Wait until the membership change is committed. Otherwise another leader could undo it, and
    // would then count a voter that has no log.
    let Some(members_at) = replica.group.settled_at() else { return };
    let members = replica.group.members();
    for (other, held) in live {
        let is_removed = !wanted.contains(other) && !members.contains_key(other);
        if is_removed && held.iter().any(|status| status.shard == replica.shard) {
            let request = StopReplica { shard: replica.shard, members_at };
            log_failure(node.peers.ask(*other, request).await, "cannot stop a removed replica yet");
        }
    }
}

/// The replica that reports itself as the shard's leader.
pub(crate) fn leader_of(shard: ShardId, nodes: &[NodeStatus]) -> Option<&ReplicaStatus> {
    nodes.iter().find_map(|node| {
        let mut held = node.replicas.iter().flatten();
        held.find(|replica| replica.shard == shard && replica.leader == Some(node.id))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn step(alive: &[u64], lost: &[u64], wanted: &[u64]) -> MemberStep {
        let survey = Survey { leader: NodeId(1), voters: nodes(&[1, 2, 3]), alive: nodes(alive), lost: nodes(lost) };
        survey.next_step(&nodes(wanted))
    }

    #[test]
    fn voters_never_change_to_a_set_without_a_live_majority() {
        assert_eq!(step(&[1, 3], &[], &[1, 2]), MemberStep::Wait);
        assert_eq!(step(&[1, 3], &[], &[1, 3]), MemberStep::Change(nodes(&[1, 3])));
    }

    #[test]
    fn a_lost_voter_is_rebuilt_before_a_move() {
        assert_eq!(step(&[1, 2, 3], &[2], &[1, 2]), MemberStep::Change(nodes(&[1, 2, 3])));
    }

    #[test]
    fn a_leaving_leader_hands_over_to_a_live_voter() {
        assert_eq!(step(&[1, 3, 4], &[], &[2, 3, 4]), MemberStep::TransferLeadership(NodeId(3)));
        assert_eq!(step(&[1, 2, 3, 4], &[], &[4]), MemberStep::Change(nodes(&[1, 2, 3, 4])));
    }
}
