//! The path of every command: check the sender, deduplicate, execute, and store the reply.
//!
//! Each file in `ops/` checks, then stages changes, then replies.
//! Invariants: a refusal comes before the first staged change. Execution depends only on the
//! command and the transaction.

use pando_types::caller::TenantId;
use pando_types::intent::Want;
use pando_types::project::Shortage;
use pando_types::{Command, Envelope, Errno, FileKind, Fragments, InodeId, OpId, ProjectId, Reply, SessionId, ShardId};

use crate::error::{Corrupt, EngineError};
use crate::keys::inode::{Head, Inode};
use crate::keys::slots::Slots;
use crate::kv::View;
use crate::txn::{Dedup, Txn};

mod access_key;
mod acl;
mod border;
mod clone;
mod commit;
mod create;
mod damage;
mod delegation;
mod detach;
mod divergence;
mod extents;
mod file_lock;
mod fragment;
pub(crate) mod freeze;
mod intent;
mod interim;
mod late_removal;
mod link;
mod logged;
mod names;
mod note;
mod orphan;
mod projects;
mod publish;
mod quota;
mod reclaim;
mod removed_trees;
mod rename;
mod repack;
mod reservation;
mod retag;
mod segments;
mod session;
mod setattr;
mod shard_map;
mod slot_links;
mod snapshots;
mod split;
mod staged;
mod unfragment;
mod unlink;
mod uses;
mod xattr;

/// Why an operation did not happen.
#[derive(Debug)]
pub(crate) enum OpError {
    /// The command is refused with this errno.
    Refused(Errno),
    /// A change in progress blocks the command.
    Busy,
    /// The command needs these records of other shards.
    Wants(Vec<Want>),
    /// The directory is delegated to another client.
    Held { directory: InodeId, holder: SessionId },
    /// The name belongs to a fragment of this directory.
    Fragmented(InodeId, Fragments),
    /// The shard's allowance of a quota is too small.
    Short(Shortage),
    /// The tree must be counted before it enters the project.
    NeedsMove { directory: InodeId, to: ProjectId },
    /// The store failed or is damaged, so the whole batch fails.
    Engine(EngineError),
}

impl From<Errno> for OpError {
    fn from(errno: Errno) -> OpError {
        OpError::Refused(errno)
    }
}

impl From<EngineError> for OpError {
    fn from(error: EngineError) -> OpError {
        OpError::Engine(error)
    }
}

impl From<Corrupt> for OpError {
    fn from(error: Corrupt) -> OpError {
        OpError::Engine(error.into())
    }
}

/// Mode of a new root directory.
const ROOT_MODE: u32 = 0o755;

/// The first entry of shard 0 gives it every slot and makes the root directory.
pub(crate) fn root<V: View>(txn: &mut Txn<'_, V>) -> Result<(), EngineError> {
    if txn.shard() != ShardId(0) {
        return Ok(());
    }
    txn.set_slots(Slots::all());
    txn.begin_slot(InodeId::ROOT.slot());
    let head = Head {
        mode: ROOT_MODE,
        nlink: 2,
        parent: InodeId::ROOT,
        ..Head::new(FileKind::Directory, txn.now(), txn.generation())
    };
    txn.insert(InodeId::ROOT, Inode { head, tail: Vec::new() })
}

/// Applies one command.
pub(crate) fn apply<V: View>(txn: &mut Txn<'_, V>, envelope: &Envelope) -> Result<Reply, EngineError> {
    let op = envelope.op;
    let facts = envelope.command.facts();
    if !facts.sender.allows(op.session) {
        return Ok(Reply::Refused(Errno::EPERM));
    }
    // `CloseSession` deletes the session's replies, so it is not deduplicated. It is idempotent.
    if op.session == SessionId::LEADER || matches!(envelope.command, Command::CloseSession { .. }) {
        if txn.is_behind && facts.waits_for_generation {
            return Ok(Reply::Busy);
        }
        return execute(txn, op, &envelope.command);
    }
    match txn.deduplicate(op, envelope.acked)? {
        Dedup::Applied(reply) => Ok(reply),
        Dedup::Stale => match envelope.command {
            Command::Cancel { home } => session::kept_reply(txn, op, home),
            _ => Ok(Reply::Stale),
        },
        Dedup::New => {
            if txn.is_behind && facts.waits_for_generation {
                return Ok(Reply::Busy);
            }
            if facts.home.iter().any(|inode| !txn.owns(inode.slot())) {
                return Ok(Reply::Elsewhere);
            }
            let reply = execute(txn, op, &envelope.command)?;
            if reply.is_final() {
                txn.record(op, &reply)?;
            }
            Ok(reply)
        }
    }
}

fn execute<V: View>(txn: &mut Txn<'_, V>, op: OpId, command: &Command) -> Result<Reply, EngineError> {
    txn.client = op.session;
    txn.keeps_orphans = false;
    match (removed_trees::refuse_command(txn, command), command) {
        (Err(error), _) => reply_of(Err(error)),
        (Ok(()), Command::Decide(decide)) => intent::decide(txn, op, decide),
        (Ok(()), Command::NearQuota(near)) => quota::execute_near(txn, op, near),
        (Ok(()), _) => dispatch(txn, op, command),
    }
}

#[rustfmt::skip]
fn dispatch<V: View>(txn: &mut Txn<'_, V>, op: OpId, command: &Command) -> Result<Reply, EngineError> {
    reply_of(match command {
        Command::OpenSession | Command::OpenTenantSession { .. } | Command::ReopenSession { .. }
        | Command::JoinSession { .. } | Command::CloseSession { .. } | Command::Declare { .. }
        | Command::SkipSessions { .. } | Command::SweepSessions { .. } | Command::NoteSilence(_)
        | Command::ExpireSession { .. } | Command::KeepFiles { .. }
        | Command::Cancel { .. } => change_sessions(txn, command),
        Command::Create(create) | Command::CreateNear(create) => create::create(txn, create),
        Command::CreateDelegated(create) => create::create_as(txn, create, create::Identity::Delegated(op.session)),
        Command::Unlink { parent, name, unheld } => unlink::unlink(txn, op.session, *parent, name, *unheld),
        Command::Rmdir { parent, name } => unlink::rmdir(txn, *parent, name),
        Command::Rename(rename) => rename::rename(txn, op.session, rename),
        Command::Link { inode, parent, name } => link::link(txn, *inode, *parent, name),
        Command::LinkOrphan { inode, parent, name } => link::link_orphan(txn, op.session, *inode, *parent, name),
        Command::SetAttr { inode, change, size } => setattr::setattr(txn, *inode, change, *size),
        Command::Commit(_) | Command::CommitLogged(..) | Command::CommitGuarded(..) => commit_files(txn, op, command),
        Command::Damage { inode, change } => damage::change(txn, *inode, change),
        Command::SetXattr { inode, name, value, mode } => xattr::set(txn, *inode, name, value, *mode),
        Command::RemoveXattr { inode, name } => xattr::remove(txn, *inode, name),
        Command::ReleaseOrphans { inodes } => orphan::release(txn, op.session, inodes),
        Command::Reclaim { inodes } => reclaim::reclaim(txn, inodes),
        Command::ForgetSegments { .. } | Command::Unlog { .. }
        | Command::AbandonSegments { .. } | Command::LoseSegments { .. } => change_segments(txn, command),
        Command::SetShardMap(map) => shard_map::set(txn, map),
        Command::Prepare { .. } | Command::Finish { .. } | Command::Abort { .. }
        | Command::Forget { .. } => change_intents(txn, command),
        Command::PrepareDigest | Command::Thaw { .. } => Ok(Reply::Done),
        Command::Freeze { epoch, slot_count } => freeze::freeze(txn, *epoch, *slot_count),
        Command::LinkSlots { slot, links } => slot_links::add(txn, *slot, links),
        Command::SetDivergence(comparison) => Ok(divergence::set(txn, comparison.as_deref())),
        Command::RewindTime(time) => Ok(rewind_time(txn, *time)),
        Command::Split { shard, slots, mark } => split::split(txn, *shard, slots, mark),
        Command::ReserveInodes { directory, count } => delegation::reserve(txn, op.session, *directory, *count),
        Command::Deliver(delivery) => delegation::deliver(txn, op.session, delivery),
        Command::Revoke { directory, holder } => delegation::revoke(txn, *directory, *holder),
        Command::Fragment { directory, slots } => fragment::fragment(txn, *directory, slots),
        Command::Unfragment { directory, names } => unfragment::unfragment(txn, *directory, names),
        Command::TakeNames { upto, parts } => fragment::take(txn, upto, parts),
        Command::ReleaseNames { directory, upto, hold } => fragment::release(txn, *directory, upto, *hold as usize),
        Command::CloneRange(range) => clone::clone_range(txn, range, None),
        Command::ClonePast { generation, range } => clone::clone_range(txn, range, Some(*generation)),
        Command::CloneFiles(clone) => clone::clone_files(txn, clone),
        Command::Lock { inode, change } => file_lock::change(txn, op.session, *inode, change),
        Command::Stage { session, place } => staged::set(txn, *session, place.as_deref()),
        Command::DropHistory { records } => snapshots::drop_history(txn, records),
        Command::ReportStaged { session, place, is_stored } => staged::report(txn, *session, place, *is_stored),
        Command::CreateSnapshot { .. } | Command::CreateUserSnapshot { .. } | Command::DeleteSnapshot { .. }
        | Command::CreateSnapshotAtHome { .. } | Command::DeleteSnapshotAtHome { .. } | Command::AmendSnapshots(_)
        | Command::SetSnapshots(_) | Command::EndGeneration => change_snapshots(txn, command),
        Command::SetSchedule(schedule) => snapshots::schedule(txn, schedule),
        Command::SetProjects(table) => projects::set(txn, table),
        Command::MarkProject { directory } => retag::mark(txn, *directory),
        Command::Retag { directory } => retag::retag(txn, *directory),
        Command::RecallAllowance { project, round } => projects::recall(txn, *project, *round),
        Command::GrantAllowance { project, round, allowance } => projects::grant(txn, *project, *round, *allowance),
        Command::ResumeDelegation { directory } => delegation::resume(txn, op.session, *directory),
        Command::Adopt { directory } => delegation::adopt(txn, op.session, *directory),
        Command::Detach { parent, name, directory } => detach::detach(txn, *parent, name, *directory),
        Command::Purge { directory } => detach::purge(txn, *directory),
        Command::Repack(repack) => repack::repack(txn, repack),
        Command::Publish(files) => publish::publish(txn, files),
        Command::RenameIf(rename, expected) => publish::rename_if(txn, rename, *expected),
        Command::UnlinkIf { parent, name, expected } => publish::unlink_if(txn, *parent, name, *expected),
        Command::SetAccessKey { id, key } => access_key::set(txn, *id, key.as_deref()),
        Command::Annotate { inodes, notes } => note::annotate(txn, inodes, notes),
        Command::RecordUses { job, directories, uses } => uses::record(txn, job.as_deref(), directories, uses),
        Command::IndexUses { job, uses } => uses::index(txn, job, uses),
        Command::Decide(_) | Command::NearQuota(_) => unreachable!("`execute` takes the commands that wrap another"),
    })
}

fn change_snapshots<V: View>(txn: &mut Txn<'_, V>, command: &Command) -> Result<Reply, OpError> {
    match command {
        Command::CreateSnapshot { directory, name } => snapshots::create(txn, *directory, name, None),
        Command::CreateUserSnapshot { directory, name, uid } => snapshots::create(txn, *directory, name, Some(*uid)),
        Command::DeleteSnapshot { directory, name } => snapshots::delete(txn, *directory, name),
        Command::CreateSnapshotAtHome { directory, name, generation, .. } => {
            interim::create(txn, *directory, name, *generation)
        }
        Command::DeleteSnapshotAtHome { directory, name, generation } => {
            interim::delete(txn, *directory, name, *generation)
        }
        Command::AmendSnapshots(amendment) => interim::amend(txn, amendment),
        Command::SetSnapshots(list) => snapshots::set(txn, list, &Default::default()),
        Command::EndGeneration => snapshots::end_generation(txn),
        _ => unreachable!("the command is not about snapshots"),
    }
}

fn commit_files<V: View>(txn: &mut Txn<'_, V>, op: OpId, command: &Command) -> Result<Reply, OpError> {
    match command {
        Command::Commit(files) => commit::commit(txn, files),
        Command::CommitLogged(files, object) => logged::commit(txn, files, object, commit::commit),
        Command::CommitGuarded(files, None, guards) => commit::commit_guarded(txn, files, guards, op.session),
        Command::CommitGuarded(files, Some(object), guards) => {
            logged::commit(txn, files, object, |txn, files| commit::commit_guarded(txn, files, guards, op.session))
        }
        _ => unreachable!("the command is no commit"),
    }
}

fn change_sessions<V: View>(txn: &mut Txn<'_, V>, command: &Command) -> Result<Reply, OpError> {
    match command {
        Command::OpenSession => session::open(txn, TenantId::DEFAULT, 0),
        Command::OpenTenantSession { tenant, place } => session::open(txn, *tenant, *place),
        Command::ReopenSession { place } => session::reopen(txn, *place),
        Command::CloseSession { session } => session::close(txn, *session),
        Command::ExpireSession { session } => session::expire(txn, *session),
        // The refusal is stored, so a late copy of the change gets it too.
        Command::Cancel { .. } => Err(Errno::ECANCELED.into()),
        Command::Declare { session, declaration } => session::declare(txn, *session, *declaration),
        Command::SkipSessions { count } => Ok(session::skip(txn, *count)),
        Command::JoinSession { session } => session::join(txn, *session),
        Command::SweepSessions { sessions, folders } => session::sweep(txn, sessions, *folders),
        Command::NoteSilence(_) => Ok(Reply::Done),
        Command::KeepFiles { session, files } => session::keep_files(txn, *session, files.as_ref()),
        _ => unreachable!("`dispatch` passes only these"),
    }
}

fn change_segments<V: View>(txn: &mut Txn<'_, V>, command: &Command) -> Result<Reply, OpError> {
    match command {
        Command::ForgetSegments { segments } => segments::forget(txn, segments),
        Command::Unlog { segments } => logged::unlog(txn, segments),
        Command::AbandonSegments { segments, .. } => segments::abandon(txn, segments),
        Command::LoseSegments { segments, .. } => segments::lose(txn, segments),
        _ => unreachable!("`dispatch` passes only these"),
    }
}

fn change_intents<V: View>(txn: &mut Txn<'_, V>, command: &Command) -> Result<Reply, OpError> {
    match command {
        Command::Prepare { intent, wants } => intent::prepare(txn, *intent, wants),
        Command::Finish { intent, steps } => intent::finish(txn, *intent, steps),
        Command::Abort { intent } => intent::abort(txn, *intent),
        Command::Forget { intents } => intent::forget(txn, intents),
        _ => unreachable!("`dispatch` passes only these"),
    }
}

fn rewind_time<V: View>(txn: &mut Txn<'_, V>, time: pando_types::Timestamp) -> Reply {
    txn.rewind_time(time);
    Reply::Done
}

fn reply_of(result: Result<Reply, OpError>) -> Result<Reply, EngineError> {
    match result {
        Ok(reply) => Ok(reply),
        Err(OpError::Refused(errno)) => Ok(Reply::Refused(errno)),
        Err(OpError::Busy) => Ok(Reply::Busy),
        Err(OpError::Wants(wants)) => Ok(Reply::Wants(wants)),
        Err(OpError::Held { directory, holder }) => Ok(Reply::Held { directory, holder }),
        Err(OpError::Fragmented(directory, map)) => Ok(Reply::Fragmented(directory, map)),
        Err(OpError::Short(shortage)) => Ok(Reply::Short(shortage)),
        Err(OpError::NeedsMove { directory, to }) => Ok(Reply::NeedsMove { directory, to }),
        Err(OpError::Engine(error)) => Err(error),
    }
}
