//! Adds, drains and removes nodes in the shard map. Runs on the leader of shard 0.
//!
//! Not here: moving replicas afterwards (`mover.rs`), the joining node's side (`server/join.rs`).

use pando_types::request::{Join, Joined, NodeChange, NodeStatus};
use pando_types::shard_map::{Node, ShardMap};
use pando_types::{Errno, FsError, NodeId, RaftId, Release, ShardId};
use tracing::{info, warn};

use super::map::{change_map, refused};
use super::voters::leader_of;
use crate::cluster::level::too_old;
use crate::node::LocalNode;

/// Adds a node to the map, or updates the address and labels of a known node.
pub(crate) async fn join(node: &LocalNode, release: Release, join: Join) -> Result<Joined, FsError> {
    if !join.token.is(&node.cluster.token) {
        return Err(refused(Errno::EACCES, "the token is not that of this cluster; `pando node token` prints it"));
    }
    let (level, mount) = (node.cluster.level.present(), node.cluster.mount_info()?);
    if join.level_max < level {
        let why = too_old(release, join.level_max, level);
        warn!(address = join.address, "a node cannot join: {why}");
        return Err(refused(Errno::EPROTO, &why));
    }
    let store = &mount.object_store;
    if !join.object_store.is_empty() && join.object_store != *store {
        let why =
            format!("its files are stored in {store}, but {} is configured; leave object_store out", join.object_store);
        return Err(refused(Errno::EINVAL, &why));
    }
    let root = node.leading_replica(ShardId(0))?;
    remove_predecessor(node, &join).await?;
    let voters = voters(node, &join).await?;
    let mut id = NodeId(0);
    let map = change_map(node, &root, |map| {
        let (node, changed) = admit(map, &join, &voters)?;
        id = node;
        Ok(changed)
    })
    .await?;
    info!(node = %id, address = join.address, "a node is a member");
    Ok(Joined { node: id, mount, map, level })
}

/// Removes the member whose address a new node has, if that node may replace it.
async fn remove_predecessor(node: &LocalNode, join: &Join) -> Result<(), FsError> {
    if !join.may_replace || join.node.is_some() {
        return Ok(());
    }
    let map = node.cluster.map()?;
    let Some(old) = map.nodes.iter().find(|member| member.address == join.address) else { return Ok(()) };
    // The new node answers only that it is starting. So a member that answers is another process.
    if node.replica_statuses_of(old.id).await.is_some() {
        return Ok(());
    }
    change_node(node, old.id, NodeChange::Remove).await?;
    warn!(node = %old.id, address = join.address, "removed a node, because a new one with no data has its address");
    Ok(())
}

/// The voters of all shards, according to the nodes that answer. They are needed, and fetched, only
/// if a node without an id joins from the address of a known node.
async fn voters(node: &LocalNode, join: &Join) -> Result<Vec<NodeId>, FsError> {
    let map = node.cluster.map()?;
    let is_known = join.node.is_none() && map.nodes.iter().any(|node| node.address == join.address);
    if !is_known {
        return Ok(Vec::new());
    }
    let nodes = nodes(node, &map).await;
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
            return Err(refused(Errno::ENOSPC, "this cluster has used all node ids; no more nodes can join"));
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
pub(crate) async fn change_node(node: &LocalNode, id: NodeId, change: NodeChange) -> Result<(), FsError> {
    let root = node.leading_replica(ShardId(0))?;
    if change == NodeChange::Remove {
        let map = node.cluster.map()?;
        let nodes = nodes(node, &map).await;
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
            require_majority_without(id, shard.id, &known.voters, &nodes)?;
        }
    }
    change_map(node, &root, |map| {
        let unknown = || refused(Errno::ENOENT, &format!("there is no node {id}; see `pando node list`"));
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

/// Fails if a shard would stop when the node `id` is switched off. `nodes` are all members.
fn require_majority_without(
    id: NodeId,
    shard: ShardId,
    voters: &[NodeId],
    nodes: &[NodeStatus],
) -> Result<(), FsError> {
    let member = |voter: NodeId| nodes.iter().find(|node| node.id == voter);
    let is_up = |voter: NodeId| member(voter).is_some_and(|node| node.replicas.is_some());
    if !voters.contains(&id) || !is_up(id) {
        return Ok(());
    }
    let others = voters.iter().copied().filter(|voter| *voter != id);
    let (up, down): (Vec<NodeId>, Vec<NodeId>) = others.partition(|voter| is_up(*voter));
    if up.len() > down.len() {
        return Ok(());
    }
    Err(match down.into_iter().find(|voter| member(*voter).is_some()) {
        Some(silent) => {
            let fact = format!("shard {shard} needs node {id} for its majority, because node {silent} does not answer");
            refused(Errno::EBUSY, &format!("{fact}; start or remove node {silent} first"))
        }
        None => FsError::unavailable(format!("shard {shard} still has the replica of a removed node")),
    })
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

/// Asks every node for the status of its replicas.
async fn nodes(node: &LocalNode, map: &ShardMap) -> Vec<NodeStatus> {
    let asked = map
        .nodes
        .iter()
        .map(|other| async move { NodeStatus { id: other.id, replicas: node.replica_statuses_of(other.id).await } });
    futures::future::join_all(asked).await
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
            level_max: pando_types::FeatureLevel::NEWEST,
            may_replace: false,
        }
    }

    #[test]
    fn join_assigns_a_new_id_and_is_idempotent() {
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
    fn node_that_the_majority_needs_is_not_removed() {
        let check = |id, voters: u64, members: u64, down: &[u64]| {
            let status = |id| NodeStatus { id: NodeId(id), replicas: (!down.contains(&id)).then(Vec::new) };
            let nodes = Vec::from_iter((1..=members).map(status));
            require_majority_without(NodeId(id), ShardId(0), &Vec::from_iter((1..=voters).map(NodeId)), &nodes)
        };
        assert_eq!(check(2, 2, 2, &[]), Ok(()));
        assert_eq!(check(3, 3, 3, &[3]), Ok(()));
        assert_eq!(check(3, 3, 3, &[2, 3]), Ok(()), "a node that is down helps no majority");
        assert_eq!(check(4, 3, 4, &[3]), Ok(()), "it has no vote");
        assert_eq!(check(2, 5, 5, &[5]), Ok(()));
        assert_eq!(check(2, 5, 5, &[4, 5]).unwrap_err().errno, Errno::EBUSY);
        assert!(check(2, 3, 3, &[3]).unwrap_err().detail.ends_with("start or remove node 3 first"));
        assert_eq!(check(2, 3, 2, &[]).unwrap_err().kind, pando_types::ErrorKind::Unavailable);
    }

    #[test]
    fn taken_address_removed_node_and_removal_of_the_only_replica_are_refused() {
        let mut map = ShardMap::single(NodeId(1), "a:1".into());
        let error = admit(&mut map, &join(None, "a:1"), &[]).unwrap_err();
        assert!(error.detail.contains("already a member at a:1"), "{}", error.detail);
        let error = admit(&mut map, &join(Some(7), "b:1"), &[]).unwrap_err();
        assert!(error.detail.contains("node 7 was removed"), "{}", error.detail);
        assert!(remove(&mut map, NodeId(1)).unwrap_err().detail.contains("only replica"));
        assert_eq!(admit(&mut map, &join(Some(1), "z:9"), &[]).unwrap(), (NodeId(1), true), "it has moved");
        assert_eq!(admit(&mut map, &join(Some(1), "z:9"), &[]).unwrap(), (NodeId(1), false));
    }
}
