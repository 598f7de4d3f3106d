//! Operations on one shard: transfer its leadership, split it, move a replica.
//!
//! Not here: applying a changed map (`mover.rs`).

use pando_types::limits::SHARDS_MAX;
use pando_types::request::{ChooseHalf, SplitGoal, TransferShard};
use pando_types::shard_map::ShardMap;
use pando_types::{Errno, FsError, NodeId, ShardId, SlotId};
use tracing::info;

use super::map::{change_map, refused};
use super::{cut, voters};
use crate::node::LocalNode;

/// Hands leadership of a shard to another node.
pub(crate) async fn transfer(node: &LocalNode, shard: ShardId, to: NodeId) -> Result<(), FsError> {
    let replica = match node.leading_replica(shard) {
        Ok(replica) => replica,
        Err(_) if node.cluster.map()?.is_retired(shard) => return Err(unknown_shard(shard)),
        Err(error) if shard == ShardId(0) || node.cluster.map()?.shard(shard).is_none() => return Err(error),
        // The leader of shard 0 forwards the request to this shard's leader.
        Err(_) => {
            // Clients route this request by shard 0, so a redirect must name that shard's leader.
            node.leading_replica(ShardId(0))?;
            return node.ask_shard(shard, TransferShard { shard, to }).await;
        }
    };
    if !replica.group.members().contains_key(&to) {
        return Err(refused(Errno::EINVAL, &format!("node {to} has no replica of shard {shard}")));
    }
    let held = node.replica_statuses_of(to).await.unwrap_or_default();
    if !voters::voting(&held, to, shard).is_some_and(|replica| replica.working) {
        let why = format!("node {to} does not answer, or cannot lead shard {shard} yet; see `pando status`");
        return Err(refused(Errno::EAGAIN, &why));
    }
    replica.group.transfer(to).await.map_err(|e| FsError::unavailable(e.to_string()))?;
    Ok(())
}

/// Assigns about half of a shard to a new shard in the map. The shard's leader then applies the
/// split.
pub(crate) async fn split(node: &LocalNode, shard: ShardId) -> Result<ShardMap, FsError> {
    let root = node.leading_replica(ShardId(0))?;
    if node.cluster.map()?.shard(shard).is_none() {
        return Err(unknown_shard(shard));
    }
    let slots = ask_for_half(node, shard, SplitGoal::Spread).await?;
    let map = change_map(node, &root, |map| {
        let cannot_split = || refused(Errno::EINVAL, &format!("shard {shard} has no slots that can be split off"));
        if map.shards.len() >= SHARDS_MAX {
            return Err(refused(Errno::ENOSPC, &format!("there are {SHARDS_MAX} shards already")));
        }
        map.split(shard, &slots).ok_or_else(cannot_split).map(|_| true)
    });
    let map = map.await?;
    info!(%shard, "a shard is split");
    Ok(map)
}

pub(super) async fn ask_for_half(
    node: &LocalNode,
    shard: ShardId,
    goal: SplitGoal,
) -> Result<Vec<(SlotId, SlotId)>, FsError> {
    match node.leader(shard) {
        Ok(_) => choose_half(node, ChooseHalf { shard, goal }).await,
        Err(_) => node.ask_shard(shard, ChooseHalf { shard, goal }).await,
    }
}

pub(crate) async fn choose_half(node: &LocalNode, request: ChooseHalf) -> Result<Vec<(SlotId, SlotId)>, FsError> {
    let leader = node.leader(request.shard)?;
    // The split would wait for these changes, and the files of the new shard would wait for it.
    let locks = &leader.replica.summary().locks;
    let awaited = locks.intents().map(|intent| intent.shard).find(|shard| node.is_down(*shard));
    let is_sending = locks.moving().next().is_some() || locks.decided().next().is_some();
    if let Some(down) = awaited.or(node.health().down.first().copied().filter(|_| is_sending)) {
        return Err(FsError::shard_down(down));
    }
    let usages = leader.replica.read(|view| pando_engine::read::slot_usages(view, request.shard)).await?;
    Ok(cut::upper_half(&leader.replica.summary().slots, request.goal, &usages, leader.load.by_slot()).runs().to_vec())
}

/// Assigns a replica to another node in the map. The shard's leader then moves it.
pub(crate) async fn move_replica(node: &LocalNode, shard: ShardId, from: NodeId, to: NodeId) -> Result<(), FsError> {
    let root = node.leading_replica(ShardId(0))?;
    change_map(node, &root, |map| {
        let is_eligible = map.node(to).is_some_and(|node| !node.draining);
        let moved = map.shards.iter_mut().find(|s| s.id == shard).ok_or_else(|| unknown_shard(shard))?;
        if !is_eligible {
            return Err(refused(
                Errno::EINVAL,
                &format!("node {to} does not exist or is draining; see `pando node list`"),
            ));
        }
        if !moved.replicas.contains(&from) || moved.replicas.contains(&to) {
            let why = format!(
                "shard {shard} has replicas on nodes {}; move one of them to another node",
                list_nodes(&moved.replicas)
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

pub(super) fn unknown_shard(shard: ShardId) -> FsError {
    refused(Errno::ENOENT, &format!("there is no shard {shard}; see `pando shard list`"))
}

/// Formats node ids for a message.
pub(crate) fn list_nodes(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}
