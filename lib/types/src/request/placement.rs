//! The requests with which a cluster changes its shards, and finds those that a tree needs.

use serde::{Deserialize, Serialize};

use crate::epoch::MapEpoch;
use crate::ids::{InodeId, ShardId, SlotId};
use crate::placement::PlacementChange;
use crate::shard_map::ShardMap;
use crate::snapshot::Snapshot;

/// Changes settings of the cluster. The answer is the map, also if there is no change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigurePlacement {
    pub changes: Vec<PlacementChange>,
}

/// Starts to replace two shards by one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergeShards {
    pub shards: [ShardId; 2],
}

/// Asks how many nodes each pool needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadAdvice;

/// Takes an unused block of slots, for a tenant that is to live on the nodes of a pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakePrivateBlock {
    pub pool: String,
}

/// Gives a tree shards of its own on the nodes of a pool. The answer is the number of inodes in
/// them. Without a pool, the tree's shards become ordinary ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReserveShards {
    pub root: InodeId,
    pub pool: Option<String>,
}

/// Gives a node the newest map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnnounceMap {
    pub map: Box<ShardMap>,
}

/// Has a node make its frozen replicas durable. The answer is the id of the first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmFrozen {
    pub shards: [ShardId; 2],
    pub epoch: MapEpoch,
}

/// Asks the leader of shard 0 for a map after `epoch`. That ends a merge that has not happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndEpoch {
    pub epoch: MapEpoch,
}

/// Asks the leader of shard 0 whether all clients can follow a merge. It fails otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckClients;

/// Asks a node about how much of its disk each shard takes that it leads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadShardSizes;

/// Asks a node whether it is fit to lead shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckFitness {
    /// The disk of its log does not hang.
    Disk,
    /// Also, it does not know that it has lost the object store.
    KnownFaults,
    /// Also, it tries the store now.
    Store,
}

/// What the two parts of a split should share.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SplitGoal {
    /// The files and the room for new directories, as evenly as possible.
    #[default]
    Spread,
    /// The state. No slots are chosen if one part would have nearly all of it.
    Size,
    /// Likewise, the requests.
    Load,
}

/// Reads to which slots some slots of a shard lead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadSlotLinks {
    pub shard: ShardId,
    pub slots: Vec<SlotId>,
}

/// Asks a shard for the cross-shard changes of which a snapshot could have only a part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadOverdue {
    pub shard: ShardId,
}

/// Follows the parents that directories had in snapshots, for as long as they are in the shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TracePast {
    pub shard: ShardId,
    /// At most [`crate::limits::FILES_PER_SEARCH_MAX`].
    pub directories: Vec<(Snapshot, InodeId)>,
}

/// Where a directory was, relative to the tree of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PastPlace {
    Inside,
    Outside,
    /// Wherever this directory of another shard was.
    Below(InodeId),
}
