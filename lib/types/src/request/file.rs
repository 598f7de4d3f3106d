//! A client's requests other than reads of one inode: changes, sessions, recalls and snapshots.

use serde::{Deserialize, Serialize};

use super::access::ReadRoot;
use super::bandwidth::{BandwidthGrant, QuotaRoom, ReadRoom, TakeBandwidth};
use super::node_poll::{NodeRecalls, PollNode, SumTotals};
use super::scan::{AppliedIndex, InodeSum, NameRow, ReadApplied, ScanNames, ScanPage, SumInodes};
use super::writers::{CheckUnchanged, PinSegments, ReturnWrites, ShareFile, SharedFile, WriteRecall};
use super::{FoundFiles, ListDamaged, ListKeptSettings, ListProjects, ReadProjects, RestoreSettings};
use crate::attr::Attr;
use crate::cache_group::{MemberChanges, PollCacheGroup};
use crate::codec::Since;
use crate::command::{Envelope, Reply};
use crate::epoch::Generation;
use crate::file_lock::Lock;
use crate::foreign::ForeignObject;
use crate::holdings::Declaration;
use crate::ids::{InodeId, SegmentId, SessionId, ShardId};
use crate::mount_summary::SendMountSummary;
use crate::project::{ProjectId, ProjectReport};
use crate::snapshot::{NamedSnapshot, Schedule};
use crate::status::Totals;
use crate::worker_report::ReportWorkers;

request_group! {
    /// A request that needs the role of a client.
    File(FileRequest) {
        ApplyChange => Reply,
        OpenSession => SessionId,
        JoinSession => (),
        KeepAlive => (),
        CloseSession => (),
        PollRecalls => Recalled,
        FindBlocker => Option<Lock>,
        ReadTotals => Totals,
        ListSnapshots => Vec<NamedSnapshot>,
        ListSchedules => Vec<Schedule>,
        ListChanges => ChangesPage,
        ReadProjects => Vec<ProjectReport>,
        ListProjects => Vec<ProjectReport>,
        TakeBandwidth => BandwidthGrant,
        ReadRoom => QuotaRoom,
        ReadRoot => InodeId,
        ReadForeignObject => ForeignObject,
        ReadApplied => AppliedIndex,
        ScanNames => ScanPage<NameRow>,
        SumInodes => ScanPage<InodeSum>,
        CheckRemovable => (),
        ListKeptSettings => Vec<ProjectId>,
        RestoreSettings => (),
        PollNode => NodeRecalls,
        SumTotals => Totals,
        DeclareHoldings => (),
        ListSnapshotsAtHome => Vec<NamedSnapshot>,
        PollCacheGroup => MemberChanges,
        SendMountSummary => (),
        ReportWorkers => (),
        ListDamaged => FoundFiles,
        ShareFile => SharedFile,
        ReturnWrites => (),
        ReadLockHost => Vec<u8>,
        PinSegments => Vec<SegmentId>,
        CheckUnchanged => bool,
    }
}

/// Lists a directory's own snapshots at its shard, in name order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListSnapshotsAtHome {
    pub directory: InodeId,
}

/// Applies a command exactly once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyChange {
    /// An earlier try may still be in progress. The server must then record even a refusal in the
    /// log, so that the earlier try cannot take effect afterwards.
    pub is_retry: bool,
    pub envelope: Envelope,
    #[serde(with = "Since::<4>")]
    pub hints: ChangeHints,
}

/// What a leader should know of a change, but the log need not record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ChangeHints {
    /// The client opens the file that it creates, and gets a write lease on all of it.
    pub opens_for_writing: bool,
    /// The program waits for its lock, so it takes its turn after earlier waiters.
    pub waits_for_lock: bool,
    /// The client would like to grant further shared locks itself.
    pub shares_locks: bool,
    /// The client will need the attributes of the changed directories, and accepts
    /// [`ReplyWithDirectories`] as the answer.
    pub wants_directories: bool,
}

/// The reply to a change of names, with attributes that were read after it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplyWithDirectories {
    pub reply: Reply,
    /// Some of [`crate::Command::parent_directories`].
    pub directories: Vec<Attr>,
}

/// Opens a session at shard 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenSession {
    /// Ends the session that was opened with the same key before. 0 ends none.
    pub client_key: u64,
    /// [`crate::status::MountInfo::store_moves`] of the store that the client uses, if it uses one.
    pub store_moves: Option<u32>,
}

/// Registers an open session at a further shard. The session must not have ended at any shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinSession {
    pub shard: ShardId,
    pub session: SessionId,
}

/// Extends a session. Fails with the kind `Stale` if the shard does not know the session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeepAlive {
    pub shard: ShardId,
    pub session: SessionId,
}

/// Records what a session may hold at a shard. Fails with the kind `Stale` if the shard does not
/// know the session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclareHoldings {
    pub shard: ShardId,
    pub session: SessionId,
    pub declaration: Declaration,
}

/// Ends a session at one shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloseSession {
    pub shard: ShardId,
    pub session: SessionId,
}

/// Waits up to a second for recalls of the session's leases, delegations and file locks. The answer
/// also renews those that are not recalled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PollRecalls {
    pub shard: ShardId,
    pub session: SessionId,
    pub listener: Listener,
    /// The files of the last [`Recalled::nameless`] that the client has open.
    pub open: Vec<InodeId>,
}

/// Finds a file lock that conflicts with `wanted`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindBlocker {
    pub inode: InodeId,
    pub wanted: Lock,
    /// Wait up to a second for the conflict to end.
    pub wait: bool,
    /// Fail with EDEADLK if the holder waits for the owner of `wanted`.
    pub detect: bool,
}

/// Reads the host name of a client that has a lock on a file. The answer is empty if it has none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadLockHost {
    pub inode: InodeId,
    pub holder: SessionId,
}

/// Reads where the bytes of a foreign segment are. ENOENT if no file refers to it any more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadForeignObject {
    pub segment: SegmentId,
}

/// Asks shard 0 whether trees can be removed now. ENOTEMPTY if a directory in one has a snapshot,
/// even a snapshot that the sender cannot list; EBUSY if it is a tenant's root.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckRemovable {
    /// The top directories, at most [`crate::limits::FILES_PER_SEARCH_MAX`].
    pub trees: Vec<InodeId>,
}

/// Reads the number of inodes and bytes in a shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadTotals {
    pub shard: ShardId,
}

/// Lists snapshots by directory and name, at most [`crate::limits::SNAPSHOTS_MAX`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListSnapshots {
    /// The directories whose snapshots are listed. Empty means all.
    pub of: Vec<InodeId>,
}

/// Lists snapshot schedules by directory and name, at most [`crate::limits::SCHEDULES_MAX`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListSchedules;

/// Lists the directories of a shard in which a name or a file changed between two generations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListChanges {
    pub shard: ShardId,
    /// Changes after the end of this generation count. It must have a snapshot.
    pub from: Generation,
    /// Changes up to the end of this generation count.
    pub to: Generation,
    /// The cursor of the previous page.
    pub cursor: Option<Vec<u8>>,
}

impl ApplyChange {
    pub fn first_try(envelope: Envelope) -> ApplyChange {
        ApplyChange { is_retry: false, envelope, hints: ChangeHints::default() }
    }

    pub fn retry(envelope: Envelope) -> ApplyChange {
        ApplyChange { is_retry: true, envelope, hints: ChangeHints::default() }
    }
}

/// A page of the answer to [`ListChanges`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangesPage {
    /// Each directory once.
    pub directories: Vec<InodeId>,
    /// Where the next page starts. `None` on the last page.
    pub cursor: Option<Vec<u8>>,
}

/// A client's progress through the recalls of a shard's leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Listener {
    /// The leader's number for the client's set of leases. 0 if the client holds none.
    pub attachment: u64,
    /// The client has dropped the leases of all recalls up to this number.
    pub dropped: u64,
    /// Whether the client wants leases.
    pub keeps: bool,
    /// Whether the client waits through outages, and so needs its open files after its session.
    #[serde(with = "Since::<4>")]
    pub waits: bool,
    /// The client's polls have had no answer for longer than an election takes.
    #[serde(with = "Since::<4>")]
    pub was_cut_off: bool,
    /// The client's `close` can return before the file's data is committed.
    #[serde(with = "Since::<4>")]
    pub closes_early: bool,
    /// The client's last session, whose open files this one has taken over.
    #[serde(with = "Since::<4>")]
    pub previous_session: Option<SessionId>,
}

/// The leases, delegations and file locks that a shard's leader recalls from a client.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Recalled {
    /// The leader's number for the client's set of leases. If it differs from the client's number,
    /// all leases are void and the client drops its caches.
    pub attachment: u64,
    /// The number of the last recall. The client returns it as [`Listener::dropped`].
    pub number: u64,
    /// Leased directories that other clients are about to change. Together with `nameless`, at most
    /// [`crate::limits::RECALLS_PER_ANSWER_MAX`].
    pub leases: Vec<InodeId>,
    /// Files that have lost their last name. The client reports which of them it has open.
    pub nameless: Vec<InodeId>,
    /// Delegated directories that others wait for.
    pub delegations: Vec<InodeId>,
    /// Files whose locks the client manages and another client wants. At most
    /// [`crate::limits::RECALLS_PER_ANSWER_MAX`].
    pub file_locks: Vec<InodeId>,
    /// Whether any directory has a quota, a QoS policy or a tenant.
    #[serde(with = "Since::<2>")]
    pub has_projects: bool,
    /// Write leases that others wait for. At most [`crate::limits::RECALLS_PER_ANSWER_MAX`].
    #[serde(with = "Since::<4>")]
    pub writes: Vec<WriteRecall>,
}
