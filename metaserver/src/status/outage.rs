//! Explains which shards are unavailable, why, and what to do. Pure.
//!
//! Not here: the problems of a cluster that is still available (`problems.rs`).

use std::collections::BTreeSet;
use std::fmt::Display;

use pando_types::report::silence_notice;
use pando_types::request::NodeStatus;
use pando_types::shard_map::{Shard, ShardMap};
use pando_types::{NodeId, ShardId};

use crate::placement::voters;

/// The votes of one shard.
struct Votes {
    /// Voters that do not answer.
    silent: BTreeSet<NodeId>,
    /// Voters that answer, and whose replica has failed or lost its log.
    damaged: BTreeSet<NodeId>,
    /// The number of votes missing for a majority.
    lacking: usize,
}

impl Votes {
    fn of(shard: &Shard, nodes: &[NodeStatus]) -> Votes {
        let all = nodes.iter().flat_map(|node| node.replicas.iter().flatten().map(|replica| (node.id, replica)));
        let held = all.filter(|(_, replica)| replica.shard == shard.id);
        // Prefer the group's own voters: the map changes before the group does.
        let members = held.clone().map(|(_, replica)| replica).filter(|replica| !replica.voters.is_empty());
        let newest = members.max_by_key(|replica| replica.applied);
        let voters = newest.map_or(&shard.replicas, |replica| &replica.voters);
        // A removed node that still votes was not asked. Count it as alive if there is a leader.
        let answers = |id: &NodeId| {
            nodes.iter().find(|node| node.id == *id).map_or(shard.leader.is_some(), |node| node.replicas.is_some())
        };
        let silent: BTreeSet<NodeId> = voters.iter().copied().filter(|id| !answers(id)).collect();
        let mut damaged: BTreeSet<NodeId> = held.filter(|(_, replica)| !replica.working).map(|(id, _)| id).collect();
        // The missing replicas of a newly split shard are not lost; they have not started yet.
        if newest.is_some_and(|replica| replica.applied > 0) {
            damaged.extend(without_log(shard.id, nodes));
        }
        damaged.retain(|id| voters.contains(id));
        let working = voters.len() - silent.len() - damaged.len();
        Votes { silent, damaged, lacking: (voters.len() / 2 + 1).saturating_sub(working) }
    }
}

/// One sentence on all shards that lack a majority, if there are any. The `incompatible` nodes have
/// not reported, but are alive.
pub(super) fn no_majority(map: &ShardMap, nodes: &[NodeStatus], incompatible: &BTreeSet<NodeId>) -> Option<String> {
    let all = map.shards.iter().map(|shard| (shard.id, Votes::of(shard, nodes)));
    let (shards, votes): (Vec<_>, Vec<_>) = all.filter(|(_, votes)| votes.lacking > 0).unzip();
    let lacking = votes.iter().map(|votes| votes.lacking).max()?;
    let silent: BTreeSet<NodeId> = votes.iter().flat_map(|votes| votes.silent.clone()).collect();
    let damaged: BTreeSet<NodeId> = votes.iter().flat_map(|votes| votes.damaged.clone()).collect();
    let alive = nodes.iter().filter(|node| node.replicas.is_some()).map(|node| node.id);
    let facts = [
        clause("node", alive, "is alive", "are alive"),
        clause("node", &damaged, "has no working replica", "have no working replica"),
        clause("node", silent.intersection(incompatible), "runs another version", "run another version"),
        clause("node", silent.difference(incompatible), "does not answer", "do not answer"),
    ];
    let facts = facts.into_iter().flatten().collect::<Vec<_>>().join(", ");
    let any_will_do = lacking < silent.len() && votes.iter().all(|votes| votes.silent == silent);
    let which = match (any_will_do, lacking) {
        (true, 1) => "one of them".to_owned(),
        (true, _) => format!("{lacking} of them"),
        (false, _) if silent.len() == 1 => "it".to_owned(),
        (false, _) => "them".to_owned(),
    };
    let advice = match votes.iter().all(|votes| votes.lacking <= votes.silent.len()) {
        true if !silent.is_disjoint(incompatible) => "run the newest Pando on all nodes".to_owned(),
        true => format!("start {which}, or repair the network between the nodes"),
        false => "read the logs of these nodes, then docs/operate/recovery.md".to_owned(),
    };
    Some(format!("{facts}, so {}; {advice}", clause("shard", shards, "has no majority", "have no majority")?))
}

/// One sentence on all shards that have a majority and no leader, if there are any.
pub(super) fn no_leader(map: &ShardMap, nodes: &[NodeStatus]) -> Option<String> {
    let electing = map.shards.iter().filter(|shard| shard.leader.is_none() && Votes::of(shard, nodes).lacking == 0);
    let electing = clause("shard", electing.map(|shard| shard.id), "is electing a leader", "are electing leaders")?;
    Some(format!("{electing}; if that takes more than a few seconds, check the network between the nodes"))
}

/// A message for each node that does not answer. Removal is suggested only with a majority.
pub(crate) fn silent_nodes(map: &ShardMap, nodes: &[NodeStatus]) -> Vec<String> {
    let has_majority = no_majority(map, nodes, &BTreeSet::new()).is_none();
    let sentence = |id: NodeId| {
        let fact = silence_notice(map, id);
        match has_majority {
            true => format!("{fact}; start it, or `pando node remove {id}` if it will not come back"),
            false => fact,
        }
    };
    nodes.iter().filter(|node| node.replicas.is_none()).map(|node| sentence(node.id)).collect()
}

/// `node 3 is alive`, `nodes 1, 2 and 3 are alive`; nothing for no ids.
fn clause(noun: &str, ids: impl IntoIterator<Item = impl Display>, singular: &str, plural: &str) -> Option<String> {
    let ids: Vec<String> = ids.into_iter().map(|id| id.to_string()).collect();
    Some(match ids.split_last()? {
        (only, []) => format!("{noun} {only} {singular}"),
        (last, others) => format!("{noun}s {} and {last} {plural}", others.join(", ")),
    })
}

/// The voters of a shard that answer, and have no replica that votes.
pub(crate) fn without_log(shard: ShardId, nodes: &[NodeStatus]) -> Vec<NodeId> {
    let all = nodes.iter().flat_map(|node| node.replicas.iter().flatten());
    let Some(newest) = all.filter(|replica| replica.shard == shard).max_by_key(|r| (r.applied, r.voters.len())) else {
        return Vec::new();
    };
    let is_lost =
        |node: &&NodeStatus| node.replicas.as_ref().is_some_and(|held| voters::voting(held, node.id, shard).is_none());
    nodes.iter().filter(is_lost).map(|node| node.id).filter(|id| newest.voters.contains(id)).collect()
}

#[cfg(test)]
mod tests {
    use pando_types::ShardId;
    use pando_types::status::Replica as ReplicaStatus;

    use super::*;

    /// One letter per voter: `u` up, `d` down, `f` failed, `l` without its log, `r` removed, `i`
    /// incompatible.
    fn outage(states: &str) -> String {
        let voters: Vec<NodeId> = (1..=states.len() as u64).map(NodeId).collect();
        let node = |(id, state): (&NodeId, char)| {
            let (shard, voters, working) = (ShardId(0), voters.clone(), state != 'f');
            let replica = ReplicaStatus {
                shard,
                leader: None,
                term: 1,
                applied: 1,
                voters,
                working,
                load: None,
                short_of_room: false,
            };
            NodeStatus {
                id: *id,
                replicas: (!"di".contains(state)).then(|| Vec::from_iter((state != 'l').then_some(replica))),
            }
        };
        let nodes: Vec<_> = voters.iter().zip(states.chars()).filter(|(_, state)| *state != 'r').map(node).collect();
        let incompatible = voters.iter().zip(states.chars()).filter(|(_, state)| *state == 'i').map(|(id, _)| *id);
        no_majority(&ShardMap::single(NodeId(1), "a:1".into()), &nodes, &incompatible.collect()).unwrap_or_default()
    }

    #[test]
    fn advice_names_as_many_nodes_as_a_majority_lacks() {
        for works in ["u", "uud", "uuf", "udr", "uuudl"] {
            assert_eq!(outage(works), "");
        }
        for (states, expected) in [
            ("ud", "node 2 does not answer, so shard 0 has no majority; start it,"),
            ("uuddd", "nodes 1 and 2 are alive, nodes 3, 4 and 5 do not answer"),
            ("uuddd", "start one of them,"),
            ("udddd", "start 2 of them,"),
            ("uld", "node 2 has no working replica, node 3 does not answer"),
            ("uii", "node 1 is alive, nodes 2 and 3 run another version, so shard 0 has no majority; run the newest"),
            ("ufl", "docs/operate/recovery.md"),
        ] {
            assert!(outage(states).contains(expected), "{states}: {}", outage(states));
        }
    }
}
