//! The state of a cluster as any node can report it, with or without a majority.
//!
//! Not here: collecting it (metaserver), choosing among several nodes' reports (metaclient).
//! These values are sent and never stored.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use serde::{Deserialize, Serialize};

use crate::backup::BackupFigures;
use crate::codec::Since;
use crate::ids::{NodeId, ShardId};
use crate::level::{FeatureLevel, Release};
use crate::problem::Problems;
use crate::shard_map::ShardMap;
use crate::status::{MountInfo, NodeStatus, Replica, Totals};

/// A node's report on itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    pub node: NodeId,
    /// Its program's version.
    pub version: String,
    pub levels: NodeLevels,
    /// The URL of the object store that it gives to mounts.
    pub object_store: String,
    /// [`MountInfo::store_moves`] of the store that it has open, if any.
    pub store_moves: Option<u32>,
    /// The expiry of its certificate in RFC 3339, if it has one.
    pub certificate_end: Option<String>,
    /// Its shard map, if that is newer than the asker's.
    pub newer_map: Option<ShardMap>,
    /// Its replicas.
    pub replicas: Vec<Replica>,
    /// The shards that it leads with the confirmation of a majority.
    pub led: BTreeMap<ShardId, ShardFigures>,
    /// Present if the node leads shard 0.
    pub root: Option<RootFigures>,
    /// If it leads shard 0: the number of sessions of each program version.
    pub client_releases: BTreeMap<Release, u64>,
    /// Problems that only this node can know, a sentence each.
    pub problems: Vec<String>,
    #[serde(with = "Since::<3>")]
    pub backup: BackupFigures,
    /// The code of each of `problems`.
    #[serde(with = "Since::<3>")]
    pub problem_codes: Vec<String>,
    /// The number of damaged files in each shard of `led` that has any.
    #[serde(with = "Since::<4>")]
    pub damaged_files: BTreeMap<ShardId, u64>,
}

/// Sums over one shard, or over all.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ShardFigures {
    /// The live files.
    pub totals: Totals,
    /// The deleted inodes and bytes that only snapshots hold.
    pub snapshots_only: Totals,
}

/// The figures that the leader of shard 0 has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootFigures {
    /// That leader.
    pub leader: NodeId,
    /// Live sessions.
    pub sessions: u64,
    /// Last index applied from its log.
    pub applied: u64,
    /// Its `trim_rate` setting.
    pub trim_rate: u32,
    /// Staging folders with bytes that are not in the object store yet.
    pub staged: Vec<String>,
}

/// One node's report on its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterReport {
    /// The node that has asked the others.
    pub reporter: NodeId,
    /// The cluster's id and object store.
    pub mount: MountInfo,
    /// The newest map of any node that answers. It names confirmed leaders only.
    pub shard_map: ShardMap,
    /// Every node of that map.
    pub nodes: Vec<NodeStatus>,
    /// The program versions of the nodes that answer.
    pub versions: BTreeMap<NodeId, String>,
    /// The expiry of each node's certificate, in RFC 3339.
    pub certificate_ends: BTreeMap<NodeId, String>,
    /// Sums over the shards that have a leader.
    pub figures: ShardFigures,
    /// Present if shard 0 has a leader.
    pub root: Option<RootFigures>,
    /// If shards lack a majority: which nodes are alive, which are not, and what to do.
    pub outage: Option<String>,
    /// All problems, a sentence each; the outage is among them.
    pub problems: Vec<String>,
}

/// A [`ClusterReport`] with the figures that later versions have added. Programs may build or
/// destructure a `ClusterReport`, so that type cannot gain fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FullReport {
    pub cluster: ClusterReport,
    /// The cluster's feature level: the highest that any node has reached.
    pub level: FeatureLevel,
    /// The feature levels of the nodes that answer.
    pub levels: BTreeMap<NodeId, NodeLevels>,
    /// [`NodeReport::store_moves`] of the nodes that answer.
    pub store_moves: BTreeMap<NodeId, Option<u32>>,
    /// The nodes that are alive, but whose program cannot take part.
    pub incompatible: BTreeSet<NodeId>,
    /// The number of sessions of each program version. A new leader knows them within a second.
    pub client_releases: BTreeMap<Release, u64>,
    /// `None` for a tenant, and below the feature level of backups.
    #[serde(with = "Since::<3>")]
    pub backup: Option<BackupFigures>,
    /// The bytes of state of each shard. Only the leader of shard 0 knows them.
    #[serde(with = "Since::<3>")]
    pub shard_sizes: BTreeMap<crate::ids::ShardId, u64>,
    /// The code of each of [`ClusterReport::problems`]. Use [`FullReport::set_problems`].
    #[serde(with = "Since::<3>")]
    pub problem_codes: Vec<String>,
    /// `None` below the feature level that records damage, and while a shard has no leader.
    #[serde(with = "Since::<4>")]
    pub damaged_files: Option<u64>,
}

impl Deref for FullReport {
    type Target = ClusterReport;

    fn deref(&self) -> &ClusterReport {
        &self.cluster
    }
}

/// The feature level that a node is at, and the highest that its program knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLevels {
    pub present: FeatureLevel,
    pub max: FeatureLevel,
}

impl FullReport {
    pub fn coded_problems(&self) -> Problems {
        Problems::from_lists(&self.problems, &self.problem_codes)
    }

    pub fn set_problems(&mut self, problems: &Problems) {
        self.cluster.problems = problems.texts();
        self.problem_codes = problems.codes();
    }

    /// The highest level that all nodes know. `None` while a node does not report.
    pub fn level_available(&self) -> Option<FeatureLevel> {
        self.nodes.iter().map(|node| self.levels.get(&node.id).map(|levels| levels.max)).min()?
    }
}

impl ClusterReport {
    /// Whether every shard has a leader, so that the figures are complete.
    pub fn is_complete(&self) -> bool {
        self.shard_map.shards.iter().all(|shard| shard.leader.is_some())
    }

    /// How many shards may need a node. A shard without a leader counts: its voters are unknown.
    pub fn shards_needing(&self, node: NodeId) -> usize {
        let needing = self.shard_map.shards.iter().filter(|shard| {
            let leader = self.nodes.iter().find(|status| Some(status.id) == shard.leader);
            let led = leader.and_then(|status| status.replicas.as_ref()?.iter().find(|held| held.shard == shard.id));
            shard.replicas.contains(&node) || led.is_none_or(|replica| replica.voters.contains(&node))
        });
        needing.count()
    }
}

/// If the map shows that a node was removed: a sentence that says so, and what to do.
pub fn removal_notice(map: &ShardMap, node: NodeId) -> Option<String> {
    // Ids are never reused, so `next_node` shows whether the map is from before the node joined.
    (node < map.next_node && map.node(node).is_none()).then(|| {
        format!(
            "node {node} was removed from this cluster and is not a member any more; switch it off, or empty its \
             data directory and let it join as a new node (`pando node add`)"
        )
    })
}

/// The start of the message that a node does not answer.
pub fn silence_notice(map: &ShardMap, node: NodeId) -> String {
    format!("node {node} at {} does not answer", map.address_of(node).unwrap_or("an unknown address"))
}
