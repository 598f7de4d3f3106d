//! The commands that a shard's log holds, and their replies. Both are stored formats: new variants
//! go at the end.
//!
//! `command/facts.rs` says how each layer treats a command. Not here: reads (`request.rs`) and the
//! execution of commands (engine).
//! Invariant: reply and effect depend only on the command, its entry's stamps and the state.

use serde::{Deserialize, Serialize};

use self::delegation::Delivery;
use crate::access_key::{AccessKey, AccessKeyId};
use crate::attr::Timestamp;
use crate::caller::TenantId;
use crate::codec::{self, Since};
use crate::comparison::Comparison;
use crate::epoch::Generation;
use crate::error::Errno;
use crate::file_lock::LockChange;
use crate::format::Format;
use crate::fragments::{Cut, MovedName};
use crate::ids::{InodeId, OpId, SegmentId, SessionId, ShardId, SlotId};
use crate::intent::{Fact, IntentId, Step, Want};
use crate::level::FeatureLevel;
use crate::name::{FileName, XattrName};
use crate::note::Note;
use crate::project::{Amount, ProjectId, Projects, QuotaLeft, Round};
use crate::shard_map::ShardMap;
use crate::snapshot::{Schedule, Snapshots};
use crate::uses::{DirectoryUse, NamedJob};

mod attachment;
mod clone;
mod commit;
mod create;
mod damage;
pub mod delegation;
mod facts;
mod fallback;
mod publish;
mod rename;
mod repack;
mod reply;
mod size;
mod validate;

pub use self::clone::{CloneFiles, CloneRange};
pub use self::commit::{Commit, CommitContent, FileCommit, LoggedObject, NewSegment, WriteGuard};
pub use self::create::{Create, NewNode};
pub use self::damage::{DamageChange, DamageMark};
pub use self::facts::{CommandFacts, HomeInodes, SentBy, Touches};
pub use self::publish::{Expected, Publish, PublishedContent, PublishedFile};
pub use self::rename::{Rename, RenameMode};
pub use self::repack::{MovedExtent, Repack};
pub use self::reply::Reply;
pub use crate::attr::{AttrChange, SetTime};

/// One entry of a shard's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// The proposer's clock. A shard's time goes back only by [`Command::RewindTime`].
    pub time: Timestamp,
    /// Highest generation the proposer had seen.
    pub generation: Generation,
    /// The proposer's feature level. The shard rises to it before it applies the commands.
    #[serde(with = "Since::<2>")]
    pub level: FeatureLevel,
    /// Applied in order, each with its own reply.
    pub commands: Vec<Envelope>,
}

impl LogEntry {
    /// The entry's bytes, which every program that knows its level can read.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(Format::LogEntry.at(self.level), self)
    }
}

/// A command with its op id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// For deduplication; session [`SessionId::LEADER`] is not deduplicated.
    pub op: OpId,
    /// The session has received all replies below this sequence, so the shard may forget them.
    pub acked: u64,
    pub command: Command,
}

/// A change of the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Registers a client. `op.session` is [`SessionId::LEADER`]. Reply: [`Reply::Session`].
    OpenSession,
    /// Ends a session and releases the orphans that it holds. Reply: [`Reply::Done`], also for an
    /// unknown session.
    CloseSession { session: SessionId },
    /// Creates a dentry and an inode. Reply: [`Reply::Inode`].
    Create(Create),
    /// Removes a name of anything but a directory. Reply: [`Reply::Unlinked`].
    Unlink {
        parent: InodeId,
        name: FileName,
        /// An inode that the client does not have open. If this inode loses its last name, it is
        /// not held for the session.
        unheld: Option<InodeId>,
    },
    /// Removes an empty directory. Reply: [`Reply::Done`].
    Rmdir { parent: InodeId, name: FileName },
    /// Moves a name, atomically. Reply: [`Reply::Renamed`].
    Rename(Rename),
    /// Creates a hard link. Reply: [`Reply::Inode`].
    Link {
        /// Not a directory.
        inode: InodeId,
        /// Directory of the new name.
        parent: InodeId,
        name: FileName,
    },
    /// Changes attributes, and truncates or extends the file if `size` is set. Reply:
    /// [`Reply::Inode`]. A fragmented directory replies [`Reply::Done`], because no single shard
    /// knows all of its attributes.
    SetAttr { inode: InodeId, change: AttrChange, size: Option<u64> },
    /// Makes stored bytes part of files. Reply: [`Reply::Committed`].
    Commit(Commit),
    /// Sets an extended attribute; ACLs change the mode too. Reply: [`Reply::Done`].
    SetXattr {
        inode: InodeId,
        /// Name with namespace.
        name: XattrName,
        /// At most [`crate::limits::XATTR_VALUE_BYTES_MAX`].
        value: Vec<u8>,
        mode: XattrMode,
    },
    /// Removes an extended attribute. Reply: [`Reply::Done`].
    RemoveXattr { inode: InodeId, name: XattrName },
    /// The session has closed these orphans, which were held for it. Reply: [`Reply::Done`].
    ReleaseOrphans {
        /// The inodes that [`Reply::Unlinked`] and [`Reply::Renamed`] reported as held.
        inodes: Vec<InodeId>,
    },
    /// Removes the records of orphans that no session holds. Reply: [`Reply::Reclaimed`].
    Reclaim {
        /// At most [`crate::limits::INODES_PER_RECLAIM_MAX`].
        inodes: Vec<InodeId>,
    },
    /// Forgets dead segments that the leader has deleted from the store. Reply: [`Reply::Done`].
    ForgetSegments {
        /// Segments that are not dead are ignored.
        segments: Vec<SegmentId>,
    },
    /// Replaces the shard map in shard 0. EAGAIN unless the new epoch is the current epoch plus
    /// one, so that two changes cannot start from the same map. Reply: [`Reply::Done`].
    SetShardMap(Box<ShardMap>),
    /// Registers a session that was opened in another shard. Reply: [`Reply::Done`].
    JoinSession { session: SessionId },
    /// Locks and reports the records that a cross-shard change needs from this shard. The locks
    /// last until [`Command::Finish`]. Reply: [`Reply::Facts`], or [`Reply::Busy`] if another
    /// change holds one of the locks.
    Prepare {
        /// A further `Prepare` with the same id adds to its locks.
        intent: IntentId,
        wants: Vec<Want>,
    },
    /// Commits a cross-shard change in the coordinator's log. Reply: that of the inner command.
    Decide(Box<Decide>),
    /// Applies this shard's steps of a cross-shard change and releases its locks. A repetition does
    /// nothing. Reply: [`Reply::Done`].
    Finish {
        intent: IntentId,
        /// Empty if the attempt was aborted.
        steps: Vec<Step>,
    },
    /// Records in the coordinator's log that an attempt will never be decided, because a
    /// participant has waited too long. EEXIST if it is decided already. Reply: [`Reply::Done`].
    Abort { intent: IntentId },
    /// Removes the coordinator's records of attempts that all participants have finished, or that
    /// were aborted long ago. Reply: [`Reply::Done`].
    Forget { intents: Vec<IntentId> },
    /// Creates a shard on the same nodes and gives it slots of this shard. EAGAIN while cross-shard
    /// changes are prepared here. Ignores slots that this shard does not own, and does nothing if
    /// the new shard exists. Reply: [`Reply::Done`].
    Split {
        /// The new shard.
        shard: ShardId,
        /// Inclusive ranges of slots.
        slots: Vec<(SlotId, SlotId)>,
        /// The initial Raft mark of the new replicas, which lists the members. Opaque to the
        /// engine.
        mark: Vec<u8>,
    },
    /// Reserves inode ids for creates below a delegated directory. ESTALE if the session does not
    /// hold the delegation. Reply: [`Reply::Reserved`].
    ReserveInodes {
        directory: InodeId,
        /// At most [`crate::limits::INODES_PER_RESERVE_MAX`].
        count: u32,
    },
    /// Applies the changes that a client has made below a directory that is or was delegated to it.
    /// ESTALE if another client holds the delegation. Reply: [`Reply::Delivered`].
    Deliver(Box<Delivery>),
    /// Ends a delegation whose holder does not answer. Later deliveries of that holder are still
    /// accepted. Reply: [`Reply::Done`].
    Revoke {
        directory: InodeId,
        /// The command does nothing if another session holds the delegation.
        holder: SessionId,
    },
    /// Creates a directory and delegates it to the session if possible. Reply:
    /// [`Reply::Delegated`], or [`Reply::Inode`] without a delegation.
    CreateDelegated(Create),
    /// Creates empty fragments for a directory; its names move later. Does nothing if the directory
    /// is fragmented or is itself a fragment. Reply: [`Reply::Done`].
    Fragment {
        directory: InodeId,
        /// One slot for each fragment, all different.
        slots: Vec<SlotId>,
    },
    /// Copies a batch of frozen names into fragments. A repetition does nothing. Reply:
    /// [`Reply::Done`].
    TakeNames {
        /// The end of the batch.
        upto: Cut,
        /// Each fragment with the names that it receives.
        parts: Vec<(InodeId, Vec<MovedName>)>,
    },
    /// Removes a batch of names from a directory after its fragments have copied them, and freezes
    /// the next batch. Does nothing if another batch is frozen. Reply: [`Reply::Done`].
    ReleaseNames {
        directory: InodeId,
        /// The end of the copied batch.
        upto: Cut,
        /// The number of names in the next batch.
        hold: u32,
    },
    /// Changes the file locks of a regular file. Reply: see [`LockChange`].
    Lock { inode: InodeId, change: LockChange },
    /// Copies a range between files by sharing the stored bytes. EXDEV if the files are in
    /// different slots; EOPNOTSUPP or E2BIG if the client should copy the bytes itself. Reply:
    /// [`Reply::Inode`] of the destination.
    CloneRange(CloneRange),
    /// Like `OpenSession`, but also ends the previous session of the same mount, whose process has
    /// died. Reply: [`Reply::Session`].
    ReopenSession {
        /// Identifies the mount across restarts. Chosen by the client, never 0.
        place: u64,
    },
    /// Records in shard 0 that a session commits segments that are on its staging disk and reach
    /// the store later. Reply: [`Reply::Done`].
    Stage {
        /// Only an administrator may name a session other than the sender's.
        session: SessionId,
        /// The staging folder, for messages; at most [`crate::limits::STAGED_PLACE_BYTES_MAX`].
        /// `None` when all segments are in the store.
        place: Option<String>,
    },
    /// Gives a shard the list of snapshots and advances its generation past them. Does nothing if
    /// the shard has a newer list. Reply: [`Reply::Done`].
    SetSnapshots(Box<Snapshots>),
    /// Deletes history records that no snapshot needs. Reply: [`Reply::Done`].
    DropHistory {
        /// The keys of the records, as the engine listed them.
        records: Vec<Vec<u8>>,
    },
    /// Ends the generation and records it in shard 0 as a snapshot of a directory. EEXIST; ENOSPC
    /// beyond [`crate::limits::SNAPSHOTS_MAX`]. Reply: [`Reply::Snapshot`].
    CreateSnapshot { directory: InodeId, name: FileName },
    /// Removes a snapshot from the list in shard 0. ENOENT. Reply: [`Reply::Done`].
    DeleteSnapshot { directory: InodeId, name: FileName },
    /// Creates a directory in the slot that the client names, so that clones of files of that slot
    /// can share their bytes. Reply: [`Reply::Inode`].
    CreateNear(Create),
    /// Makes copies of files as they were in a snapshot. Reply: [`Reply::Cloned`].
    CloneFiles(CloneFiles),
    /// Like `CloneRange`, with a source file in a snapshot. ESTALE if the snapshot is deleted.
    ClonePast {
        /// The generation of the snapshot.
        generation: Generation,
        range: CloneRange,
    },
    /// Sets or removes a snapshot schedule in shard 0. ENOSPC beyond
    /// [`crate::limits::SCHEDULES_MAX`]. Reply: [`Reply::Done`].
    SetSchedule(Schedule),
    /// Changes nothing, and is never proposed. The logs of data directories with format 4 contain
    /// it. Reply: [`Reply::Done`].
    PrepareDigest,
    /// Records that the shard's replicas differ; `None`: they agree again. Reply: [`Reply::Done`].
    SetDivergence(Option<Box<Comparison>>),
    /// Sets the shard's time back to this time; never forward. Reply: [`Reply::Done`].
    RewindTime(Timestamp),
    /// As `CreateSnapshot`, charged to an ordinary user. EDQUOT beyond the share of this user or
    /// of all users (see [`crate::limits::SNAPSHOTS_PER_USER_MAX`]).
    CreateUserSnapshot {
        directory: InodeId,
        name: FileName,
        /// The user who makes it.
        uid: u32,
    },
    /// As `Stage`, from the mount that has the staging folder. EPERM if the session's segments are
    /// recorded in another folder.
    ReportStaged {
        /// The mount's session, or that of an earlier mount with the same folder.
        session: SessionId,
        /// The folder, as `HOST:PATH#ID`. The id identifies it; host and path may change.
        place: String,
        /// All of the session's segments have reached the store.
        is_stored: bool,
    },
    /// Gives a shard the table of projects. Does nothing if the shard has a newer table. In
    /// shard 0, EAGAIN unless it is the next version. Reply: [`Reply::Done`].
    SetProjects(Box<Projects>),
    /// Makes a directory the root of its project, or of none if the shard's table says that the
    /// project ends. The inodes below follow by `Retag`. Reply: [`Reply::Done`].
    MarkProject { directory: InodeId },
    /// Gives a directory's project to its next entries. Does nothing if all of them have it. Reply:
    /// [`Reply::Done`].
    Retag { directory: InodeId },
    /// Ends the shard's allowance of a quota. EAGAIN for an outdated round. Reply:
    /// [`Reply::Tally`].
    RecallAllowance { project: ProjectId, round: Round },
    /// Sets the allowance, once, if no later round has recalled it. Reply: [`Reply::Done`].
    GrantAllowance { project: ProjectId, round: Round, allowance: Amount },
    /// Repeats a command after [`Reply::Short`] or [`Reply::NeedsMove`], so that a refusal is
    /// stored. Reply: that of the inner command.
    NearQuota(Box<NearQuota>),
    /// Like `ReopenSession`, for a tenant's client. Reply: [`Reply::Session`].
    OpenTenantSession {
        /// Becomes the upper half of the session's id.
        tenant: TenantId,
        /// Identifies the mount across restarts, among the tenant's. 0 ends no session.
        place: u64,
    },
    /// Delegates an existing directory to the session, without the directories below it. EBUSY if
    /// it cannot be delegated. Reply: [`Reply::Adopted`].
    Adopt { directory: InodeId },
    /// Removes the name of a directory that need not be empty. `Purge` frees the tree. ENOENT if
    /// the name refers to another inode; ENOTEMPTY or EBUSY if the tree has a snapshot or a
    /// tenant's root; E2BIG if too many of those are in other shards. Reply: [`Reply::Done`].
    Detach { parent: InodeId, name: FileName, directory: InodeId },
    /// Removes the next entries of a detached directory, or the directory if it is empty. Its
    /// subdirectories become detached. Reply: [`Reply::Reclaimed`], with 0 if it has to wait.
    Purge { directory: InodeId },
    /// Points extents to a new segment that has the same bytes. Reply: [`Reply::Done`].
    Repack(Repack),
    /// Creates or replaces whole files. Reply: [`Reply::Committed`].
    Publish(Publish),
    /// Like `Rename`, if the new name is as expected. Reply: [`Reply::Renamed`], never held.
    RenameIf(Rename, Expected),
    /// Like `Unlink`, if the name is as expected. Reply: [`Reply::Unlinked`], never held.
    UnlinkIf { parent: InodeId, name: FileName, expected: Expected },
    /// Adds an S3 key to shard 0, or removes it. ENOENT; ENOSPC beyond
    /// [`crate::limits::ACCESS_KEYS_MAX`]. Reply: [`Reply::Done`].
    SetAccessKey { id: AccessKeyId, key: Option<Box<AccessKey>> },
    /// Stores notes about inodes of one shard. Skips those that are gone or have changed. Reply:
    /// [`Reply::Done`].
    Annotate {
        /// At most [`crate::limits::NOTES_PER_COMMAND_MAX`].
        inodes: Vec<InodeId>,
        /// One for each inode.
        notes: Vec<Note>,
    },
    /// Leaves the next session ids unused, because they may have been given out before a restore.
    /// Skips at most a 64th of the ids that are left. Reply: [`Reply::Done`].
    SkipSessions { count: u32 },
    /// Gives a name to an orphan that the session holds. EXDEV if the name is in another shard.
    /// Reply: [`Reply::Inode`].
    LinkOrphan { inode: InodeId, parent: InodeId, name: FileName },
    /// Like `Commit`, with the object of its only segment, which is not in the store. EBUSY if the
    /// log takes no more bytes now; the sender then stores them. Reply: [`Reply::Committed`].
    CommitLogged(Commit, LoggedObject),
    /// Drops the objects of logged segments that the store has now. Reply: [`Reply::Done`].
    Unlog { segments: Vec<SegmentId> },
    /// Records what a session may hold in this shard, unless a later declaration is recorded.
    /// ESTALE if the session has ended.
    Declare { session: SessionId, declaration: crate::holdings::Declaration },
    /// Ends the generation of shard 0 without a snapshot, for a restore point. Reply:
    /// [`Reply::Snapshot`] with that generation.
    EndGeneration,
    /// Stops the shard for a merge, which the map after `epoch` makes or gives up. EAGAIN unless
    /// the shard has `slot_count` slots and no unfinished work with other shards.
    Freeze { epoch: crate::epoch::MapEpoch, slot_count: u32 },
    /// Ends the freeze of `epoch`, from the next log entry on.
    Thaw { epoch: crate::epoch::MapEpoch },
    /// Records that the first `folders` of the store have no leaked segment of these ended
    /// sessions. With all folders, the sessions are forgotten.
    SweepSessions { sessions: Vec<SessionId>, folders: u16 },
    /// Adds links to a slot. A link to the slot itself says that it has all of them.
    LinkSlots { slot: SlotId, links: Vec<crate::reach::SlotLink> },
    /// Moves the names of a small directory back from its fragments, and removes those. EAGAIN
    /// unless `names` has all names, in order.
    Unfragment { directory: InodeId, names: Vec<FileName> },
    /// Names a snapshot in the shard of its directory, while shard 0 is down. The leader makes the
    /// snapshot first, and fills in `generation`. Without that: EXDEV, so that shard 0 is asked.
    CreateSnapshotAtHome { directory: InodeId, name: FileName, uid: Option<u32>, generation: Option<Generation> },
    /// The same for a deletion. ENOENT unless the name is that of `generation`.
    DeleteSnapshotAtHome { directory: InodeId, name: FileName, generation: Option<Generation> },
    /// A leader's step for such changes.
    AmendSnapshots(Box<crate::interim::SnapshotAmendment>),
    /// Adds one use to the list of each directory, and notes when it was read. Skips those that are
    /// gone. At most [`crate::limits::NOTES_PER_COMMAND_MAX`]. Reply: [`Reply::Done`].
    RecordUses { job: Option<Box<NamedJob>>, directories: Vec<InodeId>, uses: Vec<DirectoryUse> },
    /// Adds as many to the list of a job. The directories are not checked. Reply: [`Reply::Done`].
    IndexUses { job: Box<NamedJob>, uses: Vec<(InodeId, DirectoryUse)> },
    /// Like [`Command::CloseSession`], but keeps the session's replies for [`Command::Cancel`].
    ExpireSession { session: SessionId },
    /// Sent under the op id of a change that got no answer, to the shard of `home`. Gets that
    /// change's reply, or ECANCELED if it was not applied and never will be. [`Reply::Stale`] if
    /// the shard no longer knows.
    Cancel { home: InodeId },
    /// Changes what is known of the lost data of a file, or of the files below a directory.
    Damage { inode: InodeId, change: DamageChange },
    /// The sender will never commit these segments of its session, or has uploaded them after their
    /// commit. Those without a record become dead. Reply: [`Reply::Done`].
    AbandonSegments {
        /// Any inode of the segments' slot.
        home: InodeId,
        /// At most [`crate::limits::SEGMENTS_PER_REQUEST_MAX`].
        segments: Vec<SegmentId>,
    },
    /// The sender has lost these staged segments of its session. No whole file can share them any
    /// more, and the leader records the files that do as damaged. Reply: [`Reply::Done`].
    LoseSegments {
        /// Any inode of the segments' slot.
        home: InodeId,
        /// At most [`crate::limits::SEGMENTS_PER_REQUEST_MAX`].
        segments: Vec<SegmentId>,
    },
    /// A [`Command::Commit`], or with an object a [`Command::CommitLogged`], and one entry for each
    /// of its files. A file whose guard does not hold gets ESTALE.
    CommitGuarded(Commit, Option<LoggedObject>, Vec<Option<WriteGuard>>),
    /// Makes the sender the holder of a delegation whose session has ended, so that it can deliver
    /// the rest. A revoked delegation stays revoked. Reply: [`Reply::Done`]. ENOENT, ESTALE, EBUSY.
    ResumeDelegation { directory: InodeId },
    /// Tells the next leader for how many milliseconds these sessions have been silent. Replaces
    /// the last such list, and changes no record.
    NoteSilence(Vec<(SessionId, u32)>),
    /// Records the files that are kept for a session's client, or deletes that record. A session
    /// that has ended gets no new record. Reply: [`Reply::Done`].
    KeepFiles { session: SessionId, files: Option<crate::kept_files::KeptFiles> },
}

/// Whether the attribute of a [`Command::SetXattr`] may or must exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum XattrMode {
    /// Create or replace.
    Any,
    /// EEXIST if the attribute exists.
    Create,
    /// ENODATA if the attribute does not exist.
    Replace,
}

/// See [`Command::Decide`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decide {
    pub intent: IntentId,
    /// The facts that each participant has reported.
    pub facts: Vec<(ShardId, Vec<Fact>)>,
    #[serde(deserialize_with = "crate::codec::nested")]
    pub command: Command,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::extent::Extent;

    fn encode(value: &impl Serialize) -> Vec<u8> {
        codec::encode(Format::LogEntry.at(FeatureLevel::FIRST), value)
    }

    fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, codec::DecodeError> {
        codec::decode(Format::LogEntry, bytes)
    }

    /// The encodings of `inner` wrapped in `outer` a million times, and once.
    fn repeated(inner: &[u8], outer: &[u8]) -> (Vec<u8>, Vec<u8>) {
        let around = outer.strip_suffix(&inner[1..]).expect("the inner value comes last")[1..].to_vec();
        let nested = |levels: usize| [&inner[..1], &around.repeat(levels), &inner[1..]].concat();
        (nested(1_000_000), nested(1))
    }

    #[test]
    fn deeply_nested_value_is_refused() {
        let command = |command| {
            let intent = IntentId { shard: ShardId(1), term: 2, number: 3 };
            Command::Decide(Box::new(Decide { intent, facts: Vec::new(), command }))
        };
        let (deep, once) = repeated(&encode(&Command::OpenSession), &encode(&command(Command::OpenSession)));
        assert!(decode::<Command>(&deep).is_err());
        assert_eq!(decode(&once), Ok(command(Command::OpenSession)), "also after a refusal");
        let delivered = Reply::Delivered(vec![Reply::Done]);
        let (deep, once) = repeated(&encode(&Reply::Done), &encode(&delivered));
        assert!(decode::<Reply>(&deep).is_err());
        assert_eq!(decode(&once), Ok(delivered));
    }

    /// The log is a stored format: these bytes must never change.
    #[test]
    fn a_log_entry_keeps_its_format() {
        let entry = |level| LogEntry {
            time: Timestamp(5),
            generation: Generation::FIRST,
            level,
            commands: vec![Envelope {
                op: OpId { session: SessionId(3), sequence: 9 },
                acked: 8,
                command: Command::Unlink {
                    parent: InodeId::ROOT,
                    name: FileName::new(b"x").expect("a valid name"),
                    unheld: None,
                },
            }],
        };
        for version in Format::LogEntry.versions() {
            assert_eq!(entry(version.level).encode(), version.golden);
            assert_eq!(decode(version.golden), Ok(entry(version.level)));
        }
    }

    #[test]
    fn content_keeps_its_format() {
        let segment = SegmentId { session: SessionId(3), sequence: 4 };
        let extents = vec![Extent { offset: 5, length: 6, segment, segment_offset: 7 }];
        let golden: [(CommitContent, &[u8]); 4] = [
            (CommitContent::Extents(extents.clone()), &[1, 0, 1, 5, 6, 3, 4, 7]),
            (CommitContent::Inline(vec![9]), &[1, 1, 1, 9]),
            (CommitContent::Appended { extents, from: 5, length: 8 }, &[1, 2, 1, 5, 6, 3, 4, 7, 5, 8]),
            (CommitContent::AppendedInline(vec![9]), &[1, 3, 1, 9]),
        ];
        for (content, bytes) in golden {
            assert_eq!(encode(&content), bytes);
            assert_eq!(decode(bytes), Ok(content));
        }
    }
}

/// See [`Command::NearQuota`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NearQuota {
    /// The quotas that are too small for the whole command. Growth beyond them gets EDQUOT.
    pub left: Vec<QuotaLeft>,
    /// Why the move that the command needs is refused, if it is.
    pub move_refusal: Option<Errno>,
    #[serde(deserialize_with = "crate::codec::nested")]
    pub command: Command,
}
