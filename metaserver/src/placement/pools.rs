//! Gives a tenant shards of its own, on the nodes of a pool. Runs on the leader of shard 0.
//!
//! Not here: moving those shards (`planner.rs`), keeping new directories in them (`slots.rs`).

use pando_engine::keys::slots::Slots;
use pando_types::placement::ShardReservation;
use pando_types::request::ReserveShards;
use pando_types::shard_map::ShardMap;
use pando_types::slot_blocks::{private_block, private_block_of};
use pando_types::{Errno, FsError, InodeId, ShardId, SlotId};

use super::map::{change_map, refused};
use super::settings::require_level;
use crate::node::LocalNode;

/// Returns the slots of a block that no tree uses.
pub(crate) async fn take_block(node: &LocalNode, pool: String) -> Result<Vec<(SlotId, SlotId)>, FsError> {
    let root = node.leading_replica(ShardId(0))?;
    require_level(node, "a pool")?;
    let mut slots = Vec::new();
    change_map(node, &root, |map| {
        require_nodes(map, &pool)?;
        let block = private_block(map.placement.private_blocks);
        let block = block.ok_or_else(|| refused(Errno::ENOSPC, "create this tenant first, and then set its pool"))?;
        map.placement.private_blocks += 1;
        slots = vec![block];
        Ok(true)
    })
    .await?;
    Ok(slots)
}

fn require_nodes(map: &ShardMap, pool: &str) -> Result<(), FsError> {
    if pool.is_empty() || !map.nodes.iter().any(|node| node.labels.pool == pool) {
        return Err(refused(Errno::ENOENT, "no node is in this pool; start servers with `--pool NAME` first"));
    }
    Ok(())
}

/// Answers a [`ReserveShards`].
pub(crate) async fn reserve(node: &LocalNode, request: ReserveShards) -> Result<Option<u64>, FsError> {
    let replica = node.leading_replica(ShardId(0))?;
    require_level(node, "a pool")?;
    let root = request.root.slot();
    let Some(pool) = request.pool else {
        return change_map(node, &replica, |map| Ok(release(map, root))).await.map(|_| None);
    };
    let reach = node.reach(&[root]).await?.filter(|reach| !reach.directories.contains(&InodeId::ROOT.slot()));
    let reach = reach.ok_or_else(shared)?;
    let slots = Slots::of(reach.directories.iter().map(|slot| (*slot, *slot)).chain(private_block_of(root)));
    let reservation = ShardReservation { root, pool };
    change_map(node, &replica, |map| assign(map, &slots, &reservation).map(|()| true)).await?;
    Ok(Some(reach.inodes))
}

fn shared() -> FsError {
    let why = "this tree cannot be separated from others; create a new tenant with --pool, and copy the files";
    refused(Errno::EINVAL, why)
}

/// Returns whether the tree had shards of its own.
fn release(map: &mut ShardMap, root: SlotId) -> bool {
    let before = map.placement.reserved.len();
    map.placement.reserved.retain(|_, reservation| reservation.root != root);
    map.placement.reserved.len() < before
}

/// Splits the slots off their shards. The parts merge later, like all small shards.
fn assign(map: &mut ShardMap, slots: &Slots, reservation: &ShardReservation) -> Result<(), FsError> {
    require_nodes(map, &reservation.pool)?;
    for id in Vec::from_iter(map.shards.iter().map(|shard| shard.id)) {
        let owner = map.placement.reserved.get(&id).map(|other| other.root);
        let own = if owner == Some(reservation.root) {
            id
        } else if Slots::of(map.slots_of(id)).intersection(slots).is_empty() {
            continue;
        } else if owner.is_some() {
            return Err(shared());
        } else {
            map.split(id, slots.runs()).unwrap_or(id)
        };
        map.placement.merging.retain(|pair| !pair.contains(&own));
        map.placement.reserved.insert(own, reservation.clone());
    }
    Ok(())
}

/// For the status: the pools that have too few nodes for their shards.
pub(crate) fn problems(map: &ShardMap) -> Vec<String> {
    let mut pools = Vec::from_iter(map.placement.reserved.values().map(|reservation| &reservation.pool));
    pools.sort_unstable();
    pools.dedup();
    let size = |pool: &String| map.nodes.iter().filter(|node| node.labels.pool == *pool && !node.draining).count();
    pools.retain(|pool| size(pool) < usize::from(map.replicas));
    let sentence = |pool| format!("pool {pool} has fewer than {} nodes, so its shards also use others", map.replicas);
    pools.into_iter().map(sentence).collect()
}
