//! Adds, drains and removes nodes in the shard map. Runs on the leader of shard 0.
//!
//! Not here: moving replicas afterwards (`mover.rs`), the joining node's side (`server/join.rs`).

use std::sync::Arc;

use pando_types::limits::SHARDS_MAX;
use pando_types::request::{ChooseHalf, Join, Joined, NodeChange, NodeStatus, Replica, TransferShard};
use pando_types::shard_map::{Node, ShardMap};
use pando_types::{Errno, ErrorKind, FsError, InodeId, MapEpoch, NodeId, RaftId, ShardId, SlotId};
use tracing::info;

use crate::placement::{SPREAD_LAST, members, mover, planner};
use crate::replicas::Replicas;
use crate::report::outage;
use crate::shard::Shard;

/// How often a change of the map is tried when it conflicts with concurrent changes.
const TRIES: usize = 8;

/// Adds a node to the map, or updates the address and labels of a known node.
pub(crate) async fn join(here: &Replicas, join: Join) -> Result<Joined, FsError> {
    if !join.token.is(&here.cluster.token) {
        return Err(refused(Errno::EACCES, "the token is not that of this cluster; `pando node token` prints it"));
    }
    let store = &here.cluster.mount.object_store;
    if !join.object_store.is_empty() && join.object_store != *store {
        let why =
            format!("its files are stored in {store}, but {} is configured; leave object_store out", join.object_store);
        return Err(refused(Errno::EINVAL, &why));
    }
    let root = here.led(ShardId(0))?;
    let voters = voters(here, &join).await?;
    let mut id = NodeId(0);
    let map = change_map(here, &root, |map| {
        let (node, changed) = admit(map, &join, &voters)?;
        id = node;
        Ok(changed)
    })
    .await?;
    info!(node = %id, address = join.address, "a node is a member");
    Ok(Joined { node: id, mount: here.cluster.mount.clone(), map })
}

/// The voters of all shards, according to the nodes that answer. They are needed, and fetched, only
/// if a node without an id joins from the address of a known node.
async fn voters(here: &Replicas, join: &Join) -> Result<Vec<NodeId>, FsError> {
    let map = here.cluster.map()?;
    let is_known = join.node.is_none() && map.nodes.iter().any(|node| node.address == join.address);
    if !is_known {
        return Ok(Vec::new());
    }
    let nodes = nodes(here, &map).await;
    let replicas = nodes.into_iter().filter_map(|node| node.replicas).flatten();
    Ok(replicas.flat_map(|replica| replica.voters).collect())
}

/// Returns the joining node's id, and whether `map` was changed. The id of one of the `voters` is
/// never given to a new node, which lacks that voter's log.
fn admit(map: &mut ShardMap, join: &Join, voters: &[NodeId]) -> Result<(NodeId, bool), FsError> {
    let holds = |map: &ShardMap, id: NodeId| {
        voters.contains(&id) || map.shards.iter().any(|shard| shard.replicas.contains(&id))
    };
    let same_address = map.nodes.iter().find(|n| n.address == join.address && Some(n.id) != join.node).map(|n| n.id);
    if let Some(other) = same_address {
        // The node joined before, but stopped before it stored its id.
        if join.node.is_none() && !holds(map, other) {
            return Ok((other, false));
        }
        let why = format!(
            "node {other} is already a member at {}; listen elsewhere, or remove that one with `pando node remove {other}`",
            join.address
        );
        return Err(refused(Errno::EEXIST, &why));
    }
    let Some(id) = join.node else {
        let id = map.next_node;
        if id > RaftId::NODE_MAX {
            return Err(refused(Errno::ENOSPC, "this cluster has given out all node ids; go on with the nodes it has"));
        }
        map.next_node = NodeId(id.0 + 1);
        map.nodes.push(Node { id, address: join.address.clone(), labels: join.labels.clone(), draining: false });
        return Ok((id, true));
    };
    let Some(node) = map.nodes.iter_mut().find(|n| n.id == id) else {
        let why = format!("node {id} was removed from this cluster; empty its data directory and let it join again");
        return Err(refused(Errno::ESTALE, &why));
    };
    let changed = node.address != join.address || node.labels != join.labels;
    node.address.clone_from(&join.address);
    node.labels.clone_from(&join.labels);
    Ok((id, changed))
}

/// Drains, undrains or removes a node.
pub(super) async fn change_node(here: &Replicas, id: NodeId, change: NodeChange) -> Result<(), FsError> {
    let root = here.led(ShardId(0))?;
    if change == NodeChange::Remove {
        let map = here.cluster.map()?;
        let nodes = nodes(here, &map).await;
        for shard in &map.shards {
            // Ask the replicas, since the map changes before they do. A new replica knows no
            // voters.
            let mut held = nodes.iter().flat_map(|node| node.replicas.iter().flatten());
            let member = held.find(|replica| replica.shard == shard.id && !replica.voters.is_empty());
            let Some(known) = leader_of(shard.id, &nodes).or(member) else {
                let why = format!("no node that has shard {} answers; start one of them first", shard.id);
                return Err(FsError::unavailable(why));
            };
            if known.voters == [id] {
                return Err(only_replica(id, shard.id));
            }
        }
    }
    change_map(here, &root, |map| {
        let unknown =
            || refused(Errno::ENOENT, &format!("there is no node {id}; `pando node list` shows those there are"));
        let node = map.nodes.iter_mut().find(|n| n.id == id).ok_or_else(unknown)?;
        match change {
            NodeChange::Drain | NodeChange::Undrain => {
                let draining = change == NodeChange::Drain;
                Ok(std::mem::replace(&mut node.draining, draining) != draining)
            }
            NodeChange::Remove => remove(map, id).map(|()| true),
        }
    })
    .await?;
    Ok(())
}

fn remove(map: &mut ShardMap, id: NodeId) -> Result<(), FsError> {
    for shard in &mut map.shards {
        shard.replicas.retain(|node| *node != id);
        if shard.replicas.is_empty() {
            return Err(only_replica(id, shard.id));
        }
        shard.leader = shard.leader.filter(|leader| *leader != id);
    }
    map.nodes.retain(|node| node.id != id);
    Ok(())
}

fn only_replica(node: NodeId, shard: ShardId) -> FsError {
    let why = format!("node {node} has the only replica of shard {shard}; add nodes and drain it first");
    refused(Errno::EBUSY, &why)
}

/// Hands leadership of a shard to another node.
pub(super) async fn transfer(here: &Replicas, shard: ShardId, to: NodeId) -> Result<(), FsError> {
    let shard = match here.led(shard) {
        Ok(led) => led,
        Err(error) if shard == ShardId(0) || here.cluster.map()?.shard(shard).is_none() => return Err(error),
        // The leader of shard 0 forwards the request to this shard's leader.
        Err(_) => {
            // Clients route this request by shard 0, so a redirect must name that shard's leader.
            here.led(ShardId(0))?;
            return here.ask_shard(shard, TransferShard { shard, to }).await;
        }
    };
    if !shard.group.members().contains_key(&to) {
        return Err(refused(Errno::EINVAL, &format!("node {to} has no replica of shard {}", shard.id)));
    }
    let held = here.list_of(to).await.unwrap_or_default();
    if !members::voting(&held, to, shard.id).is_some_and(|replica| replica.working) {
        let why = format!("node {to} does not answer, or cannot lead shard {} yet; see `pando status`", shard.id);
        return Err(refused(Errno::EAGAIN, &why));
    }
    shard.group.transfer(to).await.map_err(|e| FsError::unavailable(e.to_string()))?;
    Ok(())
}

/// Assigns about half of a shard to a new shard in the map. The shard's leader then applies the
/// split.
pub(crate) async fn split(here: &Replicas, shard: ShardId) -> Result<ShardMap, FsError> {
    let root = here.led(ShardId(0))?;
    if here.cluster.map()?.shard(shard).is_none() {
        return Err(unknown_shard(shard));
    }
    let slots = match here.led(shard) {
        Ok(_) => half_of(here, shard).await?,
        Err(_) => here.ask_shard(shard, ChooseHalf { shard }).await?,
    };
    let map = change_map(here, &root, |map| {
        let whole = || refused(Errno::EINVAL, &format!("shard {shard} has nothing that it could hand over"));
        if map.shards.len() >= SHARDS_MAX {
            return Err(refused(Errno::ENOSPC, &format!("there are {SHARDS_MAX} shards already")));
        }
        map.split(shard, &slots).ok_or_else(whole).map(|_| true)
    });
    let map = map.await?;
    info!(%shard, "a shard is split");
    Ok(map)
}

/// Marks a directory for fragmentation before it becomes hot.
pub(super) fn fragment(here: &Replicas, directory: InodeId) -> Result<(), FsError> {
    let map = here.cluster.map()?;
    if map.shards.len() < 2 {
        let why = "there is one shard, over which nothing can be spread; `pando shard split 0` makes another";
        return Err(refused(Errno::EINVAL, why));
    }
    let shard = map.shard_of(directory.slot()).ok_or_else(|| FsError::bug("the shard map has a gap"))?;
    here.led(shard.id)?.crowds.is_large(directory);
    Ok(())
}

pub(super) async fn half_of(here: &Replicas, shard: ShardId) -> Result<Vec<(SlotId, SlotId)>, FsError> {
    let shard = here.led(shard)?;
    let half = shard.read(|view| pando_engine::read::half(view, shard.id, SPREAD_LAST)).await?;
    Ok(half.runs().to_vec())
}

/// Assigns a replica to another node in the map. The shard's leader then moves it.
pub(super) async fn move_replica(here: &Replicas, shard: ShardId, from: NodeId, to: NodeId) -> Result<(), FsError> {
    let root = here.led(ShardId(0))?;
    change_map(here, &root, |map| {
        let fit = map.node(to).is_some_and(|node| !node.draining);
        let moved = map.shards.iter_mut().find(|s| s.id == shard).ok_or_else(|| unknown_shard(shard))?;
        if !fit {
            return Err(refused(
                Errno::EINVAL,
                &format!("node {to} is not there or is draining; see `pando node list`"),
            ));
        }
        if !moved.replicas.contains(&from) || moved.replicas.contains(&to) {
            let why = format!(
                "shard {shard} has replicas on nodes {}; move one of them to another node",
                list(&moved.replicas)
            );
            return Err(refused(Errno::EINVAL, &why));
        }
        moved.replicas.retain(|node| *node != from);
        moved.replicas.push(to);
        moved.replicas.sort();
        Ok(true)
    })
    .await?;
    Ok(())
}

fn unknown_shard(shard: ShardId) -> FsError {
    refused(Errno::ENOENT, &format!("there is no shard {shard}; `pando shard list` shows those there are"))
}

/// Applies `change` to the current map and commits the result, retrying on conflicts. `change`
/// returns whether it has changed the map.
async fn change_map(
    here: &Replicas,
    root: &Arc<Shard>,
    mut change: impl FnMut(&mut ShardMap) -> Result<bool, FsError>,
) -> Result<ShardMap, FsError> {
    for _ in 0..TRIES {
        let present = root.read(|view| pando_engine::read::shard_map(view)).await?;
        let mut map = present.ok_or_else(|| FsError::unavailable("the cluster is being founded"))?;
        if !change(&mut map)? {
            return Ok(map);
        }
        map.epoch = MapEpoch(map.epoch.0 + 1);
        map.validate().map_err(|why| refused(Errno::EINVAL, &why))?;
        if mover::set_map(root, map.clone()).await? {
            here.cluster.adopt(map.clone());
            return Ok(map);
        }
    }
    Err(FsError::unavailable("the shard map is being changed by others"))
}

/// Asks every node for the status of its replicas.
async fn nodes(here: &Replicas, map: &ShardMap) -> Vec<NodeStatus> {
    let asked =
        map.nodes.iter().map(|node| async move { NodeStatus { id: node.id, replicas: here.list_of(node.id).await } });
    futures::future::join_all(asked).await
}

/// Returns a message for each problem of a node or shard.
pub(crate) fn problems(map: &ShardMap, nodes: &[NodeStatus]) -> Vec<String> {
    let mut problems = outage::silent_nodes(map, nodes);
    let is_short = |node: &&NodeStatus| node.replicas.iter().flatten().any(|replica| replica.short_of_room);
    for node in nodes.iter().filter(is_short) {
        problems.push(format!("the disk of node {} is nearly full; delete files, or give it a larger one", node.id));
    }
    for shard in &map.shards {
        let of = |node: &'_ NodeStatus| -> Option<Replica> {
            node.replicas.as_ref()?.iter().find(|r| r.shard == shard.id).cloned()
        };
        let found: Vec<(NodeId, Replica)> = nodes.iter().filter_map(|n| Some((n.id, of(n)?))).collect();
        let failed = found.iter().filter(|(_, replica)| !replica.working);
        problems.extend(failed.map(|(id, _)| {
            format!(
                "the replica of shard {} on node {id} has failed; its log says why, restart it once that is mended",
                shard.id
            )
        }));
        let lost = without_log(shard.id, nodes);
        problems.extend(lost.iter().map(|id| {
            format!(
                "node {id} lacks its log of shard {} and does not vote; a majority of the others rebuilds it",
                shard.id
            )
        }));
        let works = |id: &NodeId| found.iter().any(|(node, replica)| node == id && replica.working);
        let up = shard.replicas.iter().filter(|id| works(id) && !lost.contains(id)).count();
        let (all, wanted) = (shard.replicas.len(), usize::from(map.replicas));
        if up < all && all > 1 {
            let fate = if up * 2 > all { "it works on" } else { "it takes no changes" };
            problems.push(format!("shard {} has {up} of its {all} replicas, {fate}", shard.id));
        }
        if all < wanted && map.nodes.len() > 1 {
            problems.push(format!(
                "shard {} has {all} replica{} instead of {wanted}; add nodes with `pando node add`",
                shard.id,
                if all == 1 { "" } else { "s" }
            ));
        }
        if let Some(leader) = leader_of(shard.id, nodes).filter(|leader| leader.voters != shard.replicas) {
            let (from, to) = (list(&leader.voters), list(&shard.replicas));
            problems.push(format!("shard {} is moving from nodes {from} to nodes {to}", shard.id));
        }
        problems.extend(planner::shared_domain(map, shard));
    }
    for node in map.nodes.iter().filter(|node| node.draining) {
        let held = map.shards.iter().filter(|shard| {
            // The map changes before the replicas do.
            let votes = |leader: &Replica| leader.voters.contains(&node.id);
            shard.replicas.contains(&node.id) || leader_of(shard.id, nodes).is_none_or(votes)
        });
        let held = held.count();
        problems.push(match held {
            0 => format!("node {0} is drained and can be switched off and removed (`pando node remove {0}`)", node.id),
            1 => format!("node {} is draining, 1 replica is still on it", node.id),
            held => format!("node {} is draining, {held} replicas are still on it", node.id),
        });
    }
    problems
}

/// The voters of a shard that answer, and have no replica that votes.
pub(crate) fn without_log(shard: ShardId, nodes: &[NodeStatus]) -> Vec<NodeId> {
    let all = nodes.iter().flat_map(|node| node.replicas.iter().flatten());
    let Some(newest) = all.filter(|replica| replica.shard == shard).max_by_key(|r| (r.applied, r.voters.len())) else {
        return Vec::new();
    };
    let is_lost =
        |node: &&NodeStatus| node.replicas.as_ref().is_some_and(|held| members::voting(held, node.id, shard).is_none());
    nodes.iter().filter(is_lost).map(|node| node.id).filter(|id| newest.voters.contains(id)).collect()
}

/// The replica that reports itself as the shard's leader.
fn leader_of(shard: ShardId, nodes: &[NodeStatus]) -> Option<&Replica> {
    nodes.iter().find_map(|node| {
        let mut held = node.replicas.iter().flatten();
        held.find(|replica| replica.shard == shard && replica.leader == Some(node.id))
    })
}

fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

fn refused(errno: Errno, why: &str) -> FsError {
    FsError { kind: ErrorKind::User, errno, detail: why.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::request::Secret;
    use pando_types::shard_map::Labels;

    fn join(node: Option<u64>, address: &str) -> Join {
        Join {
            token: Secret("t".into()),
            node: node.map(NodeId),
            address: address.into(),
            labels: Labels::default(),
            object_store: String::new(),
        }
    }

    #[test]
    fn a_new_node_gets_a_new_id_and_asking_again_is_harmless() {
        let mut map = ShardMap::single(NodeId(1), "a:1".into());
        assert_eq!(admit(&mut map, &join(None, "b:1"), &[]).unwrap(), (NodeId(2), true));
        assert_eq!(admit(&mut map, &join(None, "b:1"), &[]).unwrap(), (NodeId(2), false));
        assert_eq!(admit(&mut map, &join(None, "c:1"), &[]).unwrap(), (NodeId(3), true));
        assert!(
            admit(&mut map, &join(None, "b:1"), &[NodeId(2)]).is_err(),
            "a voter that has lost its log is another node"
        );
        remove(&mut map, NodeId(3)).unwrap();
        assert_eq!(admit(&mut map, &join(None, "c:1"), &[]).unwrap(), (NodeId(4), true), "ids are not used again");
        assert_eq!(map.validate(), Ok(()));
    }

    #[test]
    fn what_would_confuse_nodes_is_refused() {
        let mut map = ShardMap::single(NodeId(1), "a:1".into());
        let error = admit(&mut map, &join(None, "a:1"), &[]).unwrap_err();
        assert!(error.detail.contains("already a member at a:1"), "{}", error.detail);
        let error = admit(&mut map, &join(Some(7), "b:1"), &[]).unwrap_err();
        assert!(error.detail.contains("node 7 was removed"), "{}", error.detail);
        assert!(remove(&mut map, NodeId(1)).unwrap_err().detail.contains("only replica"));
        assert_eq!(admit(&mut map, &join(Some(1), "z:9"), &[]).unwrap(), (NodeId(1), true), "it has moved");
        assert_eq!(admit(&mut map, &join(Some(1), "z:9"), &[]).unwrap(), (NodeId(1), false));
    }

    #[test]
    fn the_status_says_what_is_wrong() {
        let mut map = ShardMap::single(NodeId(1), "a:1".into());
        admit(&mut map, &join(None, "b:1"), &[]).unwrap();
        admit(&mut map, &join(None, "c:1"), &[]).unwrap();
        map.shards[0].replicas = vec![NodeId(1), NodeId(2), NodeId(3)];
        let voters = map.shards[0].replicas.clone();
        let replica = Replica {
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
            found[0].contains("node 3 at c:1 does not answer") && found[1].contains("2 of its 3 replicas, it works on")
        );
        let found = problems(&map, &[node(1, true), node(2, false), node(3, false)]);
        assert!(found[2].contains("it takes no changes"), "{found:?}");
        let full = Replica { short_of_room: true, ..replica.clone() };
        let full = NodeStatus { id: NodeId(2), replicas: Some(vec![full]) };
        assert!(problems(&map, &[node(1, true), full, node(3, true)])[0].contains("disk of node 2 is nearly full"));
        let halted = Replica { working: false, ..replica.clone() };
        let halted = NodeStatus { id: NodeId(3), replicas: Some(vec![halted]) };
        let found = problems(&map, &[node(1, true), node(2, true), halted]);
        assert!(found[0].contains("node 3 has failed") && found[1].contains("2 of its 3"), "{found:?}");
        let empty = Replica { voters: Vec::new(), applied: 0, ..replica.clone() };
        let found =
            problems(&map, &[node(1, true), node(2, true), NodeStatus { id: NodeId(3), replicas: Some(vec![empty]) }]);
        assert!(found[0].contains("node 3 lacks its log") && found[1].contains("2 of its 3"), "{found:?}");
        map.shards[0].replicas.pop();
        let found = problems(&map, &[node(1, true), node(2, true), node(3, true)]);
        assert!(found.iter().any(|p| p.contains("is moving from nodes 1, 2, 3 to nodes 1, 2")), "{found:?}");
    }
}
