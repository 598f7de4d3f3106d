//! The requests of clients: reads, changes, file locks and snapshots.

use futures::future::try_join_all;
use pando_engine::read;
use pando_types::caller::Caller;
use pando_types::command::DamageChange;
use pando_types::delegation::{Delivery, LocalChange};
use pando_types::file_lock::Lock;
use pando_types::foreign::ForeignObject;
use pando_types::limits::{ANCESTORS_PER_RENAME_MAX, SHARDS_PER_REQUEST_MAX};
use pando_types::request::{
    ApplyChange, ChangesPage, FileRequest, FindBlocker, FoundFiles, InodeRead, ListChanges, ListDamaged, ReadLockHost,
    Response, Totals,
};
use pando_types::{
    Command, Envelope, Errno, FeatureLevel, FileName, FsError, InodeId, MapEpoch, NamedSnapshot, Reply, SegmentId,
    SessionId, ShardId, Timestamp,
};

use super::mount_summary::record_workers;
use super::{answer, any_replica, cache_group, logged, node_poll, read_shard, session, writers};
use crate::cross_shard::removed;
use crate::cross_shard::snapshots::at_home;
use crate::leader::Leader;
use crate::node::LocalNode;
use crate::placement::slots;
use crate::projects::{charge, nesting, room, settings, usage};
use crate::qos::{bandwidth, turn};
use crate::tenants::inodes::unused_id;
use crate::{admission, cross_shard, damage, scan};

pub(super) async fn read_inode(
    node: &LocalNode,
    caller: &Caller,
    epoch: MapEpoch,
    read: InodeRead,
) -> Result<Response, FsError> {
    let leader = node.reader_of(epoch, caller, &read)?;
    // Only the leader takes a shard's part of a limit.
    if read.is_for_any_replica() && !leader.is_active() && turn::is_limited(&leader, caller, &read) {
        return Err(node.redirect_to_leader(&leader));
    }
    leader.load.add(read.inode.slot());
    let turn = turn::of_read(&leader, caller, &read).await?;
    let answer = std::pin::pin!(async {
        if read.is_for_any_replica() {
            return Box::pin(any_replica::read(node, &leader, caller, &read)).await;
        }
        leader.read_live(caller, read.inode, &read.query, || node.long_reads.wait(&read.query)).await
    });
    let answer = match &turn {
        Some(turn) => turn.measure(answer).await?,
        None => answer.await?,
    };
    if read.snapshot.is_none() && matches!(&answer, Response::Attr(attr) if attr.fragments.is_some()) {
        leader.fragmented.note(read.inode);
    }
    logged::hide_from_old_client(&leader, caller, &answer).await?;
    Ok(answer)
}

pub(super) async fn dispatch(
    node: &LocalNode,
    caller: &Caller,
    epoch: MapEpoch,
    request: FileRequest,
) -> Result<Response, FsError> {
    match request {
        FileRequest::ApplyChange(request) => answer(request, |r| change(node, caller, epoch, r)).await,
        FileRequest::OpenSession(request) => answer(request, |r| session::open(node, caller, r)).await,
        FileRequest::JoinSession(request) => answer(request, |r| session::join(node, caller, r)).await,
        FileRequest::KeepAlive(request) => answer(request, |r| session::keep_alive(node, epoch, r)).await,
        FileRequest::DeclareHoldings(request) => answer(request, |r| session::declare(node, r)).await,
        FileRequest::CloseSession(request) => answer(request, |r| session::close(node, epoch, r)).await,
        FileRequest::PollRecalls(request) => answer(request, |r| session::poll_recalls(node, caller, epoch, r)).await,
        FileRequest::PollNode(request) => {
            Box::pin(answer(request, |r| node_poll::answer(node, caller, epoch, r))).await
        }

        FileRequest::TakeBandwidth(request) => answer(request, |r| bandwidth::take(node, caller.session, r)).await,
        FileRequest::PollCacheGroup(request) => Box::pin(answer(request, |r| cache_group::poll(node, caller, r))).await,
        FileRequest::SendMountSummary(request) => {
            answer(request, |r| std::future::ready(super::mount_summary::record(node, caller, r.summary))).await
        }
        FileRequest::ReportWorkers(request) => answer(request, |r| record_workers(node, caller, r)).await,
        FileRequest::ListDamaged(request) => Box::pin(answer(request, |r| list_damaged(node, caller, r))).await,
        FileRequest::ShareFile(request) => Box::pin(answer(request, |r| writers::share(node, caller, epoch, r))).await,
        FileRequest::PinSegments(request) => answer(request, |r| writers::pin(node, caller, epoch, r)).await,
        FileRequest::CheckUnchanged(request) => {
            answer(request, |r| writers::is_unchanged(node, caller, epoch, r)).await
        }
        FileRequest::ReturnWrites(request) => answer(request, |r| writers::take_return(node, caller, epoch, r)).await,
        FileRequest::ReadLockHost(request) => Box::pin(answer(request, |r| lock_host(node, caller, epoch, r))).await,
        FileRequest::ReadRoom(request) => Box::pin(answer(request, |r| room::read(node, epoch, r))).await,
        FileRequest::FindBlocker(request) => answer(request, |r| find_blocker(node, caller, epoch, r)).await,
        FileRequest::ReadRoot(request) => answer(request, |_| std::future::ready(Ok(InodeId::ROOT))).await,
        FileRequest::ReadTotals(request) => {
            answer(request, |r| read_shard(node, r.shard, move |view| read::totals(view, r.shard))).await
        }
        FileRequest::SumTotals(request) => Box::pin(answer(request, |r| sum_totals(node, r.shards))).await,
        FileRequest::ListSnapshots(request) => answer(request, |r| list_snapshots(node, r.of)).await,
        FileRequest::ListSnapshotsAtHome(request) => {
            Box::pin(answer(request, |r| list_at_home(node, epoch, r.directory))).await
        }
        FileRequest::ListSchedules(request) => {
            answer(request, |_| read_shard(node, ShardId(0), |view| read::schedules(view))).await
        }
        FileRequest::ReadProjects(request) => {
            Box::pin(answer(request, |r| usage::of_inode(node, epoch, r.inode, pando_types::ProjectId::NONE))).await
        }
        FileRequest::ListProjects(request) => Box::pin(answer(request, |_| usage::list(node))).await,
        FileRequest::ListChanges(request) => answer(request, |r| list_changes(node, caller, r)).await,
        FileRequest::ReadForeignObject(request) => {
            Box::pin(answer(request, |r| foreign_object(node, epoch, r.segment))).await
        }
        FileRequest::ReadApplied(request) => Box::pin(answer(request, |r| scan::applied(node, r.shard))).await,
        FileRequest::ScanNames(request) => Box::pin(answer(request, |r| scan::names(node, caller, r))).await,
        FileRequest::SumInodes(request) => Box::pin(answer(request, |r| scan::sums(node, caller, r))).await,
        FileRequest::CheckRemovable(request) => Box::pin(answer(request, |r| nesting::check_removable(node, r))).await,
        FileRequest::ListKeptSettings(request) => Box::pin(answer(request, |_| settings::list_kept(node))).await,
        FileRequest::RestoreSettings(request) => Box::pin(answer(request, |r| settings::restore(node, r))).await,
    }
}

/// Validates, routes and admits a command, then passes it to the module that runs it.
async fn change(node: &LocalNode, caller: &Caller, epoch: MapEpoch, request: ApplyChange) -> Result<Reply, FsError> {
    let ApplyChange { mut envelope, is_retry, hints } = request;
    envelope.validate()?;
    let leader = node.route_all(epoch, envelope.command.facts().home.iter())?;
    let session = envelope.op.session;
    leader.clients.renew(session);
    // Before the turn, so that a wait holds no place in the scheduler.
    logged::admit(node, &leader, caller, &mut envelope.command).await;
    let takes_leases = Some(caller.release) >= FeatureLevel::WRITE_LEASES.first_release();
    let _running = leader.recall_for_change(&envelope.command, session, takes_leases).await?;
    leader.undo_late_removals(&envelope.command).await?;
    if let Command::Deliver(delivery) = &envelope.command {
        leader.recall_for_delivery(delivery, session).await?;
    }
    let _removing = leader.guard_late_removals(&mut envelope.command, session).await?;
    let facts = envelope.command.facts();
    let may_cross = facts.may_cross;
    let turn = turn::of_change(&leader, caller, &envelope.command).await?;
    admission::admit_change(node, &leader, caller, &facts, is_retry)?;
    if !is_retry {
        bandwidth::count_commit(node, &envelope.command);
    }
    envelope.command = envelope.command.at_level(node.cluster.level.present());
    envelope.command = turn::restrict_delegations(turn.as_ref(), envelope.command)?;
    refuse_in_removed_tree(node, &leader, &mut envelope.command).await?;
    if let Command::Create(create) | Command::CreateDelegated(create) = &mut envelope.command {
        leader.hot_directories.count_create(create.parent, envelope.op.session);
        if !is_retry && leader.is_name_taken(envelope.op, create).await? {
            return Ok(Reply::Refused(Errno::EEXIST));
        }
        slots::assign(node, &leader.replica, create)?;
    }
    check_rename(node, &leader, caller.session, &envelope.command).await?;
    match envelope.command {
        Command::CreateSnapshot { .. } | Command::CreateUserSnapshot { .. } => {
            Box::pin(create_snapshot(node, &leader, envelope, is_retry)).await
        }
        Command::CreateSnapshotAtHome { .. } => Box::pin(at_home::create(node, &leader.replica, envelope)).await,
        Command::DeleteSnapshotAtHome { .. } => Box::pin(at_home::delete(node, &leader.replica, envelope)).await,
        Command::DeleteSnapshot { directory, .. } => {
            Box::pin(delete_snapshot(node, &leader, envelope, directory)).await
        }
        Command::Adopt { directory } if !is_retry && leader.is_changed_by_others(directory, envelope.op.session) => {
            Ok(Reply::Refused(Errno::EBUSY))
        }
        Command::Lock { .. } => Box::pin(leader.change_file_locks(envelope, is_retry, hints)).await,
        Command::Damage { .. } | Command::ReportStaged { .. } | Command::LoseSegments { .. } => {
            Box::pin(report_loss(node, &leader, envelope)).await
        }
        Command::Detach { directory, .. } => {
            let delay = removed::removal_delay(node, &leader.replica, directory);
            let reply = Box::pin(charge::run(node, &leader, envelope, may_cross)).await?;
            if reply == Reply::Done && !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            Ok(reply)
        }
        ref command => {
            let opens = hints.opens_for_writing && matches!(command, Command::Create(_));
            let reply = charge::run(node, &leader, envelope, may_cross).await?;
            if opens && let Reply::Inode(attr) = &reply {
                leader.lease_new_file(attr.inode, session);
            }
            Ok(reply)
        }
    }
}

async fn create_snapshot(
    node: &LocalNode,
    leader: &Leader,
    envelope: Envelope,
    is_retry: bool,
) -> Result<Reply, FsError> {
    if !is_retry {
        Box::pin(cross_shard::logged::move_everywhere(node)).await;
    }
    cross_shard::snapshots::create(node, &leader.replica, envelope).await
}

async fn delete_snapshot(
    node: &LocalNode,
    leader: &Leader,
    envelope: Envelope,
    directory: InodeId,
) -> Result<Reply, FsError> {
    cross_shard::snapshots::adopt_changes(node, &leader.replica, &[directory]).await?;
    let may_cross = envelope.command.facts().may_cross;
    let reply = Box::pin(charge::run(node, leader, envelope, may_cross)).await?;
    if reply == Reply::Done {
        Box::pin(cross_shard::snapshots::announce_deletion(node, &leader.replica)).await;
    }
    // Also after ENOENT, which an earlier try may have caused.
    Box::pin(cross_shard::snapshots::send_deletions(node, &leader.replica, directory)).await?;
    Ok(reply)
}

/// Does what the engine cannot do alone before a rename: asks other shards, and the store.
async fn check_rename(node: &LocalNode, leader: &Leader, sender: SessionId, command: &Command) -> Result<(), FsError> {
    if damage::may_move_marks(&leader.replica, command) {
        Box::pin(damage::prepare_rename(node, command)).await?;
    }
    if let Some(rename) = damage::replacement::rename_to_check(&leader.replica, sender, command) {
        Box::pin(damage::replacement::check(node, &leader.replica, sender, rename)).await?;
    }
    Ok(())
}

/// Applies a report that may need marks in other shards, or another audit.
async fn report_loss(node: &LocalNode, leader: &Leader, envelope: Envelope) -> Result<Reply, FsError> {
    let reply = leader.change(envelope.clone()).await?;
    match (envelope.command, &reply) {
        (
            Command::Damage { inode, change: DamageChange::Dropped(_) | DamageChange::Unsaved { .. } },
            Reply::Inode(_),
        ) => damage::spread_marks(node, inode).await,
        (Command::ReportStaged { session, .. }, Reply::Done) => node.damage.audit_again(session),
        (Command::LoseSegments { home, segments }, Reply::Done) => {
            damage::audit::record_users(node, envelope.op.session, home.slot(), segments).await?;
        }
        _ => {}
    }
    Ok(reply)
}

async fn list_damaged(node: &LocalNode, caller: &Caller, request: ListDamaged) -> Result<FoundFiles, FsError> {
    let leader = node.leader(node.shard_of(request.slot())?)?;
    turn::before_damage_search(&leader, caller, (request.top != InodeId::ROOT).then_some(request.top)).await?;
    damage::list(node, request).await
}

/// Makes the changes of a removed tree fail with ENOENT.
async fn refuse_in_removed_tree(node: &LocalNode, leader: &Leader, command: &mut Command) -> Result<(), FsError> {
    if removed::is_in_removed_tree(node, &leader.replica, command).await? {
        *command = not_found(command)?;
    }
    if let Command::Deliver(delivery) = command
        && let Some(removed_at) = removed::removal_time(node, &leader.replica, delivery).await?
    {
        refuse_creates_after(delivery, removed_at);
    }
    Ok(())
}

/// A command of the same shard that fails with ENOENT. The refusal goes through the log, so that
/// the retry of a change that was applied earlier gets its stored reply.
fn not_found(command: &Command) -> Result<Command, FsError> {
    let home = command.facts().home.first().unwrap_or(InodeId::ROOT);
    Ok(Command::Rmdir { parent: unused_id(home, 0), name: FileName::new(b"removed")? })
}

/// Replaces each later create by a change that fails with ENOENT. An earlier one is applied,
/// because its file may be open.
fn refuse_creates_after(delivery: &mut Delivery, removed_at: Timestamp) {
    for delivered in delivery.changes.iter_mut().filter(|delivered| delivered.time > removed_at) {
        if let LocalChange::Create { create, inode } | LocalChange::CreateGuarded { create, inode } = &delivered.change
        {
            // The inode does not exist yet, so no name leads to it.
            delivered.change = LocalChange::Remove { parent: create.parent, name: create.name.clone(), inode: *inode };
        }
    }
}

async fn find_blocker(
    node: &LocalNode,
    caller: &Caller,
    epoch: MapEpoch,
    request: FindBlocker,
) -> Result<Option<Lock>, FsError> {
    let FindBlocker { inode, wanted, wait, detect } = request;
    let leader = node.route(epoch, inode)?;
    turn::before_lock_search(&leader, caller, inode).await?;
    leader.find_blocker(inode, wanted.of(caller.session), wait, detect).await
}

async fn lock_host(
    node: &LocalNode,
    caller: &Caller,
    epoch: MapEpoch,
    request: ReadLockHost,
) -> Result<Vec<u8>, FsError> {
    let leader = node.route(epoch, request.inode)?;
    turn::before_lock_search(&leader, caller, request.inode).await?;
    Ok(leader.lock_host(request.inode, request.holder).await?.unwrap_or_default().into_bytes())
}

async fn foreign_object(node: &LocalNode, epoch: MapEpoch, segment: SegmentId) -> Result<ForeignObject, FsError> {
    let (slot, leader) = (segment.slot(), node.route(epoch, InodeId::new(segment.slot(), 0))?);
    let found = leader.replica.read_slot(slot, &|_| false, &|view, _| read::foreign_object(view, segment)).await?;
    found.map_err(|error| leader.replica.read_error(error))
}

async fn list_changes(node: &LocalNode, caller: &Caller, request: ListChanges) -> Result<ChangesPage, FsError> {
    let leader = node.leader(request.shard)?;
    let _turn = turn::of_changes_page(&leader, caller).await?;
    leader.list_changes(request).await
}

async fn sum_totals(node: &LocalNode, shards: Vec<ShardId>) -> Result<Totals, FsError> {
    if shards.len() > SHARDS_PER_REQUEST_MAX {
        return Err(FsError::user(Errno::E2BIG));
    }
    let reads = shards.into_iter().map(|shard| read_shard(node, shard, move |view| read::totals(view, shard)));
    Ok(try_join_all(reads).await?.into_iter().sum())
}

async fn list_snapshots(node: &LocalNode, directories: Vec<InodeId>) -> Result<Vec<NamedSnapshot>, FsError> {
    if directories.len() > ANCESTORS_PER_RENAME_MAX {
        return Err(FsError::user(Errno::E2BIG));
    }
    cross_shard::snapshots::list(node, &directories).await
}

async fn list_at_home(node: &LocalNode, epoch: MapEpoch, directory: InodeId) -> Result<Vec<NamedSnapshot>, FsError> {
    at_home::list(&node.route(epoch, directory)?.replica, directory).await
}
