//! Describes the problems of nodes and shards, each with its remedy. Pure.

use std::collections::BTreeMap;

use pando_types::NodeId;
use pando_types::problem::{ProblemKind, Problems};
use pando_types::report::NodeReport;
use pando_types::request::NodeStatus;
use pando_types::shard_map::{Shard, ShardMap};
use pando_types::status::Replica as ReplicaStatus;

use super::outage::{self, without_log};
use crate::placement::planner;
use crate::placement::shards::list_nodes;
use crate::placement::voters::leader_of;

/// Returns a message for each problem of a node or shard.
pub(crate) fn problems(map: &ShardMap, nodes: &[NodeStatus]) -> Problems {
    let mut problems = Problems::default();
    problems.add(ProblemKind::NodeDown, outage::silent_nodes(map, nodes));
    let is_short = |node: &&NodeStatus| node.replicas.iter().flatten().any(|replica| replica.short_of_room);
    for node in nodes.iter().filter(is_short) {
        let text = format!("the disk of node {} is nearly full; delete files, or give it a larger one", node.id);
        problems.push(ProblemKind::DiskNearlyFull, text);
    }
    for shard in &map.shards {
        add_of_shard(map, shard, nodes, &mut problems);
    }
    for node in map.nodes.iter().filter(|node| node.draining) {
        let held = map.shards.iter().filter(|shard| {
            // The map changes before the replicas do.
            let votes = |leader: &ReplicaStatus| leader.voters.contains(&node.id);
            shard.replicas.contains(&node.id) || leader_of(shard.id, nodes).is_none_or(votes)
        });
        let text = match held.count() {
            0 => format!("node {0} is drained and can be switched off and removed (`pando node remove {0}`)", node.id),
            1 => format!("node {} is draining, 1 replica is still on it", node.id),
            held => format!("node {} is draining, {held} replicas are still on it", node.id),
        };
        problems.push(ProblemKind::NodeDraining, text);
    }
    problems
}

fn add_of_shard(map: &ShardMap, shard: &Shard, nodes: &[NodeStatus], problems: &mut Problems) {
    let of = |node: &'_ NodeStatus| -> Option<ReplicaStatus> {
        node.replicas.as_ref()?.iter().find(|r| r.shard == shard.id).cloned()
    };
    let found: Vec<(NodeId, ReplicaStatus)> = nodes.iter().filter_map(|n| Some((n.id, of(n)?))).collect();
    for (id, _) in found.iter().filter(|(_, replica)| !replica.working) {
        let text = format!(
            "the replica of shard {} on node {id} has failed; its log says why, restart it after fixing the cause",
            shard.id
        );
        problems.push(ProblemKind::ReplicaFailed, text);
    }
    let lost = without_log(shard.id, nodes);
    for id in &lost {
        let text = format!(
            "node {id} lacks its log of shard {} and does not vote; a majority of the others rebuilds it",
            shard.id
        );
        problems.push(ProblemKind::ReplicaWithoutLog, text);
    }
    let works = |id: &NodeId| found.iter().any(|(node, replica)| node == id && replica.working);
    let up = shard.replicas.iter().filter(|id| works(id) && !lost.contains(id)).count();
    let all = shard.replicas.len();
    if up < all && all > 1 {
        let consequence = if up * 2 > all { "it is still available" } else { "it takes no changes" };
        let text = format!("shard {} has {up} of its {all} replicas, {consequence}", shard.id);
        problems.push(ProblemKind::ReplicasDown, text);
    }
    let wanted = usize::from(map.replicas);
    if all < wanted && map.nodes.len() > 1 {
        let text = format!(
            "shard {} has {all} replica{} instead of {wanted}; add nodes with `pando node add`",
            shard.id,
            if all == 1 { "" } else { "s" }
        );
        problems.push(ProblemKind::ReplicasTooFew, text);
    }
    if let Some(leader) = leader_of(shard.id, nodes).filter(|leader| leader.voters != shard.replicas) {
        let from = list_nodes(&leader.voters);
        let to = list_nodes(&shard.replicas);
        problems
            .push(ProblemKind::ShardMoving, format!("shard {} is moving from nodes {from} to nodes {to}", shard.id));
    }
    problems.add(ProblemKind::ReplicasShareDomain, planner::shared_domain(map, shard));
}

/// A message if two nodes send mounts to different object stores.
pub(super) fn other_stores(reports: &BTreeMap<NodeId, NodeReport>) -> Option<String> {
    let first = reports.values().next()?;
    let other = reports.values().find(|other| other.object_store != first.object_store)?;
    Some(format!(
        "node {} uses the object store {}, and node {} uses {}; if that lasts, name the right one with \
         `pando cluster move-store`",
        first.node, first.object_store, other.node, other.object_store
    ))
}

#[cfg(test)]
mod tests {
    use pando_types::ShardId;
    use pando_types::shard_map::{Labels, Node};

    use super::*;

    fn problems(map: &ShardMap, nodes: &[NodeStatus]) -> Vec<String> {
        let found = super::problems(map, nodes).0.into_iter();
        found.map(|problem| format!("{} [{}]", problem.text, problem.kind.code())).collect()
    }

    #[test]
    fn status_names_each_problem_of_nodes_and_shards() {
        let mut map = ShardMap::single(NodeId(1), "a:1".into());
        for (id, address) in [(2, "b:1"), (3, "c:1")] {
            map.nodes.push(Node {
                id: NodeId(id),
                address: address.into(),
                labels: Labels::default(),
                draining: false,
            });
        }
        map.next_node = NodeId(4);
        map.shards[0].replicas = vec![NodeId(1), NodeId(2), NodeId(3)];
        let voters = map.shards[0].replicas.clone();
        let replica = ReplicaStatus {
            shard: ShardId(0),
            leader: Some(NodeId(1)),
            term: 1,
            applied: 1,
            voters,
            working: true,
            load: None,
            short_of_room: false,
        };
        let node = |id, up: bool| NodeStatus { id: NodeId(id), replicas: up.then(|| vec![replica.clone()]) };
        assert_eq!(problems(&map, &[node(1, true), node(2, true), node(3, true)]), Vec::<String>::new());
        let found = problems(&map, &[node(1, true), node(2, true), node(3, false)]);
        assert!(
            found[0].contains("node 3 at c:1 does not answer")
                && found[1].contains("2 of its 3 replicas, it is still available")
        );
        let found = problems(&map, &[node(1, true), node(2, false), node(3, false)]);
        assert!(found[2].contains("it takes no changes [replicas-down]"), "{found:?}");
        let full = ReplicaStatus { short_of_room: true, ..replica.clone() };
        let full = NodeStatus { id: NodeId(2), replicas: Some(vec![full]) };
        assert!(problems(&map, &[node(1, true), full, node(3, true)])[0].contains("disk of node 2 is nearly full"));
        let halted = ReplicaStatus { working: false, ..replica.clone() };
        let halted = NodeStatus { id: NodeId(3), replicas: Some(vec![halted]) };
        let found = problems(&map, &[node(1, true), node(2, true), halted]);
        assert!(found[0].contains("node 3 has failed") && found[1].contains("2 of its 3"), "{found:?}");
        assert!(found[0].ends_with("[replica-failed]"), "{found:?}");
        let empty = ReplicaStatus { voters: Vec::new(), applied: 0, ..replica.clone() };
        let found =
            problems(&map, &[node(1, true), node(2, true), NodeStatus { id: NodeId(3), replicas: Some(vec![empty]) }]);
        assert!(found[0].contains("node 3 lacks its log") && found[1].contains("2 of its 3"), "{found:?}");
        assert!(found[0].ends_with("[replica-without-log]"), "{found:?}");
        map.shards[0].replicas.pop();
        let found = problems(&map, &[node(1, true), node(2, true), node(3, true)]);
        assert!(
            found.iter().any(|p| p.contains("is moving from nodes 1, 2, 3 to nodes 1, 2 [shard-moving]")),
            "{found:?}"
        );
    }
}
