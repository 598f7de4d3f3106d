//! Makes a group's voters match the shard map, and rebuilds voters that have lost their log.
//!
//! Runs on the shard's leader. Not here: changing the map (`mover.rs`), Raft ids (`pando_raft`).
//! Invariant: voters change only to a set of which a majority has just answered.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pando_raft::RaftError;
use pando_types::request::{Replica, StartReplica, StopReplica};
use pando_types::shard_map::ShardMap;
use pando_types::{FsError, NodeId, RaftId, ShardId};
use tracing::{info, warn};

use super::mover::{log_failure, map_of_state};
use crate::replicas::Replicas;
use crate::shard::Shard;

/// The timeout of one step. The map and the nodes are then read again, while new replicas catch up.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// The nodes that answer, with their replicas.
pub(super) type LiveNodes = BTreeMap<NodeId, Vec<Replica>>;

/// The replica of `shard` in `held`, if it lists its own node as a voter.
pub(crate) fn voting(held: &[Replica], node: NodeId, shard: ShardId) -> Option<&Replica> {
    held.iter().find(|replica| replica.shard == shard && replica.voters.contains(&node))
}

/// A leader's next membership action.
#[derive(Debug, PartialEq, Eq)]
enum MemberStep {
    /// Makes the replicas on these nodes the voters.
    Change(BTreeSet<NodeId>),
    /// Transfers leadership to this node, because the leader must leave the group.
    HandOver(NodeId),
    /// Too few of the wanted nodes answer.
    Wait,
}

/// The nodes of a group as its leader finds them.
struct Survey {
    leader: NodeId,
    voters: BTreeSet<NodeId>,
    /// Nodes that answer, and have no failed replica of the shard.
    alive: BTreeSet<NodeId>,
    /// Voters that are alive, and have no replica that votes.
    lost: BTreeSet<NodeId>,
}

impl Survey {
    fn of(shard: &Shard, found: &LiveNodes) -> Survey {
        let (leader, voters) = (shard.group.raft_id().node(), BTreeSet::from_iter(shard.group.voters()));
        let works = |held: &[Replica]| held.iter().all(|replica| replica.shard != shard.id || replica.working);
        let alive = found.iter().filter(|(_, held)| works(held));
        let lost =
            alive.clone().filter(|(node, held)| voters.contains(node) && voting(held, **node, shard.id).is_none());
        let lost = lost.map(|(node, _)| *node).collect();
        Survey { leader, voters, lost, alive: alive.map(|(node, _)| *node).chain([leader]).collect() }
    }

    fn next_step(&self, wanted: &BTreeSet<NodeId>) -> MemberStep {
        let next = if !self.lost.is_disjoint(wanted) {
            // Rebuild first: a move may wait for a node that is down.
            self.voters.clone()
        } else if wanted.contains(&self.leader) {
            wanted.clone()
        } else if let Some(heir) = wanted.intersection(&self.voters).find(|node| self.alive.contains(node)) {
            return MemberStep::HandOver(*heir);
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
pub(super) async fn follow_map(replicas: &Replicas, shard: &Shard, found: &LiveNodes) -> Result<(), FsError> {
    tokio::time::timeout(STEP_TIMEOUT, step(replicas, shard, found)).await.unwrap_or(Ok(()))
}

async fn step(replicas: &Replicas, shard: &Shard, found: &LiveNodes) -> Result<(), FsError> {
    let unavailable = |error: RaftError| FsError::unavailable(error.to_string());
    let (group, survey) = (&shard.group, Survey::of(shard, found));
    let before = group.voter_ids();
    let mut ids = before.clone();
    // Do this before any step that needs a majority: it may need a node that missed a split.
    for node in &survey.lost {
        let started = start_replica(replicas, shard, *node).await;
        log_failure(started.map(|id| ids.extend([(*node, id)])), "a member does not start its replica yet");
    }
    group.finish_change().await.map_err(unavailable)?;
    let map = map_of_state(replicas, shard).await?;
    let wanted = BTreeSet::from_iter(map.shard(shard.id).into_iter().flat_map(|shard| shard.replicas.clone()));
    if wanted.is_empty() || group.voter_ids() != before {
        return Ok(());
    }
    if survey.voters == wanted && ids == before && !group.members_are_changing() {
        return Ok(());
    }
    let next = match survey.next_step(&wanted) {
        MemberStep::Change(next) => next,
        MemberStep::HandOver(heir) => return group.transfer(heir).await.map_err(unavailable),
        MemberStep::Wait => return Err(FsError::unavailable("too few of the wanted members answer")),
    };
    ids.retain(|node, _| next.contains(node));
    for node in next.difference(&survey.voters) {
        ids.insert(*node, start_replica(replicas, shard, *node).await?);
    }
    // A node that has left the map is a voter already, and keeps its address.
    let members = ids.iter().map(|(node, id)| (*id, map.address_of(*node).unwrap_or_default().to_owned()));
    group.change_members(members.collect()).await.map_err(unavailable)?;
    for (node, _) in ids.iter().filter(|(node, id)| before.get(node).is_some_and(|old| old != *id)) {
        warn!(shard = %shard.id, %node, "a replica that had lost its log is rebuilt");
    }
    info!(shard = %shard.id, from = ?survey.voters, to = ?next, "the members of a shard have changed");
    Ok(())
}

/// Asks a node to start a replica unless it has one. Returns the replica's id.
async fn start_replica(replicas: &Replicas, shard: &Shard, node: NodeId) -> Result<RaftId, FsError> {
    let slots = shard.territory().slots.runs().to_vec();
    let voter = shard.group.voter_ids().remove(&node);
    match replicas.nodes.ask(node, StartReplica { shard: shard.id, slots, voter }).await? {
        id if id.node() == node => Ok(id),
        _ => Err(FsError::unavailable(format!("another node answers at the address of node {node}"))),
    }
}

/// Starts the missing replicas of new shards, so that they can elect a leader. A split creates a
/// replica only where its log entry is applied, and a majority may have received an image instead.
pub(super) async fn start_missed_splits(replicas: &Replicas) {
    let mut new = replicas.shards();
    new.retain(|shard| shard.group.members_at() == Some(0) && shard.group.applied_index() == 0);
    let starts = new.iter().flat_map(|shard| {
        let others = shard.group.voters().into_iter().filter(|node| *node != replicas.cluster.node);
        others.map(|node| start_replica(replicas, shard, node))
    });
    // Errors are normal here: the other nodes are about to apply the split themselves.
    futures::future::join_all(starts).await;
}

/// Stops the replicas on nodes that are not in the group any more.
pub(super) async fn stop_former(replicas: &Replicas, shard: &Shard, map: &ShardMap, found: &LiveNodes) {
    let Some(wanted) = map.shard(shard.id).map(|shard| &shard.replicas) else { return };
    // Wait until the membership change is committed. Otherwise another leader could undo it, and
    // would then count a voter that has no log.
    let Some(members_at) = shard.group.settled_at() else { return };
    let members = shard.group.members();
    for (node, held) in found {
        let former = !wanted.contains(node) && !members.contains_key(node);
        if former && held.iter().any(|replica| replica.shard == shard.id) {
            let request = StopReplica { shard: shard.id, members_at };
            log_failure(replicas.nodes.ask(*node, request).await, "a former member keeps its replica for now");
        }
    }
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
        assert_eq!(step(&[1, 3, 4], &[], &[2, 3, 4]), MemberStep::HandOver(NodeId(3)));
        assert_eq!(step(&[1, 2, 3, 4], &[], &[4]), MemberStep::Change(nodes(&[1, 2, 3, 4])));
    }
}
