//! Refuses commands that need space while a shard's disks are nearly full.
//!
//! A server that cannot write its log cannot delete files either, so the refusal comes while some
//! space is left. Not here: measuring a disk (`node/disk_space.rs`).

use pando_types::{Errno, FsError, NodeId, ShardId};

use crate::node::LocalNode;

/// Fails with ENOSPC unless a majority of the shard's nodes has enough space.
pub(super) fn check(node: &LocalNode, shard: ShardId) -> Result<(), FsError> {
    let (is_own_low, others) = (node.is_low_on_space(), node.nodes_low_on_space.borrow());
    if !is_own_low && others.is_empty() {
        return Ok(());
    }
    let is_low = |id: &&NodeId| if **id == node.id() { is_own_low } else { others.contains(id) };
    let map = node.cluster.map()?;
    let replicas = map.shard(shard).map_or(&[][..], |shard| &shard.replicas);
    match 2 * replicas.iter().filter(is_low).count() >= replicas.len().max(1) {
        true => Err(FsError::user(Errno::ENOSPC)),
        false => Ok(()),
    }
}
