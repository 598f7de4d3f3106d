//! Everything the log may hold: commands and their replies.
//!
//! Not here: reads (`request.rs`), and how a command is carried out (the engine).
//! Invariant: a command with its entry's stamp and the state decides its reply and effect; nothing else is consulted.

use serde::{Deserialize, Serialize};

use crate::attr::{Attr, FileKind, Timestamp};
use crate::comparison::Comparison;
use crate::delegation::Delivery;
use crate::epoch::Generation;
use crate::error::Errno;
use crate::extent::{Extent, FileRange};
use crate::fragments::{Cut, Fragments, MovedName};
use crate::ids::{InodeId, OpId, SegmentId, SessionId, ShardId, SlotId};
use crate::intent::{Decide, Fact, IntentId, Step, Want};
use crate::locks::{LockChange, LockReply};
use crate::name::{FileName, XattrName};
use crate::shard_map::ShardMap;
use crate::snapshot::{Schedule, Snapshots};

/// One entry of a shard's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// The proposer's clock. A shard's time goes back only by [`Command::RewindTime`].
    pub time: Timestamp,
    /// Highest generation the proposer had seen.
    pub generation: Generation,
    /// Carried out in order, each with its own reply.
    pub commands: Vec<Envelope>,
}

/// A command and whose it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// For deduplication; session [`SessionId::LEADER`] is not deduplicated.
    pub op: OpId,
    /// Every reply of this session below this sequence has arrived and may be forgotten.
    pub acked: u64,
    /// What to do.
    pub command: Command,
}

/// A change of the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Registers a client. `op.session` is [`SessionId::LEADER`]. Reply: [`Reply::Session`].
    OpenSession,
    /// Ends a session: its held orphans are released. Reply: [`Reply::Done`], also for an unknown session.
    CloseSession {
        /// Which.
        session: SessionId,
    },
    /// Makes a name and an inode. Reply: [`Reply::Inode`].
    Create(Create),
    /// Removes a name that is not a directory's. Reply: [`Reply::Unlinked`].
    Unlink {
        /// Directory.
        parent: InodeId,
        /// Name in it.
        name: FileName,
        /// The client knows this inode and has it not open: if the name is this inode's last, it need not be kept.
        unheld: Option<InodeId>,
    },
    /// Removes an empty directory. Reply: [`Reply::Done`].
    Rmdir {
        /// Directory.
        parent: InodeId,
        /// Name in it.
        name: FileName,
    },
    /// Moves a name, atomically. Reply: [`Reply::Renamed`].
    Rename(Rename),
    /// Makes a further name of an inode. Reply: [`Reply::Inode`].
    Link {
        /// Not a directory.
        inode: InodeId,
        /// Directory of the new name.
        parent: InodeId,
        /// The new name.
        name: FileName,
    },
    /// Changes attributes, and the size if asked (the data beyond a smaller size is gone). Reply: [`Reply::Inode`]; of a
    /// fragmented directory [`Reply::Done`], since no shard knows all of its attributes.
    SetAttr {
        /// Which inode.
        inode: InodeId,
        /// New attributes.
        change: AttrChange,
        /// New size.
        size: Option<u64>,
    },
    /// Makes stored bytes part of files. Reply: [`Reply::Committed`].
    Commit(Commit),
    /// Sets an extended attribute; ACLs change the mode too. Reply: [`Reply::Done`].
    SetXattr {
        /// Which inode.
        inode: InodeId,
        /// Name with namespace.
        name: XattrName,
        /// At most [`crate::limits::XATTR_VALUE_BYTES_MAX`].
        value: Vec<u8>,
        /// What may exist before.
        mode: XattrMode,
    },
    /// Removes an extended attribute. Reply: [`Reply::Done`].
    RemoveXattr {
        /// Which inode.
        inode: InodeId,
        /// Name with namespace.
        name: XattrName,
    },
    /// The session has closed these nameless inodes that were kept for it. Reply: [`Reply::Done`].
    ReleaseOrphans {
        /// As told by [`Reply::Unlinked`] and [`Reply::Renamed`].
        inodes: Vec<InodeId>,
    },
    /// The leader removes records of orphans that nobody holds. Reply: [`Reply::Reclaimed`].
    Reclaim {
        /// At most [`crate::limits::INODES_PER_RECLAIM_MAX`].
        inodes: Vec<InodeId>,
    },
    /// The leader has deleted these dead segments from the store. Reply: [`Reply::Done`].
    ForgetSegments {
        /// Those that are not dead are left alone.
        segments: Vec<SegmentId>,
    },
    /// The leader of shard 0 replaces the shard map by the next one: EAGAIN unless its epoch is one more than the
    /// present one's, so that no two changes are made of the same map. Reply: [`Reply::Done`].
    SetShardMap(Box<ShardMap>),
    /// A client that is registered elsewhere writes to this shard too. Reply: [`Reply::Done`].
    JoinSession {
        /// Which session.
        session: SessionId,
    },
    /// Another shard's leader asks for what its change needs. Locks it until [`Command::Finish`]. Reply: [`Reply::Facts`];
    /// [`Reply::Busy`] when another change has locked it.
    Prepare {
        /// Whose change; asked again, it locks more.
        intent: IntentId,
        /// What it needs.
        wants: Vec<Want>,
    },
    /// A change that touches other shards, with what they have told. Reply: the change's own.
    Decide(Box<Decide>),
    /// A change of another shard is over: carries these steps out, unlocks. Once. Reply: [`Reply::Done`].
    Finish {
        /// Which attempt.
        intent: IntentId,
        /// None if it was given up.
        steps: Vec<Step>,
    },
    /// The coordinator gives an attempt up for good, because a shard that took part has waited too long. EEXIST: it was
    /// decided. Reply: [`Reply::Done`].
    Abort {
        /// Which attempt.
        intent: IntentId,
    },
    /// All others have finished these decided changes, or nobody asks for these aborted ones any more. Reply:
    /// [`Reply::Done`].
    Forget {
        /// Which attempts.
        intents: Vec<IntentId>,
    },
    /// Hands slots to a shard that begins with it, on the same nodes. Refused with EAGAIN while changes of other shards are
    /// under way here. Slots that the shard does not own, and a shard that has begun, are left alone. Reply: [`Reply::Done`].
    Split {
        /// The new shard.
        shard: ShardId,
        /// First and last of each run of slots.
        slots: Vec<(SlotId, SlotId)>,
        /// The mark with which its replicas begin, which names its members; opaque here.
        mark: Vec<u8>,
    },
    /// Inode ids for what the client will make below a directory that is delegated to it. ESTALE: it is not. Reply:
    /// [`Reply::Reserved`].
    ReserveInodes {
        /// The directory.
        directory: InodeId,
        /// At most [`crate::limits::INODES_PER_RESERVE_MAX`].
        count: u32,
    },
    /// What the client has done below a directory that is, or was, delegated to it. ESTALE: to another client. Reply:
    /// [`Reply::Delivered`].
    Deliver(Box<Delivery>),
    /// The leader ends a delegation whose client does not answer; what that delivers later is still taken. Reply: [`Reply::Done`].
    Revoke {
        /// The directory.
        directory: InodeId,
        /// To whom it is delegated; if it is to another by now, nothing happens.
        holder: SessionId,
    },
    /// As [`Command::Create`], for a directory that is delegated to the client if it can be. Reply: [`Reply::Delegated`], else
    /// [`Reply::Inode`].
    CreateDelegated(Create),
    /// The leader gives a directory fragments in these slots, which differ; its names come to them later. Nothing happens to one
    /// that has them or is one. Reply: [`Reply::Done`].
    Fragment {
        /// Which directory.
        directory: InodeId,
        /// One for each fragment.
        slots: Vec<SlotId>,
    },
    /// Fragments take copies of the names that are held for them. Once. Reply: [`Reply::Done`].
    TakeNames {
        /// The last of the names that are held.
        upto: Cut,
        /// What comes to which fragment.
        parts: Vec<(InodeId, Vec<MovedName>)>,
    },
    /// The fragments have the names that a directory holds for them: these go, and the next ones are held. Nothing happens if
    /// others are held by now. Reply: [`Reply::Done`].
    ReleaseNames {
        /// Which directory.
        directory: InodeId,
        /// The last of the names that are held.
        upto: Cut,
        /// So many are held next.
        hold: u32,
    },
    /// Changes the locks that programs have on a regular file. Reply: see [`LockChange`].
    Lock {
        /// Which file.
        inode: InodeId,
        /// How.
        change: LockChange,
    },
    /// Has a range of one file become a range of another, which share the stored bytes from then on. Reply: `Inode`, the attributes of the
    /// second. EXDEV if they are of different slots, EOPNOTSUPP and E2BIG if the bytes are better copied.
    CloneRange(CloneRange),
    /// As `OpenSession`, and ends the session that was opened in the same place before: its process has died. Reply: [`Reply::Session`].
    ReopenSession {
        /// A number of the client's choice, not 0.
        place: u64,
    },
    /// Segments that a session commits are on a disk of its client, and come to the store later. To shard 0. Reply: [`Reply::Done`].
    Stage {
        /// Which session; only an administrator may name another than the sender's.
        session: SessionId,
        /// Where, for people: at most [`crate::limits::STAGED_PLACE_BYTES_MAX`]. None: all are in the store.
        place: Option<String>,
    },
    /// The leader knows of these snapshots, and the shard goes on in the generation after them. Nothing happens if it knows a later list.
    /// Reply: [`Reply::Done`].
    SetSnapshots(Box<Snapshots>),
    /// The leader has found that no snapshot has these any more. Reply: [`Reply::Done`].
    DropHistory {
        /// Their keys, as the engine has told them.
        records: Vec<Vec<u8>>,
    },
    /// Ends the generation, which becomes a snapshot of a directory. To shard 0. EEXIST; ENOSPC beyond [`crate::limits::SNAPSHOTS_MAX`]. Reply:
    /// [`Reply::Snapshot`].
    CreateSnapshot {
        /// Of which directory.
        directory: InodeId,
        /// Its name.
        name: FileName,
    },
    /// Forgets a snapshot. To shard 0. ENOENT. Reply: [`Reply::Done`].
    DeleteSnapshot {
        /// Of which directory.
        directory: InodeId,
        /// Its name.
        name: FileName,
    },
    /// As `Create`, of a directory whose children live in the slot that it says: the copies of files that live there can share their bytes.
    CreateNear(Create),
    /// Makes copies of files as they were in a snapshot. Reply: [`Reply::Cloned`].
    CloneFiles(CloneFiles),
    /// As `CloneRange`, of a file as it was in a snapshot. ESTALE if that is gone.
    ClonePast {
        /// Which: the first file as it was at the end of this generation.
        generation: Generation,
        /// Of which file, to which.
        range: CloneRange,
    },
    /// Has the leader of shard 0 make snapshots of a directory, and delete old ones. To shard 0. ENOSPC beyond
    /// [`crate::limits::SCHEDULES_MAX`]. Reply: [`Reply::Done`].
    SetSchedule(Schedule),
    /// Changes nothing. As the only command of an entry it makes every replica keep a view of its
    /// state at that entry, for a digest. Reply: [`Reply::Done`].
    PrepareDigest,
    /// Records that the shard's replicas differ; `None`: they agree again. Reply: [`Reply::Done`].
    SetDivergence(Option<Box<Comparison>>),
    /// Sets the shard's time back to this, if it is later. Reply: [`Reply::Done`].
    RewindTime(Timestamp),
    /// As `CreateSnapshot`, charged to an ordinary user. EDQUOT beyond the share of this user or
    /// of all users (see [`crate::limits::SNAPSHOTS_PER_USER_MAX`]).
    CreateUserSnapshot {
        /// Of which directory.
        directory: InodeId,
        /// Its name.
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
}

/// See [`Command::Create`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Create {
    /// Directory.
    pub parent: InodeId,
    /// New name in it.
    pub name: FileName,
    /// What to make.
    pub node: NewNode,
    /// Permission bits before `umask`.
    pub mode: u32,
    /// Applied unless the directory has a default ACL.
    pub umask: u32,
    /// Owner.
    pub uid: u32,
    /// Group, unless the directory hands down its own (sgid).
    pub gid: u32,
}

/// What [`Create`] makes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewNode {
    /// A regular file, empty.
    File,
    /// A directory whose children live in this slot (stamped by the leader; a client sends the parent's).
    Directory {
        /// Where.
        slot: SlotId,
    },
    /// A symbolic link.
    Symlink {
        /// 1 to [`crate::limits::SYMLINK_BYTES_MAX`] bytes, any but NUL.
        target: Vec<u8>,
    },
    /// A named pipe.
    Fifo,
    /// A socket's name.
    Socket,
    /// A character device.
    CharDevice {
        /// Device number.
        rdev: u32,
    },
    /// A block device.
    BlockDevice {
        /// Device number.
        rdev: u32,
    },
}

impl NewNode {
    /// The kind of inode it becomes.
    pub fn kind(&self) -> FileKind {
        match self {
            NewNode::File => FileKind::File,
            NewNode::Directory { .. } => FileKind::Directory,
            NewNode::Symlink { .. } => FileKind::Symlink,
            NewNode::Fifo => FileKind::Fifo,
            NewNode::Socket => FileKind::Socket,
            NewNode::CharDevice { .. } => FileKind::CharDevice,
            NewNode::BlockDevice { .. } => FileKind::BlockDevice,
        }
    }
}

/// See [`Command::Rename`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rename {
    /// Directory of the old name.
    pub parent: InodeId,
    /// Old name.
    pub name: FileName,
    /// Directory of the new name.
    pub new_parent: InodeId,
    /// New name.
    pub new_name: FileName,
    /// What to do with an existing new name.
    pub mode: RenameMode,
    /// As in [`Command::Unlink`]. Clients send none any more: a replaced file lives on for a moment, for who has just looked its name up.
    pub unheld: Option<InodeId>,
}

/// What a rename does with an existing target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replace it, by POSIX rules.
    Replace,
    /// EEXIST (`RENAME_NOREPLACE`).
    NoReplace,
    /// Swap the two, which must both exist (`RENAME_EXCHANGE`).
    Exchange,
}

/// A time to set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetTime {
    /// The entry's time.
    Now,
    /// This one.
    At(Timestamp),
}

/// New attributes; `None` leaves the old. ctime becomes the entry's time if anything is set.
/// A change of owner or group clears suid and sgid of a file as Linux does, and a change of mode changes the access ACL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AttrChange {
    /// The 12 bits of [`crate::attr::MODE_BITS`].
    pub mode: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Access time.
    pub atime: Option<SetTime>,
    /// Modification time.
    pub mtime: Option<SetTime>,
    /// Clear suid, and sgid where group execution is allowed (a write or truncation by another than root).
    pub kill_privileges: bool,
}

/// See [`Command::Commit`]. Every byte of a segment is committed by one command, to files of its slot, or never.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    /// At most [`crate::limits::FILES_PER_COMMIT_MAX`], each once.
    pub files: Vec<FileCommit>,
    /// The objects that `files` refers to, all stored.
    pub segments: Vec<NewSegment>,
}

/// An object that has been stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSegment {
    /// Its id.
    pub id: SegmentId,
    /// Bytes of data in it (footer not counted).
    pub length: u64,
}

/// What changes in one file; applied in the order of the fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileCommit {
    /// A regular file.
    pub inode: InodeId,
    /// First drop all content from this byte on; the size becomes at most this.
    pub cut: Option<u64>,
    /// Then make these ranges read as zeros, the size unchanged.
    pub punch: Vec<FileRange>,
    /// Then put this content.
    pub content: CommitContent,
    /// Then the size becomes at least this.
    pub size: u64,
    /// Then these attributes; mtime, if `None`, becomes the entry's time when content changed.
    pub change: AttrChange,
    /// When it was changed last, by the client's clock: the new ctime, if that lies between the old one and the entry's time.
    pub changed: Option<Timestamp>,
    /// The version that whole content was made from: EAGAIN if the file has another, so that nobody's bytes are lost.
    pub base: Option<u64>,
    /// The bytes are those of `base`, only stored elsewhere: version, times and privileges stay, unless the size changes.
    pub moved: bool,
}

/// New content of a [`FileCommit`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommitContent {
    /// Extents in ascending order without overlap; may be empty.
    Extents(Vec<Extent>),
    /// The whole content, at most [`crate::limits::INLINE_BYTES_MAX`]: all extents are dropped, and the size is its length
    /// (or the commit's `size`, if larger).
    Inline(#[serde(with = "serde_bytes")] Vec<u8>),
    /// As `Extents`, but what lies from `from` on was appended: it goes to the end that the file has after all other fields of the
    /// commit, whoever has written there meanwhile. The reply's size tells where: the appended bytes are the last ones.
    Appended {
        /// In ascending order without overlap, with the places that the client saw.
        extents: Vec<Extent>,
        /// Where the client saw the end.
        from: u64,
        /// By so many bytes the file grows; what no extent covers reads as zeros.
        length: u64,
    },
    /// These bytes go to the end and stay in the inode. EAGAIN if the file would be larger than
    /// [`crate::limits::INLINE_BYTES_MAX`]. Nothing else of the content changes with it.
    AppendedInline(#[serde(with = "serde_bytes")] Vec<u8>),
}

impl CommitContent {
    /// Its extents.
    pub fn extents(&self) -> &[Extent] {
        match self {
            CommitContent::Extents(extents) | CommitContent::Appended { extents, .. } => extents,
            CommitContent::Inline(_) | CommitContent::AppendedInline(_) => &[],
        }
    }

    /// Done twice, it would append twice.
    pub fn appends(&self) -> bool {
        matches!(self, CommitContent::Appended { .. } | CommitContent::AppendedInline(_))
    }

    /// The bytes that it brings itself.
    pub fn inline(&self) -> &[u8] {
        match self {
            CommitContent::Inline(bytes) | CommitContent::AppendedInline(bytes) => bytes,
            CommitContent::Extents(_) | CommitContent::Appended { .. } => &[],
        }
    }
}

/// See [`Command::CloneRange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneRange {
    /// The file that has the bytes.
    pub from: InodeId,
    /// Where they begin there.
    pub from_offset: u64,
    /// The file that gets them.
    pub to: InodeId,
    /// Where they begin here.
    pub to_offset: u64,
    /// How many; the first file has them all.
    pub length: u64,
}

/// See [`Command::CloneFiles`]. The copies have all that the files had but their links, and share the stored bytes. All are made or none: EEXIST,
/// EISDIR, ENOENT (no such file then), ESTALE (the snapshot is gone), EXDEV (a file is of another slot than the directory), E2BIG
/// (more than [`crate::limits::EXTENTS_PER_COMMIT_MAX`] extents).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneFiles {
    /// The directory that gets them.
    pub parent: InodeId,
    /// The files are those at the end of this generation.
    pub generation: Generation,
    /// New names in ascending order, and what each is a copy of: at most [`crate::limits::FILES_PER_CLONE_MAX`].
    pub files: Vec<(FileName, InodeId)>,
}

/// What may exist before a [`Command::SetXattr`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum XattrMode {
    /// Anything.
    Any,
    /// Nothing, else EEXIST.
    Create,
    /// The attribute, else ENODATA.
    Replace,
}

/// What a command answered; kept with the session for retries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Carried out, nothing to tell.
    Done,
    /// Refused, nothing changed.
    Refused(Errno),
    /// The session is not known, or the operation is older than what the session has acknowledged; nothing changed.
    Stale,
    /// The new session.
    Session(SessionId),
    /// The inode after the change.
    Inode(Attr),
    /// A name is gone.
    Unlinked {
        /// The inode it named.
        inode: InodeId,
        /// The inode has no name left and is kept for this session until [`Command::ReleaseOrphans`].
        held: bool,
    },
    /// A name has moved.
    Renamed {
        /// The moved inode.
        inode: InodeId,
        /// The inode that lost the new name, if one did; when exchanging: the other one.
        replaced: Option<InodeId>,
        /// The replaced inode has no name left and is kept for this session until [`Command::ReleaseOrphans`].
        held: bool,
    },
    /// One result per file of the commit, in order. A file that is gone does not keep the others from being committed.
    Committed(Vec<Result<Attr, Errno>>),
    /// How far a reclaim came.
    Reclaimed {
        /// Inodes that are not orphans any more.
        inodes: u64,
    },
    /// Nothing happened: this is needed of other shards. Never kept for retries.
    Wants(Vec<Want>),
    /// What was wanted, now locked.
    Facts(Vec<Fact>),
    /// Nothing happened: a change under way has locked what is needed. Never kept for retries.
    Busy,
    /// Nothing happened: this shard does not own the slot. Never kept for retries.
    Elsewhere,
    /// The new directory, which is delegated to the client.
    Delegated(Attr),
    /// These ids are the client's to give: the first, and how many.
    Reserved {
        /// The first.
        first: InodeId,
        /// So many, one after the other.
        count: u32,
    },
    /// A reply per delivered change, in order: [`Reply::Done`], [`Reply::Committed`] or [`Reply::Refused`].
    Delivered(#[serde(deserialize_with = "crate::codec::nested")] Vec<Reply>),
    /// Nothing happened: the directory is delegated to another client, which must be asked for it. Never kept for retries.
    Held {
        /// The directory.
        directory: InodeId,
        /// Whose it is.
        holder: SessionId,
    },
    /// Nothing happened: the name lives in a fragment of this directory. Never kept for retries.
    Fragmented(InodeId, Fragments),
    /// What became of a lock that was wanted.
    Lock(LockReply),
    /// The generation that a new snapshot shows.
    Snapshot(Generation),
    /// The first of the copies; the others have the ids after it, in their order.
    Cloned(InodeId),
}

impl Reply {
    /// Whether the change was answered for good: a retry gets the same reply.
    pub fn is_final(&self) -> bool {
        !matches!(
            self,
            Reply::Wants(_)
                | Reply::Facts(_)
                | Reply::Busy
                | Reply::Elsewhere
                | Reply::Fragmented(..)
                | Reply::Stale
                | Reply::Held { .. }
                | Reply::Lock(LockReply::Blocked(_) | LockReply::Held(_))
        )
    }
}

impl Command {
    /// Whether it may touch several shards, or what is delegated to others: it changes names and the links of what they mean, or what the
    /// fragments of a directory repeat of it.
    pub fn may_cross(&self) -> bool {
        matches!(
            self,
            Command::Create(_)
                | Command::CreateDelegated(_)
                | Command::CreateNear(_)
                | Command::CloneFiles(_)
                | Command::Unlink { .. }
                | Command::Rmdir { .. }
                | Command::Rename(_)
                | Command::Link { .. }
                | Command::SetAttr { .. }
                | Command::SetXattr { .. }
                | Command::RemoveXattr { .. }
                | Command::Fragment { .. }
        )
    }

    /// Has a change of names name the directories where they live, as `home` tells: another one if theirs is fragmented.
    pub fn send_names_home(&mut self, home: impl Fn(InodeId, &FileName) -> InodeId) {
        match self {
            Command::Create(create) | Command::CreateDelegated(create) | Command::CreateNear(create) => {
                create.parent = home(create.parent, &create.name);
            }
            Command::Unlink { parent, name, .. }
            | Command::Rmdir { parent, name }
            | Command::Link { parent, name, .. } => *parent = home(*parent, name),
            Command::Rename(rename) => {
                rename.parent = home(rename.parent, &rename.name);
                rename.new_parent = home(rename.new_parent, &rename.new_name);
            }
            _ => {}
        }
    }

    /// Of which inodes' shard the change is: the directory of the (old) name, or the inodes themselves. One shard has all.
    pub fn home(&self) -> Vec<InodeId> {
        match self {
            Command::Create(create) | Command::CreateDelegated(create) | Command::CreateNear(create) => {
                vec![create.parent]
            }
            Command::CloneFiles(clone) => vec![clone.parent],
            Command::ReserveInodes { directory, .. } => vec![*directory],
            Command::Deliver(delivery) => vec![delivery.directory],
            Command::Unlink { parent, .. } | Command::Rmdir { parent, .. } | Command::Link { parent, .. } => {
                vec![*parent]
            }
            Command::Rename(rename) => vec![rename.parent],
            Command::SetAttr { inode, .. }
            | Command::SetXattr { inode, .. }
            | Command::RemoveXattr { inode, .. }
            | Command::Lock { inode, .. } => vec![*inode],
            Command::Commit(commit) => commit.files.iter().map(|f| f.inode).collect(),
            Command::CloneRange(range) | Command::ClonePast { range, .. } => vec![range.to],
            Command::ReleaseOrphans { inodes } | Command::Reclaim { inodes } => inodes.clone(),
            Command::Decide(decide) => decide.command.home(),
            Command::Fragment { directory, .. } | Command::ReleaseNames { directory, .. } => vec![*directory],
            Command::OpenSession
            | Command::ReopenSession { .. }
            | Command::CloseSession { .. }
            | Command::JoinSession { .. }
            | Command::ForgetSegments { .. }
            | Command::SetShardMap(_)
            | Command::Prepare { .. }
            | Command::Finish { .. }
            | Command::Abort { .. }
            | Command::Forget { .. }
            | Command::PrepareDigest
            | Command::SetDivergence(_)
            | Command::RewindTime(_)
            | Command::Revoke { .. }
            | Command::TakeNames { .. }
            | Command::Stage { .. }
            | Command::SetSnapshots(_)
            | Command::DropHistory { .. }
            | Command::CreateSnapshot { .. }
            | Command::CreateUserSnapshot { .. }
            | Command::ReportStaged { .. }
            | Command::DeleteSnapshot { .. }
            | Command::SetSchedule(_)
            | Command::Split { .. } => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    /// Golden bytes: the log is a format, so this may only grow.
    #[test]
    fn a_log_entry_keeps_its_format() {
        let entry = LogEntry {
            time: Timestamp(5),
            generation: Generation::FIRST,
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
        let bytes = codec::encode(&entry);
        assert_eq!(bytes, [1, 10, 1, 1, 3, 9, 8, 3, 1, 1, b'x', 0]);
        assert_eq!(codec::decode::<LogEntry>(&bytes), Ok(entry));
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
            assert_eq!(codec::encode(&content), bytes);
            assert_eq!(codec::decode(bytes), Ok(content));
        }
    }
}
