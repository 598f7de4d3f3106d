//! One row of facts for each command: how client, server and engine must treat it.
//!
//! Not here: what a command does to the state (engine).
//! Invariants: no match on commands has a catch-all arm, so a new command does not compile without
//! its row. Computing a row does not allocate. The engine reads `sender`, `home`, `may_cross` and
//! `waits_for_generation` when it replays a log, so these never change for an existing command.

use super::delegation::Delivery;
use super::size::{self, COMMAND_BYTES, NUMBER_BYTES};
use super::{
    CloneFiles, Command, Commit, Create, DamageChange, Decide, Expected, FileCommit, LoggedObject, NearQuota, NewNode,
    Publish, PublishedContent, Rename, XattrMode, validate,
};
use crate::attr::{AttrChange, FileKind};
use crate::damage::LOST_RANGES_MAX;
use crate::error::Errno;
use crate::file_lock::LockChange;
use crate::ids::{InodeId, SessionId, SlotId};
use crate::intent::Want;
use crate::interim::SnapshotAmendment;
use crate::kept_files::KeptFiles;
use crate::level::FeatureLevel;
use crate::limits::{
    FILE_BYTES_MAX, FILES_PER_CLONE_MAX, INODES_PER_RELEASE_MAX, INODES_PER_RESERVE_MAX, LOCKS_PER_FILE_MAX,
    NAME_BYTES_MAX, NOTE_BYTES_MAX, NOTES_PER_COMMAND_MAX, SEGMENTS_PER_REQUEST_MAX, STAGED_PLACE_BYTES_MAX,
    XATTR_VALUE_BYTES_MAX,
};
use crate::name::FileName;
use crate::note::Note;
use crate::uses::NamedJob;

/// The row of one command; see [`Command::facts`].
#[derive(Debug, Clone, Copy)]
pub struct CommandFacts<'a> {
    pub sender: SentBy,
    /// The lowest feature level at which the command may enter a log.
    pub level: FeatureLevel,
    /// No file permission covers the command, so an ordinary user may not send it.
    pub needs_root: bool,
    pub home: HomeInodes<'a>,
    /// A live inode outside `home` that the command uses. It may be in another shard.
    pub other_inode: Option<InodeId>,
    /// The slots in which the command creates directories. They may be in other shards.
    pub new_directory_slots: &'a [SlotId],
    pub touches: Touches<'a>,
    /// The directory on which the reply may grant a client lease.
    pub leased_with_reply: Option<InodeId>,
    /// The command may need other shards, or a directory that is delegated to another client.
    pub may_cross: bool,
    /// The command is `Busy` while its shard waits to enter a newer generation. True for every
    /// change that a snapshot can show; false for the commands that the shard may be waiting for.
    pub waits_for_generation: bool,
    /// Applying the command twice equals applying it once, so a new session may send it again.
    pub repeatable: bool,
    /// The command is refused when the disks are nearly full.
    pub needs_space: bool,
    /// An upper bound of the encoded size of the command with its envelope.
    pub encoded_bytes_max: usize,
    /// The result of checking the command's fields, except for `bulk`.
    pub(super) validity: Result<(), Errno>,
    /// The part that is too expensive to check each time the row is computed.
    pub(super) bulk: Option<Bulk<'a>>,
}

/// The origin of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SentBy {
    /// A client. The shard's leader may propose the command too.
    Client,
    /// The shard's leader.
    Leader,
    /// The shard's leader, on behalf of this session.
    LeaderFor(SessionId),
    /// The leader of any shard, through the leader of this shard.
    AnyLeader,
    /// The shard's leader, around a client's change and with that change's op id.
    Coordinator,
}

/// The inodes whose shard applies a command. They must all be in one shard.
#[derive(Debug, Clone, Copy)]
pub enum HomeInodes<'a> {
    /// A leader chooses the shard; a client's command goes to shard 0.
    None,
    One(InodeId),
    Many(&'a [InodeId]),
    Committed(&'a [FileCommit]),
}

/// The cached data that a command makes outdated. Client leases on it are recalled first.
#[derive(Debug, Clone, Copy)]
pub enum Touches<'a> {
    Nothing,
    /// The names in a directory.
    Directory(InodeId),
    /// The attributes of an inode.
    Inode(InodeId),
    /// The names in a directory, and the attributes of an inode.
    DirectoryAndInode(InodeId, InodeId),
    /// The names in `parent` and `source`, and the subdirectory `name` of `parent` if it exists.
    Subdirectory {
        parent: InodeId,
        name: &'a FileName,
        source: Option<InodeId>,
    },
    /// The attributes of these files.
    Committed(&'a [FileCommit]),
    /// All inodes of a delivery, if its delegation was revoked. Before that they are not leased.
    Delivered(&'a Delivery),
    /// The records that a cross-shard change locks.
    Wanted(&'a [Want]),
}

/// A list of changes inside one command.
#[derive(Debug, Clone, Copy)]
pub(super) enum Bulk<'a> {
    Commit(&'a Commit),
    Delivery(&'a Delivery),
}

impl Command {
    /// The directories of a command that adds, removes or moves one name.
    pub fn parent_directories(&self) -> impl Iterator<Item = InodeId> + use<> {
        let (first, second) = match self {
            Command::Create(new) => (Some(new.parent), None),
            Command::Link { parent, .. } | Command::Unlink { parent, .. } | Command::Rmdir { parent, .. } => {
                (Some(*parent), None)
            }
            Command::Rename(rename) if rename.parent == rename.new_parent => (Some(rename.parent), None),
            Command::Rename(rename) => (Some(rename.parent), Some(rename.new_parent)),
            _ => (None, None),
        };
        first.into_iter().chain(second)
    }

    /// The table. A row starts from `bookkeeping`, `change`, `names_in` or `attributes_of`.
    pub fn facts(&self) -> CommandFacts<'_> {
        use {Command::*, SentBy::*, Touches::Nothing};
        match self {
            Create(new) => create(new).leasing(new.parent),
            CreateDelegated(new) => create_directory(new).leasing(new.parent),
            CreateNear(new) => create_directory(new).root_only(),
            Unlink { parent, .. } => names_in(*parent),
            Rmdir { parent, name } => rmdir(*parent, name),
            Rename(names) => rename(names),
            RenameIf(names, expected) => rename(names).expecting(*expected),
            UnlinkIf { parent, expected, .. } => names_in(*parent).expecting(*expected),
            Detach { parent, name, .. } => rmdir(*parent, name).root_only().since(2),
            Publish(files) => publish(files),
            Link { inode, parent, .. } => link(*inode, *parent),
            LinkOrphan { inode, parent, .. } => link(*inode, *parent).since(3),
            SetAttr { inode, change, size } => set_attr(*inode, change, *size),
            SetXattr { inode, value, mode, .. } => set_xattr(*inode, value, *mode),
            RemoveXattr { inode, .. } => attributes_of(*inode).crossing(),
            Commit(_) | CommitLogged(..) | CommitGuarded(..) => any_commit(self),
            CloneRange(range) => attributes_of(range.to).using(range.from).growing(),
            ClonePast { range, .. } => attributes_of(range.to).growing(),
            CloneFiles(clone) => clone_files(clone).root_only(),
            Lock { inode, change } => file_lock(*inode, change),
            ReserveInodes { directory, count } => reserve_inodes(*directory, *count),
            Deliver(delivery) => deliver(delivery),
            Adopt { directory } => names_in(*directory).leasing(*directory).since(2),
            Annotate { inodes, notes } => annotate(inodes, notes).since(2),
            RecordUses { .. } | IndexUses { .. } => uses(self).since(3),
            ReleaseOrphans { inodes } => release_orphans(inodes),
            Stage { place, .. } => staging(place.as_deref().unwrap_or_default()).root_only(),
            ReportStaged { place, .. } => staging(place).since(2),
            CreateSnapshot { .. } | CreateUserSnapshot { .. } | CreateSnapshotAtHome { .. } => snapshot(self).growing(),
            DeleteSnapshot { .. } | DeleteSnapshotAtHome { .. } => snapshot(self),
            AmendSnapshots(amendment) => amend_snapshots(amendment).since(3),
            SetSchedule(_) => change(Client, Nothing).root_only(),
            Prepare { wants, .. } => change(AnyLeader, Touches::Wanted(wants)).plus_bytes(size::wants(wants)),
            Decide(decision) => decide(decision),
            Finish { steps, .. } => bookkeeping(AnyLeader).plus_bytes(steps.iter().map(size::step).sum()),
            Abort { .. } | Revoke { .. } => bookkeeping(Leader),
            Forget { intents } => bookkeeping(Leader).plus_numbers(3 * intents.len()),
            Fragment { directory, slots } => fragment(*directory, slots),
            Unfragment { directory, names } => unfragment(*directory, names).since(3),
            TakeNames { parts, .. } => change(AnyLeader, Nothing).plus_bytes(size::moved_names(parts)),
            ReleaseNames { directory, .. } => change(Leader, Nothing).at(*directory),
            SetSnapshots(snapshots) => change(AnyLeader, Nothing).plus_numbers(2 * snapshots.live.len()),
            EndGeneration => change(Leader, Nothing).since(3),
            OpenSession | ReopenSession { .. } | JoinSession { .. } => bookkeeping(Leader),
            OpenTenantSession { .. } | PrepareDigest | RewindTime(_) => bookkeeping(Leader).since(2),
            SkipSessions { .. } | Declare { .. } | Thaw { .. } => bookkeeping(Leader).since(3),
            LinkSlots { links, .. } => bookkeeping(Leader).plus_numbers(links.len()).since(3),
            Freeze { .. } => bookkeeping(AnyLeader).since(3),
            CloseSession { .. } | ExpireSession { .. } | SweepSessions { .. } | NoteSilence(_) => session_end(self),
            KeepFiles { files, .. } => keep_files(files.as_ref()).since(4),
            Cancel { home } | ResumeDelegation { directory: home } => bookkeeping(Client).at(*home).since(4),
            Reclaim { inodes } => orphans(Leader, inodes),
            ForgetSegments { .. } | Unlog { .. } | AbandonSegments { .. } | LoseSegments { .. } => segment_list(self),
            Damage { inode, change } => damage(*inode, change).since(4),
            DropHistory { records } => bookkeeping(Leader).plus_bytes(records.iter().map(size::bytes).sum()),
            SetShardMap(map) => bookkeeping(Leader).plus_bytes(size::shard_map(map)),
            Split { slots, mark, .. } => bookkeeping(Leader).plus_numbers(2 * slots.len()).plus_bytes(mark.len()),
            SetDivergence(it) => bookkeeping(Leader).plus_bytes(it.as_deref().map_or(0, size::comparison)).since(2),
            Purge { directory } => CommandFacts { sender: Leader, ..names_in(*directory).since(2) },
            Repack(repack) => change(Leader, Nothing).plus_numbers(8 * repack.moves.len()).since(2),
            SetAccessKey { .. } => bookkeeping(Leader).plus_bytes(size::ACCESS_KEY_BYTES).since(2),
            SetProjects(projects) => bookkeeping(AnyLeader).plus_bytes(size::projects(projects)).since(2),
            MarkProject { directory } | Retag { directory } => tagging(*directory).since(2),
            RecallAllowance { .. } | GrantAllowance { .. } => bookkeeping(Leader).since(2),
            NearQuota(near) => near_quota(near).since(2),
        }
    }

    /// Replaces the parent of each name by `home(parent, name)`, the fragment that holds the name.
    /// This is not part of the row because it needs mutable access.
    #[rustfmt::skip]
    pub fn route_to_fragments(&mut self, mut home: impl FnMut(InodeId, &FileName) -> InodeId) {
        use Command::*;
        let mut route = |parent: &mut InodeId, name: &FileName| *parent = home(*parent, name);
        match self {
            Create(new) | CreateDelegated(new) | CreateNear(new) => route(&mut new.parent, &new.name),
            Unlink { parent, name, .. } | Rmdir { parent, name } | Link { parent, name, .. } => route(parent, name),
            UnlinkIf { parent, name, .. } | Detach { parent, name, .. } => route(parent, name),
            LinkOrphan { parent, name, .. } => route(parent, name),
            Rename(rename) | RenameIf(rename, _) => {
                route(&mut rename.parent, &rename.name);
                route(&mut rename.new_parent, &rename.new_name);
            }
            SetAttr { .. } | SetXattr { .. } | RemoveXattr { .. } | Commit(_) | CloneRange(_) | ClonePast { .. }
            | CloneFiles(_) | Lock { .. } | ReserveInodes { .. } | Deliver(_) | ReleaseOrphans { .. } | Stage { .. }
            | ReportStaged { .. } | CreateSnapshot { .. } | CreateUserSnapshot { .. } | DeleteSnapshot { .. }
            | SetSchedule(_) | Prepare { .. } | Decide(_) | Finish { .. } | Abort { .. } | Forget { .. }
            | Fragment { .. } | TakeNames { .. } | ReleaseNames { .. } | SetSnapshots(_) | OpenSession
            | OpenTenantSession { .. }
            | ReopenSession { .. } | JoinSession { .. } | CloseSession { .. } | Reclaim { .. } | ForgetSegments { .. }
            | DropHistory { .. } | SetShardMap(_) | Split { .. } | SetDivergence(_) | Revoke { .. } | PrepareDigest
            | RewindTime(_) | SetProjects(_) | MarkProject { .. } | Retag { .. } | RecallAllowance { .. }
            | GrantAllowance { .. } | NearQuota(_) | Adopt { .. } | Purge { .. } | Repack(_) | SetAccessKey { .. }
            | RecordUses { .. } | IndexUses { .. } | ExpireSession { .. } | Cancel { .. }
            | Damage { .. } | ResumeDelegation { .. } | AbandonSegments { .. } | LoseSegments { .. }
            | Annotate { .. } | SkipSessions { .. } | CommitLogged(..) | Unlog { .. } | Declare { .. }
            | CommitGuarded(..) | NoteSilence(_) | KeepFiles { .. }
            | EndGeneration | Freeze { .. } | Thaw { .. } | SweepSessions { .. } | LinkSlots { .. }
            | Unfragment { .. } | CreateSnapshotAtHome { .. } | DeleteSnapshotAtHome { .. } | AmendSnapshots(_) => {}
            // Its sender has sorted the names into fragments.
            Publish(_) => {}
        }
    }
}

/// The creation or deletion of a snapshot.
fn snapshot(command: &Command) -> CommandFacts<'_> {
    let row = change(SentBy::Client, Touches::Nothing);
    match command {
        Command::CreateUserSnapshot { .. } => row.since(2),
        Command::CreateSnapshotAtHome { directory, .. } | Command::DeleteSnapshotAtHome { directory, .. } => {
            row.at(*directory).since(3)
        }
        _ => row,
    }
}

fn amend_snapshots(amendment: &SnapshotAmendment) -> CommandFacts<'_> {
    let row = change(SentBy::AnyLeader, Touches::Nothing);
    let with_names = |count: usize| row.plus_numbers(6 * count).plus_bytes(NAME_BYTES_MAX * count);
    match amendment {
        SnapshotAmendment::Begin { .. }
        | SnapshotAmendment::Add(_)
        | SnapshotAmendment::Remove(_)
        | SnapshotAmendment::Abandon(_) => row,
        SnapshotAmendment::Confirm(_) | SnapshotAmendment::MarkOverdue(_) => bookkeeping(SentBy::AnyLeader),
        SnapshotAmendment::CopyNames(named) => with_names(named.len()),
        SnapshotAmendment::GiveName { .. } => with_names(1).plus_numbers(2),
        SnapshotAmendment::Adopt(changes) => with_names(changes.len()),
        SnapshotAmendment::SetList { list, adopted } => row.plus_numbers(2 * (list.live.len() + adopted.len())),
    }
}

/// A command that recalls no lease and may be applied in any generation.
fn bookkeeping<'a>(sender: SentBy) -> CommandFacts<'a> {
    CommandFacts { waits_for_generation: false, ..change(sender, Touches::Nothing) }
}

/// A command that must be ordered with snapshots.
fn change(sender: SentBy, touches: Touches<'_>) -> CommandFacts<'_> {
    CommandFacts {
        sender,
        level: FeatureLevel::FIRST,
        needs_root: false,
        home: HomeInodes::None,
        other_inode: None,
        new_directory_slots: &[],
        touches,
        leased_with_reply: None,
        may_cross: false,
        waits_for_generation: true,
        repeatable: false,
        needs_space: false,
        encoded_bytes_max: COMMAND_BYTES,
        validity: Ok(()),
        bulk: None,
    }
}

/// A client's change of the names in a directory.
fn names_in<'a>(directory: InodeId) -> CommandFacts<'a> {
    change(SentBy::Client, Touches::Directory(directory)).at(directory).crossing()
}

/// A client's change of one inode.
fn attributes_of<'a>(inode: InodeId) -> CommandFacts<'a> {
    change(SentBy::Client, Touches::Inode(inode)).at(inode)
}

fn create(create: &Create) -> CommandFacts<'_> {
    let row = names_in(create.parent).growing().plus_bytes(size::symlink_target(create));
    let slots = if let NewNode::Directory { slot } = &create.node { std::slice::from_ref(slot) } else { &[] };
    CommandFacts { new_directory_slots: slots, validity: validate::create(create), ..row }
}

fn create_directory(new: &Create) -> CommandFacts<'_> {
    match new.node.kind() == FileKind::Directory {
        true => create(new),
        false => CommandFacts { validity: Err(Errno::EINVAL), ..create(new) },
    }
}

fn rmdir(parent: InodeId, name: &FileName) -> CommandFacts<'_> {
    names_in(parent).touching(Touches::Subdirectory { parent, name, source: None })
}

fn rename(rename: &Rename) -> CommandFacts<'_> {
    let (parent, name, source) = (rename.new_parent, &rename.new_name, Some(rename.parent));
    names_in(rename.parent).touching(Touches::Subdirectory { parent, name, source }).using(parent).leasing(parent)
}

fn link<'a>(inode: InodeId, parent: InodeId) -> CommandFacts<'a> {
    names_in(parent).touching(Touches::DirectoryAndInode(parent, inode)).using(inode).leasing(parent).growing()
}

/// Importing needs root, because other clients follow the addresses with their own credentials.
fn publish(publish: &Publish) -> CommandFacts<'_> {
    CommandFacts {
        needs_root: publish.files.iter().any(|file| matches!(file.content, PublishedContent::Foreign(..))),
        validity: publish.validate(),
        level: publish.files.iter().map(|file| file.expected.level()).fold(FeatureLevel(2), Ord::max),
        ..names_in(publish.parent).growing().plus_bytes(publish.files.iter().map(size::published).sum())
    }
}

fn annotate<'a>(inodes: &'a [InodeId], notes: &[Note]) -> CommandFacts<'a> {
    let row = CommandFacts { home: HomeInodes::Many(inodes), repeatable: true, ..bookkeeping(SentBy::Client) };
    row.growing()
        .plus_numbers(4 * notes.len().max(inodes.len()))
        .plus_bytes(notes.iter().map(Note::bytes).sum())
        .invalid_if(inodes.len() != notes.len(), Errno::EINVAL)
        .invalid_if(notes.len() > NOTES_PER_COMMAND_MAX, Errno::E2BIG)
        .invalid_if(notes.iter().any(|note| note.bytes() > NOTE_BYTES_MAX), Errno::E2BIG)
}

fn uses(command: &Command) -> CommandFacts<'_> {
    match command {
        Command::RecordUses { job, directories, uses } => {
            let row = report_of_uses(job.as_deref(), uses.len().max(directories.len()));
            CommandFacts { home: HomeInodes::Many(directories), ..row }
                .invalid_if(directories.len() != uses.len(), Errno::EINVAL)
        }
        Command::IndexUses { job, uses } => report_of_uses(Some(job), uses.len()).at(job.root),
        _ => unreachable!("the table passes only reports of uses"),
    }
}

fn report_of_uses<'a>(job: Option<&NamedJob>, count: usize) -> CommandFacts<'a> {
    let name_bytes = job.map_or(0, |job| job.name.len());
    bookkeeping(SentBy::Client)
        .growing()
        .plus_numbers(4 + 8 * count)
        .plus_bytes(name_bytes)
        .invalid_if(count > NOTES_PER_COMMAND_MAX || name_bytes > crate::limits::JOB_NAME_BYTES_MAX, Errno::E2BIG)
}

fn near_quota(near: &NearQuota) -> CommandFacts<'_> {
    CommandFacts { sender: SentBy::Coordinator, ..near.command.facts() }.plus_numbers(2 + 3 * near.left.len())
}

/// Changes of attributes may cross shards because fragments copy those of their directory.
fn set_attr(inode: InodeId, change: &AttrChange, size: Option<u64>) -> CommandFacts<'_> {
    CommandFacts { repeatable: true, validity: validate::attr_change(change), ..attributes_of(inode).crossing() }
        .invalid_if(size.is_some_and(|size| size > FILE_BYTES_MAX), Errno::EFBIG)
}

fn set_xattr(inode: InodeId, value: &[u8], mode: XattrMode) -> CommandFacts<'_> {
    CommandFacts { repeatable: mode == XattrMode::Any, ..attributes_of(inode).crossing().growing() }
        .plus_bytes(value.len())
        .invalid_if(value.len() > XATTR_VALUE_BYTES_MAX, Errno::E2BIG)
}

fn commit(commit: &Commit) -> CommandFacts<'_> {
    CommandFacts {
        home: HomeInodes::Committed(&commit.files),
        repeatable: commit.segments.is_empty() && !commit.files.iter().any(|file| file.content.appends()),
        needs_space: commit.files.iter().any(FileCommit::needs_space),
        bulk: Some(Bulk::Commit(commit)),
        ..change(SentBy::Client, Touches::Committed(&commit.files)).plus_bytes(size::commit(commit))
    }
}

fn commit_logged<'a>(files: &'a Commit, object: &LoggedObject) -> CommandFacts<'a> {
    CommandFacts { validity: object.segment_in(files).map(drop), ..commit(files).plus_bytes(object.0.len()) }
}

fn any_commit(command: &Command) -> CommandFacts<'_> {
    match command {
        Command::Commit(files) => commit(files),
        Command::CommitLogged(files, object) => commit_logged(files, object).since(3),
        Command::CommitGuarded(files, object, guards) => {
            let row = object.as_ref().map_or_else(|| commit(files), |object| commit_logged(files, object));
            row.plus_numbers(1 + 2 * guards.len()).invalid_if(guards.len() != files.files.len(), Errno::EINVAL).since(4)
        }
        _ => unreachable!("the command is no commit"),
    }
}

fn tagging<'a>(directory: InodeId) -> CommandFacts<'a> {
    change(SentBy::Leader, Touches::Nothing).at(directory).crossing()
}

fn clone_files(clone: &CloneFiles) -> CommandFacts<'_> {
    names_in(clone.parent)
        .growing()
        .plus_bytes(clone.files.iter().map(|(name, _)| size::bytes(name.as_bytes()) + NUMBER_BYTES).sum())
        .invalid_if(clone.files.len() > FILES_PER_CLONE_MAX, Errno::E2BIG)
}

fn file_lock(inode: InodeId, change: &LockChange) -> CommandFacts<'_> {
    let (locks, level) = match change {
        LockChange::Take(_) | LockChange::Release(_) => (1, FeatureLevel::FIRST),
        LockChange::HandBack(locks) => (locks.len(), FeatureLevel::FIRST),
        LockChange::TakeAtShard(_) | LockChange::Share(_) => (1, FeatureLevel::LOCK_QUEUES),
        LockChange::Reclaim(_) => (1, FeatureLevel::RECLAIMED_LOCKS),
    };
    CommandFacts { repeatable: true, level, ..bookkeeping(SentBy::Client).at(inode) }
        .plus_numbers(5 * locks)
        .invalid_if(locks > LOCKS_PER_FILE_MAX, Errno::ENOLCK)
}

fn reserve_inodes<'a>(directory: InodeId, count: u32) -> CommandFacts<'a> {
    let row = change(SentBy::Client, Touches::Nothing).at(directory).growing();
    row.invalid_if(count == 0 || count > INODES_PER_RESERVE_MAX, Errno::EINVAL)
}

/// A delivery is accepted on a nearly full disk, because programs already have their answers.
/// The client's next `ReserveInodes` is refused instead.
fn deliver(delivery: &Delivery) -> CommandFacts<'_> {
    let level = delivery.changes.iter().map(|delivered| delivered.change.level()).max().unwrap_or_default();
    CommandFacts { level, bulk: Some(Bulk::Delivery(delivery)), ..change(SentBy::Client, Touches::Delivered(delivery)) }
        .at(delivery.directory)
        .leasing(delivery.directory)
        .plus_bytes(delivery.changes.iter().map(|delivered| delivered.encoded_bytes_max()).sum())
}

fn fragment(directory: InodeId, slots: &[SlotId]) -> CommandFacts<'_> {
    CommandFacts { sender: SentBy::Leader, new_directory_slots: slots, ..names_in(directory).plus_numbers(slots.len()) }
}

fn unfragment(directory: InodeId, names: &[FileName]) -> CommandFacts<'_> {
    CommandFacts { sender: SentBy::Leader, ..names_in(directory).plus_bytes(names.len() * size::DENTRY_BYTES) }
}

fn orphans(sender: SentBy, inodes: &[InodeId]) -> CommandFacts<'_> {
    CommandFacts { home: HomeInodes::Many(inodes), ..bookkeeping(sender).plus_numbers(inodes.len()) }
}

fn release_orphans(inodes: &[InodeId]) -> CommandFacts<'_> {
    CommandFacts { repeatable: true, ..orphans(SentBy::Client, inodes) }
        .invalid_if(inodes.len() > INODES_PER_RELEASE_MAX, Errno::E2BIG)
}

fn session_end(command: &Command) -> CommandFacts<'_> {
    match command {
        Command::CloseSession { session } => bookkeeping(SentBy::LeaderFor(*session)),
        Command::ExpireSession { .. } => bookkeeping(SentBy::Leader).since(4),
        Command::SweepSessions { sessions, .. } => bookkeeping(SentBy::Leader).plus_numbers(sessions.len()).since(3),
        Command::NoteSilence(silent) => bookkeeping(SentBy::Leader).plus_numbers(2 * silent.len()).since(4),
        _ => unreachable!("the command ends no session"),
    }
}

fn keep_files<'a>(files: Option<&KeptFiles>) -> CommandFacts<'a> {
    let ranges = files.map_or(0, |files| files.listed.len());
    bookkeeping(SentBy::Leader).plus_numbers(2 * ranges)
}

fn segment_list(command: &Command) -> CommandFacts<'_> {
    match command {
        Command::ForgetSegments { segments } => bookkeeping(SentBy::Leader).plus_numbers(2 * segments.len()),
        Command::Unlog { segments } => bookkeeping(SentBy::Leader).plus_numbers(2 * segments.len()).since(3),
        Command::AbandonSegments { home, segments } | Command::LoseSegments { home, segments } => {
            bookkeeping(SentBy::Client)
                .at(*home)
                .plus_numbers(2 * segments.len())
                .invalid_if(segments.len() > SEGMENTS_PER_REQUEST_MAX, Errno::E2BIG)
                .since(4)
        }
        _ => unreachable!("the command is no list of segments"),
    }
}

/// A loss is recorded even on a nearly full disk, which may be its cause.
fn damage(inode: InodeId, change: &DamageChange) -> CommandFacts<'_> {
    let by_leader = self::change(SentBy::Leader, Touches::Nothing).at(inode);
    match change {
        DamageChange::Dropped(ranges) => CommandFacts { repeatable: true, ..attributes_of(inode) }
            .plus_numbers(2 * ranges.len())
            .invalid_if(ranges.len() > LOST_RANGES_MAX, Errno::E2BIG),
        DamageChange::Unsaved { .. } => CommandFacts { repeatable: true, ..attributes_of(inode) }.plus_numbers(2),
        DamageChange::Accept => attributes_of(inode),
        DamageChange::Audited { missing, stored } => by_leader.plus_numbers(5 * (missing.len() + stored.len())),
        DamageChange::Mark { .. } => by_leader,
        DamageChange::Unmark(marks) => by_leader.plus_numbers(2 * marks.len()),
    }
}

fn staging(folder: &str) -> CommandFacts<'_> {
    let row = bookkeeping(SentBy::Client).plus_bytes(folder.len());
    row.invalid_if(folder.len() > STAGED_PLACE_BYTES_MAX, Errno::EINVAL)
}

/// The coordinator has already recalled the leases for the inner command.
fn decide(decide: &Decide) -> CommandFacts<'_> {
    let inner = decide.command.facts();
    CommandFacts { home: inner.home, level: inner.level, ..change(SentBy::Coordinator, Touches::Nothing) }
        .plus_bytes(inner.encoded_bytes_max + size::reported_facts(&decide.facts))
}

impl<'a> CommandFacts<'a> {
    /// Whether the command commits a segment that a session other than `session` has written.
    pub fn has_foreign_segment(&self, session: SessionId) -> bool {
        match self.bulk {
            Some(Bulk::Commit(commit)) => commit.has_foreign_segment(session),
            Some(Bulk::Delivery(delivery)) => {
                let mut commits = delivery.changes.iter().filter_map(|delivered| delivered.change.commit());
                commits.any(|commit| commit.has_foreign_segment(session))
            }
            None => false,
        }
    }

    fn since(self, level: u16) -> Self {
        Self { level: FeatureLevel(level), ..self }
    }

    /// For a command that makes no new file to compare the old one with.
    fn expecting(self, expected: Expected) -> Self {
        Self { level: expected.level(), ..self }.invalid_if(expected == Expected::Unprotected, Errno::EINVAL)
    }

    fn at(self, inode: InodeId) -> Self {
        Self { home: HomeInodes::One(inode), ..self }
    }

    fn using(self, inode: InodeId) -> Self {
        Self { other_inode: Some(inode), ..self }
    }

    fn touching(self, touches: Touches<'a>) -> Self {
        Self { touches, ..self }
    }

    fn leasing(self, directory: InodeId) -> Self {
        Self { leased_with_reply: Some(directory), ..self }
    }

    fn root_only(self) -> Self {
        Self { needs_root: true, ..self }
    }

    fn crossing(self) -> Self {
        Self { may_cross: true, ..self }
    }

    fn growing(self) -> Self {
        Self { needs_space: true, ..self }
    }

    fn plus_bytes(self, bytes: usize) -> Self {
        Self { encoded_bytes_max: self.encoded_bytes_max + bytes, ..self }
    }

    fn plus_numbers(self, count: usize) -> Self {
        self.plus_bytes(count * NUMBER_BYTES)
    }

    fn invalid_if(self, is_invalid: bool, errno: Errno) -> Self {
        Self { validity: self.validity.and(validate::refuse(is_invalid, errno)), ..self }
    }
}

impl SentBy {
    /// Whether the command may be in the log with an op id of this session.
    pub fn allows(self, session: SessionId) -> bool {
        match self {
            SentBy::Client | SentBy::Coordinator => true,
            SentBy::Leader | SentBy::AnyLeader => session == SessionId::LEADER,
            SentBy::LeaderFor(client) => session == SessionId::LEADER || session == client,
        }
    }
}

impl HomeInodes<'_> {
    pub fn iter(self) -> impl Iterator<Item = InodeId> {
        (0..).map_while(move |index: usize| match self {
            HomeInodes::None => None,
            HomeInodes::One(inode) => (index == 0).then_some(inode),
            HomeInodes::Many(inodes) => inodes.get(index).copied(),
            HomeInodes::Committed(files) => files.get(index).map(|file| file.inode),
        })
    }

    pub fn first(self) -> Option<InodeId> {
        self.iter().next()
    }
}
