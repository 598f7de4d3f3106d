//! Finds the queue of a client's request, and waits for its turn there.
//!
//! Not here: the order of turns (`scheduler/`). Invariants: without projects and without a watcher,
//! nothing is looked up. Work that another client waits for is charged, but never queued.

use std::sync::Arc;

use pando_engine::read::SnapshotView;
use pando_engine::{Kv, read};
use pando_types::caller::Caller;
use pando_types::command::delegation::{Delivery, LocalChange};
use pando_types::file_lock::LockChange;
use pando_types::project::{Activity, ProjectId, Projects};
use pando_types::request::{InodeRead, Query};
use pando_types::{Command, Errno, FsError, Generation, InodeId};
use tokio::time::Instant;

use crate::leader::Leader;
use crate::scheduler::samples::Origin;
use crate::scheduler::{Class, Turn, Urgency, Work};

/// The most inode ids in one reservation on a shared shard. It keeps deliveries about this short.
const SHARED_RESERVE_MAX: u32 = 64;
/// The size of a page of changed directories; see [`Work::Other`].
const CHANGES_PAGE_SIZE: u32 = 2000;
/// The size of a search for a conflicting file lock.
const LOCK_SEARCH_SIZE: u32 = 10;

/// A request, as far as its turn depends on it.
struct Demand<'a> {
    inode: Option<InodeId>,
    snapshot: Option<Generation>,
    work: Work<'a>,
    urgency: Urgency,
    may_wait: bool,
}

impl<'a> Demand<'a> {
    fn new(inode: Option<InodeId>, work: Work<'a>) -> Demand<'a> {
        Demand { inode, snapshot: None, work, urgency: Urgency::Foreground, may_wait: true }
    }
}

/// The turn of a read. `None` if the cluster has no projects.
pub(crate) async fn of_read<'a>(
    leader: &'a Leader,
    caller: &Caller,
    read: &InodeRead,
) -> Result<Option<Turn<'a>>, FsError> {
    // A client that cannot learn a file's project in time could not keep to its byte limit.
    let may_wait = !matches!(read.query, Query::ReadProjectId(_));
    let demand =
        || Demand { snapshot: read.snapshot, may_wait, ..Demand::new(Some(read.inode), Work::Read(&read.query)) };
    take(leader, caller, demand).await
}

/// Whether a limit on operations applies to a read.
pub(crate) fn is_limited(leader: &Leader, caller: &Caller, read: &InodeRead) -> bool {
    let Some(table) = leader.replica.projects_if_any() else { return false };
    let demand = Demand { snapshot: read.snapshot, ..Demand::new(Some(read.inode), Work::Read(&read.query)) };
    let project = payer_of(leader, caller, &table, &demand, Instant::now());
    table.chain(project).any(|(_, project)| project.qos.ops.is_some())
}

/// The turn of a change. Hold it until the change is applied.
pub(crate) async fn of_change<'a>(
    leader: &'a Leader,
    caller: &Caller,
    command: &Command,
) -> Result<Option<Turn<'a>>, FsError> {
    take(leader, caller, || demand_of(leader, caller, command)).await
}

/// Waits until a search for a conflicting lock may start. It holds no turn, since it mostly sleeps.
pub(crate) async fn before_lock_search(leader: &Leader, caller: &Caller, inode: InodeId) -> Result<(), FsError> {
    take(leader, caller, || Demand::new(Some(inode), Work::Other(LOCK_SEARCH_SIZE))).await.map(drop)
}

/// The search may wait for other shards, so it holds no place in the scheduler.
pub(crate) async fn before_damage_search(
    leader: &Leader,
    caller: &Caller,
    top: Option<InodeId>,
) -> Result<(), FsError> {
    take(leader, caller, || Demand::new(top, Work::Other(1))).await.map(drop)
}

/// The turn of a page of changed directories.
pub(crate) async fn of_changes_page<'a>(leader: &'a Leader, caller: &Caller) -> Result<Option<Turn<'a>>, FsError> {
    take(leader, caller, || Demand { urgency: Urgency::Bulk, ..Demand::new(None, Work::Other(CHANGES_PAGE_SIZE)) })
        .await
}

/// Keeps a client from making changes that the scheduler does not see in time. Under a limit, it
/// gets no delegation and no inode ids. On a shared shard it gets few inode ids.
pub(crate) fn restrict_delegations(turn: Option<&Turn<'_>>, command: Command) -> Result<Command, FsError> {
    let Some(turn) = turn else { return Ok(command) };
    Ok(match command {
        Command::CreateDelegated(create) if turn.is_limited => Command::Create(create),
        Command::ReserveInodes { .. } | Command::Adopt { .. } if turn.is_limited => {
            return Err(FsError::user(Errno::EBUSY));
        }
        Command::ReserveInodes { directory, count } if turn.is_shared => {
            Command::ReserveInodes { directory, count: count.min(SHARED_RESERVE_MAX) }
        }
        other => other,
    })
}

fn demand_of<'a>(leader: &Leader, caller: &Caller, command: &'a Command) -> Demand<'a> {
    let demand = Demand::new(command.facts().home.first(), Work::Change(command));
    match command {
        Command::Lock { change: LockChange::Release(_) | LockChange::HandBack(_) | LockChange::Reclaim(_), .. }
        | Command::Cancel { .. }
        | Command::ReleaseOrphans { .. } => Demand { may_wait: false, ..demand },
        // A client commits its closed files before it returns a directory.
        Command::Commit(_) | Command::CommitLogged(..) | Command::CommitGuarded(..) | Command::ReserveInodes { .. } => {
            Demand { may_wait: !leader.is_returning(caller.session), ..demand }
        }
        Command::Deliver(delivery) => {
            Demand { inode: Some(first_inode(delivery)), may_wait: !leader.is_returning(caller.session), ..demand }
        }
        Command::CloneFiles(_) | Command::CreateNear(_) | Command::Annotate { .. } => {
            Demand { urgency: Urgency::Bulk, ..demand }
        }
        Command::RecordUses { .. } | Command::IndexUses { .. } => Demand { urgency: Urgency::Bulk, ..demand },
        Command::CreateSnapshot { directory, .. }
        | Command::CreateUserSnapshot { directory, .. }
        | Command::DeleteSnapshot { directory, .. } => Demand { inode: Some(*directory), ..demand },
        _ => demand,
    }
}

/// The inode that a delivery starts with. A project may begin below the delegated directory.
fn first_inode(delivery: &Delivery) -> InodeId {
    match delivery.changes.first().map(|delivered| &delivered.change) {
        Some(LocalChange::Create { create, .. } | LocalChange::CreateGuarded { create, .. }) => create.parent,
        Some(LocalChange::SetAttr { inode, .. }) => *inode,
        Some(LocalChange::Remove { parent, .. } | LocalChange::RemoveGuarded { parent, .. }) => *parent,
        Some(LocalChange::Rename { rename, .. }) => rename.parent,
        Some(
            LocalChange::Commit(commit) | LocalChange::CommitLogged(commit, _) | LocalChange::CommitGuarded(commit, ..),
        ) => commit.files.first().map_or(delivery.directory, |file| file.inode),
        None => delivery.directory,
    }
}

async fn take<'a, 'w>(
    leader: &'a Leader,
    caller: &Caller,
    demand: impl FnOnce() -> Demand<'w>,
) -> Result<Option<Turn<'a>>, FsError> {
    let scheduler = &leader.replica.scheduler;
    let Some(table) = leader.replica.projects_if_any() else {
        if scheduler.samples.is_watched() {
            let demand = demand();
            let activity = Activity { operations: demand.work.operations().into(), ..Activity::default() };
            record(leader, caller, &demand, (ProjectId::NONE, ProjectId::NONE), activity);
        }
        return Ok(None);
    };
    let (demand, now) = (demand(), Instant::now());
    let project = payer_of(leader, caller, &table, &demand, now);
    let class = Class::of(&table, project, demand.urgency);
    let may_wait = demand.may_wait && !recall_if_limited(leader, caller, &table, class, demand.work);
    let mut turn = scheduler.enter(&table, (class, caller.session), demand.work, may_wait, now);
    // Boxed, so that the timer does not enlarge the future of every request.
    let waited = if turn.has_started() { Ok(()) } else { Box::pin(turn.wait()).await };
    if scheduler.samples.is_watched() {
        let tenant = table.tenant_of(class.owner).map_or(ProjectId::NONE, |(root, _)| root);
        record(leader, caller, &demand, (class.owner, tenant), turn.activity);
    }
    waited.map(|()| Some(turn))
}

/// Recalls a delegation that is older than a limit, when its client uses it. Returns whether the
/// request is a part of giving it back, which another client may come to wait for.
fn recall_if_limited(leader: &Leader, caller: &Caller, table: &Projects, class: Class, work: Work<'_>) -> bool {
    let directory = match work {
        Work::Change(Command::Deliver(delivery)) => delivery.directory,
        Work::Change(Command::ReserveInodes { directory, .. }) => *directory,
        _ => return false,
    };
    table.chain(class.owner).any(|(_, project)| project.qos.ops.is_some())
        && leader.ask_to_return(directory, caller.session)
}

/// A tenant pays for requests about nothing too, so that they cannot fill the queue of others.
fn payer_of(leader: &Leader, caller: &Caller, table: &Arc<Projects>, demand: &Demand<'_>, now: Instant) -> ProjectId {
    match (project_of(leader, table, demand, now), caller.tenant_name()) {
        (ProjectId::NONE, Some(name)) => table.find_tenant(name).unwrap_or_default(),
        (project, _) => project,
    }
}

/// An inode that is absent or cannot be read belongs to no project. The request reports the error.
fn project_of(leader: &Leader, table: &Arc<Projects>, demand: &Demand<'_>, now: Instant) -> ProjectId {
    let (replica, Some(inode)) = (&leader.replica, demand.inode) else { return ProjectId::NONE };
    let live =
        replica.scheduler.projects.find(inode, table.version, now, || read::project(&replica.kv.view(), inode).ok());
    let past = || read::project(&SnapshotView::new(&replica.kv.view(), demand.snapshot?), inode).ok();
    live.or_else(past).unwrap_or(ProjectId::NONE)
}

fn record(leader: &Leader, caller: &Caller, demand: &Demand<'_>, projects: (ProjectId, ProjectId), activity: Activity) {
    let directory = demand.inode.and_then(|inode| read::covering_directory(&leader.replica.kv.view(), inode).ok()?);
    let origin = Origin { owner: projects.0, tenant: projects.1, session: caller.session, directory };
    leader.replica.scheduler.samples.record(&origin, activity);
}
