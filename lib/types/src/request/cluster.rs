//! An administrator's requests: checks, garbage collection, and changes of nodes and shards.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::access::{EvictSession, ListRevoked, ListSessions, SessionReport, SetRevoked};
use super::backup::{AcceptRestore, MakeRestorePoint, PinRestorePoints, SetBackup};
use super::checks::{
    CheckSegments, CheckedSegments, FindCrossingLinks, FindSegmentUsers, FoundFiles, ListCutOffSnapshots,
};
use super::keys::{AccessKeyReport, CreateAccessKey, FindAccessKey, ListAccessKeys, RevokeAccessKey};
use super::placement::{ConfigurePlacement, MergeShards, ReadAdvice, ReserveShards, TakePrivateBlock};
use super::{ChangeProject, RecountProjects};
use crate::attr::Timestamp;
use crate::backup::RestorePoint;
use crate::comparison::Comparison;
use crate::ids::{InodeId, NodeId, ShardId, SlotId};
use crate::level::FeatureLevel;
use crate::mount_summary::{MountOverview, ReadMountOverview};
use crate::placement::PoolAdvice;
use crate::project::{ClusterActivity, ProjectId, Recount};
use crate::shard_map::ShardMap;
use crate::snapshot::NamedSnapshot;
use crate::withdrawn::CertificateId;

request_group! {
    /// A request that needs the role of an administrator.
    Cluster(ClusterRequest) {
        RunFsck => FsckReport,
        CompareReplicas => Comparison,
        CollectGarbage => Collected,
        ChangeNode => (),
        TransferShard => (),
        SplitShard => ShardMap,
        MoveReplica => (),
        FragmentDirectory => (),
        RaiseLevel => FeatureLevel,
        MoveStore => StoreCheck,
        ChangeProject => (),
        RecountProjects => BTreeMap<ProjectId, Recount>,
        ReadActivity => Box<ClusterActivity>,
        ListSessions => Vec<SessionReport>,
        EvictSession => (),
        SetRevoked => (),
        ListRevoked => Vec<(CertificateId, Timestamp)>,
        CreateAccessKey => Box<AccessKeyReport>,
        FindAccessKey => Box<AccessKeyReport>,
        ListAccessKeys => Vec<AccessKeyReport>,
        RevokeAccessKey => (),
        CheckSegments => CheckedSegments,
        FindSegmentUsers => FoundFiles,
        FindCrossingLinks => FoundFiles,
        ListCutOffSnapshots => Vec<NamedSnapshot>,
        MakeRestorePoint => RestorePoint,
        AcceptRestore => bool,
        PinRestorePoints => (),
        ConfigurePlacement => ShardMap,
        MergeShards => (),
        ReadAdvice => Vec<PoolAdvice>,
        TakePrivateBlock => Vec<(SlotId, SlotId)>,
        ReserveShards => Option<u64>,
        ReadMountOverview => MountOverview,
        ForgetSilentClients => (),
        SetBackup => ShardMap,
    }
}

/// Checks every invariant of a shard's state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunFsck {
    pub shard: ShardId,
}

/// Compares the digests of a shard's replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompareReplicas {
    pub shard: ShardId,
}

/// Collects a shard's orphans and dead segments. Shard 0 also collects all leaked segments.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CollectGarbage {
    pub shard: ShardId,
}

/// Declares the clients of a shard's expired sessions dead, so that their data becomes garbage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForgetSilentClients {
    pub shard: ShardId,
}

/// Drains, undrains or removes a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeNode {
    pub node: NodeId,
    pub change: NodeChange,
}

/// Starts to transfer the leadership of a shard to another of its replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferShard {
    pub shard: ShardId,
    pub to: NodeId,
}

/// Starts to move about half of a shard to a new shard. The answer is the map with the new shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitShard {
    pub shard: ShardId,
}

/// Starts to move a replica of a shard to another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveReplica {
    pub shard: ShardId,
    pub from: NodeId,
    pub to: NodeId,
}

/// Starts to spread the names of a directory over shards, whatever its size.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FragmentDirectory {
    pub directory: InodeId,
}

/// Raises the cluster's feature level to the highest that all nodes know. The answer is that level.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaiseLevel;

/// Makes the cluster use another object store, if that store has all of its segments.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveStore {
    /// `file:///DIRECTORY`, or a bucket's URL.
    pub url: String,
    pub s3_endpoint: Option<String>,
}

/// Counts the work of all shards for [`crate::limits::ACTIVITY_SAMPLE_MS`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadActivity;

/// The segments that a [`MoveStore`] has found in the new store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StoreCheck {
    pub segments: u64,
    /// The sum of their data lengths.
    pub bytes: u64,
}

/// The action of a [`ChangeNode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeChange {
    /// Move the node's replicas to other nodes.
    Drain,
    /// Allow replicas on the node again.
    Undrain,
    /// Remove the node from the cluster permanently.
    Remove,
}

/// The findings of fsck.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FsckReport {
    /// The number of inodes checked.
    pub inodes: u64,
    /// One sentence for each broken invariant, at most 1,000.
    pub problems: Vec<String>,
    /// Orphans that wait to be reclaimed. They are not a problem.
    pub orphans: u64,
    /// Dead segments waiting to be deleted.
    pub dead_segments: u64,
    /// This shard's names of inodes in other shards. Summed over all shards, it equals
    /// `links_from_others`.
    pub names_of_others: Links,
    /// The links of this shard's inodes from names in other shards.
    pub links_from_others: Links,
}

/// A summary of a set of links between shards. Equal sets have equal summaries, and different sets
/// almost certainly do not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Links {
    pub count: u64,
    /// The sum of the hashes of the links.
    pub digest: u64,
}

impl Links {
    /// Adds the link from `directory` to `inode`. The hash is the finalizer of SplitMix64.
    pub fn add(&mut self, inode: InodeId, directory: InodeId) {
        let mix = |mut z: u64| {
            z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            z ^ (z >> 31)
        };
        self.count += 1;
        self.digest = self.digest.wrapping_add(mix(mix(inode.0).wrapping_add(directory.0)));
    }

    /// The summary of both sets.
    pub fn and(self, other: Links) -> Links {
        Links { count: self.count + other.count, digest: self.digest.wrapping_add(other.digest) }
    }
}

/// The result of a garbage collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Collected {
    /// Orphaned inodes removed.
    pub orphans: u64,
    /// Deleted segments that had lost their last reference.
    pub dead_segments: u64,
    /// Deleted segments that never had a reference, because their client died before its commit.
    pub leaked_segments: u64,
    /// The number of objects checked in the store.
    pub objects: u64,
}
