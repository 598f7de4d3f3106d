//! Requests about the state of the cluster. They change nothing and show no file.

use serde::{Deserialize, Serialize};

use crate::ids::{SessionId, ShardId};
use crate::report::FullReport;
use crate::shard_map::ShardMap;
use crate::status::{MountInfo, Replica, Status, Totals};

request_group! {
    /// A request that a server without certificates answers for every local user.
    Status(StatusRequest) {
        ReadShardMap => ShardMap,
        ReadMountInfo => MountInfo,
        ReadStatus => Status,
        ReadClusterReport => Box<FullReport>,
        ListReplicas => Vec<Replica>,
        ListStaged => Vec<(SessionId, String)>,
        ReadSnapshotTotals => Totals,
        ListUnstoredSessions => Vec<SessionId>,
    }
}

/// Reads the receiver's shard map, with the leaders that the receiver knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadShardMap;

/// Reads the location of the object store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadMountInfo;

/// Reads the state of the cluster from the leader of shard 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadStatus;

/// Reads the state of the cluster as the receiver sees it. Needs no leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadClusterReport;

/// Lists the replicas on the receiver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListReplicas;

/// Lists the sessions that have segments only on their client's disk, with the folder of each: at
/// most [`crate::limits::STAGED_SESSIONS_MAX`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListStaged;

/// Lists the sessions of [`ListStaged`], and those that may have lost staged segments.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListUnstoredSessions;

/// Reads the number of deleted inodes and stored bytes of a shard that only snapshots keep.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadSnapshotTotals {
    pub shard: ShardId,
}
