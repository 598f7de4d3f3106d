//! The part of the shard map by which a cluster heals, grows and shrinks.
//!
//! Not here: the decisions (the metaserver's `placement/`).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::epoch::MapEpoch;
use crate::ids::{NodeId, ShardId, SlotId};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub settings: PlacementSettings,
    /// Pairs of shards that are to merge. The second moves to the nodes of the first.
    pub merging: Vec<[ShardId; 2]>,
    /// The shards that merges have made, at least until all their replicas run.
    pub merged: BTreeMap<ShardId, MergeOrigin>,
    /// The shards that hold one tenant.
    pub reserved: BTreeMap<ShardId, ShardReservation>,
    /// The number of [private blocks](crate::slot_blocks) that have been given out.
    pub private_blocks: u32,
}

/// What a node needs to make a shard of its two frozen replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergeOrigin {
    pub sources: [ShardId; 2],
    /// The map under which the sources were frozen.
    pub frozen_in: MapEpoch,
    /// The first applied mark, which names the members.
    pub mark: Vec<u8>,
}

/// Tenants can read the map, so this does not name one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ShardReservation {
    /// The slot of the tenant's root.
    pub root: SlotId,
    /// The label of the nodes that hold the shard.
    pub pool: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementSettings {
    /// A node that is silent for this long loses its replicas. `None` means never.
    pub heal_after_seconds: Option<u32>,
    /// No node loses its replicas before this time, in seconds since 1970.
    pub maintenance_end: Option<i64>,
    /// Shards and directories that are small and quiet for this long merge. `None` means never.
    pub merge_after_seconds: Option<u32>,
    pub shards_min: u32,
    /// A shard with more state is split.
    pub shard_bytes: u64,
    /// The requests a second that one node can answer.
    pub node_ops: u32,
    /// The state that one node can hold.
    pub node_bytes: u64,
    /// The bytes a second of all images that one node sends.
    pub move_rate: u64,
}

impl Default for PlacementSettings {
    fn default() -> PlacementSettings {
        PlacementSettings {
            heal_after_seconds: Some(600),
            maintenance_end: None,
            // Longer than the usual time between two checkpoints.
            merge_after_seconds: Some(3600),
            shards_min: 1,
            // Such a shard moves within minutes.
            shard_bytes: 4 << 30,
            node_ops: 50_000,
            node_bytes: 256 << 30,
            move_rate: 100 << 20,
        }
    }
}

/// A new value of one of the [`PlacementSettings`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlacementChange {
    HealAfter(Option<u32>),
    /// The seconds from now on.
    Maintenance(Option<u32>),
    MergeAfter(Option<u32>),
    ShardsMin(u32),
    ShardBytes(u64),
    NodeOps(u32),
    NodeBytes(u64),
    MoveRate(u64),
}

/// How many nodes one pool needs. The nodes without that label have the pool `""`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolAdvice {
    pub pool: String,
    /// The nodes that are neither draining nor dead.
    pub nodes: u32,
    pub needed: u32,
    pub ops_per_second: u64,
    pub needed_for_load: u32,
    /// The state of one replica of each shard.
    pub state_bytes: u64,
    pub needed_for_data: u32,
    /// Whether all shards have reported their figures. If not, no smaller number is advised.
    pub is_complete: bool,
    pub drain: Vec<NodeId>,
    /// The nodes that are drained or dead, and hold nothing.
    pub remove: Vec<NodeId>,
}

impl Placement {
    pub fn is_merging(&self, shard: ShardId) -> bool {
        self.merging.iter().any(|pair| pair.contains(&shard))
    }

    /// The label of the nodes that should hold a shard.
    pub fn pool_of(&self, shard: ShardId) -> &str {
        self.reserved.get(&shard).map_or("", |reservation| &reservation.pool)
    }
}
