//! The requests that nodes send to each other.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::access::{CountTenantSessions, ReadInodeProjects, ReadNewerProjects, TenantSessions};
use super::backup::{ChainReport, ConfigureBackup, ReadChain, ReleaseSegments};
use super::bandwidth::ReportCommitted;
use super::copies::{ConfirmReads, ConfirmedReads};
use super::damage::{AuditExtents, AuditSegments, AuditedSegments, FindDamaged, MarkAncestors};
use super::placement::{
    AnnounceMap, CheckClients, CheckFitness, ConfirmFrozen, EndEpoch, PastPlace, ReadOverdue, ReadShardSizes,
    ReadSlotLinks, SplitGoal, TracePast,
};
use super::{
    AskAllowance, ChangeAllowance, FinishMove, FreeKept, FreeUnused, LocateDirectory, PrepareMove, ReadTallies,
    SettleMoves, StartRetag,
};
use crate::attr::Timestamp;
use crate::codec::Since;
use crate::command::{Command, Reply};
use crate::comparison::DigestProgress;
use crate::epoch::{Generation, Incarnation, MapEpoch};
use crate::ids::{InodeId, NodeId, RaftId, SegmentId, SessionId, ShardId, SlotId};
use crate::intent::{IntentId, Step};
use crate::level::FeatureLevel;
use crate::project::{ActivitySample, Amount, ProjectId, Projects, Tally};
use crate::reach::SlotLinks;
use crate::report::NodeReport;
use crate::shard_map::{Labels, ShardMap};
use crate::status::MountInfo;

request_group! {
    /// A request that needs the role of a node.
    Peer(PeerRequest) {
        RaftMessage => Bytes,
        Join => Joined,
        StartReplica => RaftId,
        StopReplica => (),
        ChooseHalf => Vec<(SlotId, SlotId)>,
        TakePart => Reply,
        ReadOutcome => Vec<Step>,
        FindSegmentsInUse => Vec<SegmentId>,
        ContinueDigest => DigestProgress,
        ReadNodeReport => Box<NodeReport>,
        ReadClocks => NodeClocks,
        ListSegments => Vec<(SegmentId, u64)>,
        ReadTallies => BTreeMap<ProjectId, Tally>,
        LocateDirectory => InodeId,
        StartRetag => (),
        AskAllowance => Option<Amount>,
        ChangeAllowance => Reply,
        FreeUnused => bool,
        PrepareMove => Option<u64>,
        FinishMove => (),
        FetchOperations => Vec<OperationsGrant>,
        SampleActivity => Box<ActivitySample>,
        ReportCommitted => (),
        ReadInodeProjects => Vec<Option<ProjectId>>,
        ReadNewerProjects => Option<Projects>,
        CountTenantSessions => TenantSessions,
        TraceAncestors => Ancestry,
        BeginIncarnation => ShardMap,
        MoveLogged => (),
        ConfirmReads => ConfirmedReads,
        FindEndedSessions => Vec<SessionId>,
        ReadChain => Box<ChainReport>,
        ConfigureBackup => (),
        ReleaseSegments => Option<Generation>,
        AnnounceMap => (),
        ConfirmFrozen => RaftId,
        EndEpoch => ShardMap,
        ReadSlotLinks => SlotLinks,
        ReadOverdue => crate::intent::OverdueChanges,
        TracePast => Vec<PastPlace>,
        SettleMoves => bool,
        CheckClients => (),
        ReadShardSizes => BTreeMap<ShardId, u64>,
        ReadInterimChanges => Vec<crate::interim::InterimChange>,
        ListFinishedSnapshots => Vec<crate::snapshot::NamedSnapshot>,
        FindDamaged => super::FoundFiles,
        MarkAncestors => InodeId,
        AuditSegments => AuditedSegments,
        AuditExtents => Option<AuditExtents>,
        CheckFitness => bool,
        FreeKept => Option<Amount>,
    }
}

/// As [`super::ListSnapshots`], without a snapshot that is being made and may be rolled back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListFinishedSnapshots {
    pub of: Vec<InodeId>,
}

/// Asks a shard for the oldest of its changes of snapshots that shard 0 must adopt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadInterimChanges {
    pub shard: ShardId,
    /// The request fails if a split has moved one of them away.
    pub slots: Vec<SlotId>,
}

/// Carries an encoded message between two replicas of a shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMessage {
    pub shard: ShardId,
    pub message: Bytes,
}

/// Adds a node to the cluster, or updates the address and labels of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    /// The cluster's join token.
    pub token: Secret,
    /// `None` for a new node.
    pub node: Option<NodeId>,
    /// The node's `host:port`.
    pub address: String,
    pub labels: Labels,
    /// The object store in the node's configuration. Empty if it names none.
    pub object_store: String,
    /// The highest feature level that the node's program knows.
    pub level_max: FeatureLevel,
    /// A new node takes the place of a member at its address that does not answer.
    #[serde(with = "Since::<3>")]
    pub may_replace: bool,
}

/// Starts a replica on the receiver. The answer is the id under which it runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartReplica {
    pub shard: ShardId,
    /// The shard's slots: the first and the last of each range.
    pub slots: Vec<(SlotId, SlotId)>,
    /// The voter that the group expects on the receiver, if any.
    pub voter: Option<RaftId>,
}

/// Stops and deletes a replica that has left its group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopReplica {
    pub shard: ShardId,
    /// The log index of the membership without the receiver. The receiver refuses if it belongs to
    /// this membership or a later one, because the sender is then out of date.
    pub members_at: u64,
}

/// Chooses ranges of slots that hold about half of a shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChooseHalf {
    pub shard: ShardId,
    #[serde(with = "Since::<3>")]
    pub goal: SplitGoal,
}

/// Applies a command of another shard's leader: a step of a cross-shard change, a move of names to
/// a fragment, or a new set of snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakePart {
    pub shard: ShardId,
    pub command: Command,
}

/// Asks the coordinator of a cross-shard change for the steps that a shard must apply. There are no
/// steps if the change is aborted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadOutcome {
    /// The asking shard.
    pub shard: ShardId,
    pub intent: IntentId,
}

/// Selects the segments that a file refers to, or that a live session may still commit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindSegmentsInUse {
    pub shard: ShardId,
    /// Segments of the shard's slots, at most [`crate::limits::SEGMENTS_PER_REQUEST_MAX`].
    pub segments: Vec<SegmentId>,
}

/// Hashes the next part of the state of the receiver's replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContinueDigest {
    pub shard: ShardId,
    /// The log index of the entry at which the replicas have taken their views.
    pub index: u64,
}

/// Reads the receiver's own state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadNodeReport {
    /// The version of the sender's shard map.
    pub epoch: MapEpoch,
}

/// Reads the receiver's clocks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadClocks;

/// Lists the segments that files or snapshots of a range of slots refer to, with their lengths. The
/// answer has at most [`crate::limits::SEGMENTS_PER_REQUEST_MAX`], and is empty at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListSegments {
    pub shard: ShardId,
    /// The first and the last slot. The shard must own the whole range.
    pub slots: (SlotId, SlotId),
    /// The last segment of the previous answer.
    pub after: Option<SegmentId>,
}

/// Asks the leader of shard 0 for batches of operations under limits. Each want gets one grant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchOperations {
    /// At most [`crate::limits::OPERATIONS_WANTS_MAX`].
    pub wants: Vec<OperationsWant>,
}

/// A shard's request for a batch of operations under one project's limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationsWant {
    pub project: ProjectId,
    /// The limit in the shard's table, in operations per second.
    pub limit: u32,
    pub operations: u32,
}

/// The answer to an [`OperationsWant`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationsGrant {
    /// The limit of the want.
    pub limit: u32,
    pub operations: u32,
    /// The batch may be used this long after it has arrived.
    pub delay_us: u32,
}

/// Counts the work of the receiver's shards for [`crate::limits::ACTIVITY_SAMPLE_MS`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SampleActivity;

/// Follows the parents of a directory for as long as they are in its shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceAncestors {
    pub directory: InodeId,
}

/// Where the way up from a directory ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ancestry {
    /// At the root of the file system or of a tenant.
    Attached,
    /// At this directory, which is detached or does not exist.
    Removed(InodeId),
    /// At this directory of another shard.
    Continues(InodeId),
}

/// Asks the leader of shard 0 for a new incarnation, unless the cluster's is later than `after`.
/// The answer is the map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BeginIncarnation {
    /// The sender's incarnation when it went back to an earlier state.
    pub after: Incarnation,
}

/// The answer to [`ReadClocks`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeClocks {
    /// The clock of the node's machine.
    pub wall: Timestamp,
    /// The cluster's time, if the node knows it.
    pub cluster: Option<Timestamp>,
}

/// The answer to [`Join`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    /// The id of the node that joined.
    pub node: NodeId,
    pub mount: MountInfo,
    /// The map, with the new node in it.
    pub map: ShardMap,
    pub level: FeatureLevel,
}

/// Text that is never printed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

impl Secret {
    /// Compares two secrets in constant time.
    pub fn is(&self, other: &Secret) -> bool {
        let (own, other) = (self.0.as_bytes(), other.0.as_bytes());
        own.len() == other.len() && own.iter().zip(other).fold(0, |differ, (a, b)| differ | (a ^ b)) == 0
    }
}

/// Has a shard move its logged segments now. The answer comes when that has ended, or is late.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveLogged {
    pub shard: ShardId,
}

/// Asks shard 0 which of these sessions have ended there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindEndedSessions {
    /// At most [`crate::limits::SESSIONS_PER_REQUEST_MAX`].
    pub sessions: Vec<SessionId>,
}
