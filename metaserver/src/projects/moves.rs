//! Moves a tree from one project into another. Runs on the leader of shard 0.
//!
//! The tree first becomes a project of its own and is counted. Then it is charged to the old and
//! the new parent at once. If it fits, its rename is allowed. Afterwards only one parent stays.
//! Invariant: a parent stops paying only when the rename is done, or can no longer be applied.

use std::time::Duration;

use pando_types::limits::PROJECTS_MAX;
use pando_types::project::{Amount, Project, ProjectMove, ProjectState};
use pando_types::request::{FindCrossingLinks, PrepareMove};
use pando_types::{Errno, FsError, InodeId, ProjectId, Projects, ShardId};
use tokio::time::Instant;

use super::kept::{self, Shortfall};
use super::nesting::{self, Parents};
use super::{settings, soft_limits, table, unused, usage};
use crate::node::LocalNode;
use crate::placement::map::refused;

/// How long one request waits for the count.
const WAIT_MAX: Duration = Duration::from_millis(700);
/// A move is given up when its rename has not asked for this long.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// Returns `None` once the rename is allowed, and the inodes counted so far before that. EDQUOT,
/// EXDEV.
pub(crate) async fn prepare(node: &LocalNode, request: PrepareMove) -> Result<Option<u64>, FsError> {
    let (id, to) = (ProjectId::of(request.directory), request.to);
    let root = node.leading_replica(ShardId(0))?;
    node.projects.move_requests.lock().insert(id, Instant::now());
    if table::spread(node).await?.get(id).is_none_or(|row| row.state.is_ending()) {
        // A search is valid only while the boundary exists.
        node.projects.link_searches.lock().remove(&id);
        let ancestors = Parents::default().above(node, request.directory).await.map_err(retry_if_gone)?;
        table::edit(node, |table| settings::begin(node, table, id, &ancestors, PROJECTS_MAX)).await?;
    }
    let is_ready = |table: &Projects| table.get(id).is_some_and(|row| row.state == ProjectState::Ready);
    root.wait_for(|summary| is_ready(&summary.projects), WAIT_MAX).await;
    let table = table::spread(node).await?;
    let is_allowed = match table.get(id).filter(|_| is_ready(&table)) {
        Some(row) if row.moving.is_none_or(|moving| moving.to == to) => allow(node, &table, (id, row), to).await,
        // Another rename has prepared a move elsewhere. If that one is still wanted, it asks again.
        Some(row) => settle(node, (id, row), true).await.map(|()| false),
        None => Ok(false),
    };
    match is_allowed {
        Ok(true) => Ok(None),
        Ok(false) => Ok(Some(usage::sum(node, &[id]).await?.get(&id).map_or(0, |tally| tally.used.amount().inodes))),
        Err(error) if error.kind == pando_types::ErrorKind::User => {
            finish(node, request.directory).await.and(Err(error))
        }
        Err(error) => Err(error),
    }
}

/// The rename itself must find out that its directory is gone.
fn retry_if_gone(error: FsError) -> FsError {
    if error.errno == Errno::ENOENT { FsError::unavailable("the directory is being removed") } else { error }
}

/// Charges a counted tree to its new parent too, and allows the rename if it fits.
async fn allow(
    node: &LocalNode,
    table: &Projects,
    (id, row): (ProjectId, &Project),
    to: ProjectId,
) -> Result<bool, FsError> {
    if row.moving.is_some_and(|moving| moving.is_allowed) {
        return Ok(true);
    }
    let mut moved = table.clone();
    moved.edit(id, |project| (project.parent, project.moving) = (to, None));
    table::check_depth(&moved).and(nesting::check_tenants(&moved))?;
    let changes_tenant = table.tenant_id_of(row.parent) != table.tenant_id_of(to);
    if changes_tenant && row.moving.is_none() && !has_no_crossing_link(node, id).await? {
        return Ok(false);
    }
    let paying = table.payers(row.parent);
    let gaining: Vec<ProjectId> = table.payers(to).into_iter().filter(|payer| !paying.contains(payer)).collect();
    // Check first, so that a tree that does not fit blocks no writer in the target.
    if row.moving.is_none() && !fits(node, table, id, &gaining, false).await? {
        return Ok(false);
    }
    let charged = Some(ProjectMove { to, is_allowed: false });
    let table = table::edit_row(node, (id, row), |project| project.moving = charged).await?;
    if !fits(node, &table, id, &gaining, true).await? {
        return Ok(false);
    }
    let allowed = Some(ProjectMove { to, is_allowed: true });
    let seen = Project { moving: charged, ..row.clone() };
    table::edit_row(node, (id, &seen), |project| project.moving = allowed).await.map(|_| true)
}

/// Goes on with the search for a file that has names inside and outside a counted tree. One side
/// would lose it to the other tenant. False means not yet, and EXDEV means that there is one.
///
/// No such file can appear meanwhile, because the tree's boundary refuses links.
async fn has_no_crossing_link(node: &LocalNode, tree: ProjectId) -> Result<bool, FsError> {
    let crossing =
        || refused(Errno::EXDEV, "a file in the directory has a hard link outside of it; copy the directory");
    let deadline = Instant::now() + WAIT_MAX;
    let mut next = node.projects.link_searches.lock().get(&tree).copied().unwrap_or(Some(InodeId(0)));
    while let Some(from) = next {
        if Instant::now() >= deadline {
            return Ok(false);
        }
        let page = match node.ask_shard(node.shard_of(from.slot())?, FindCrossingLinks { from, tree: Some(tree) }).await
        {
            // A node of an older release cannot search, and a copy is always safe.
            Err(error) if error.errno == Errno::EOPNOTSUPP => return Err(crossing()),
            page => page?,
        };
        if !page.files.is_empty() {
            return Err(crossing());
        }
        next = page.next;
        node.projects.link_searches.lock().insert(tree, next);
    }
    Ok(true)
}

/// Whether a tree fits into the quotas of `gaining`. False means not yet, and EDQUOT means no.
async fn fits(
    node: &LocalNode,
    table: &Projects,
    id: ProjectId,
    gaining: &[ProjectId],
    is_charged: bool,
) -> Result<bool, FsError> {
    let quotas = Vec::from_iter(gaining.iter().filter_map(|payer| Some((*payer, table.get(*payer)?.quota))));
    for (index, &(payer, quota)) in quotas.iter().enumerate() {
        let Some(limit) = quota.in_force() else { continue };
        for is_freed in [false, true] {
            let sums = usage::sum(node, &[id, payer]).await?;
            let [tree, target] = [id, payer].map(|id| sums.get(&id).copied().unwrap_or_default());
            let growth = tree.charged();
            let total = target.charged() + if is_charged { Amount::ZERO } else { growth };
            // A limit that is already exceeded stops only a tree that adds to it.
            let excess = (total - limit).zip(growth, |excess, growth| if growth == 0 { 0 } else { excess });
            let has_reserved = excess.inodes > 0 && (target.reserved > 0 || tree.reserved > 0);
            match (excess == Amount::ZERO, is_freed) {
                (true, _) => break,
                (false, true) if has_reserved => return Ok(false),
                (false, true) => {
                    let (amount, outer) = if is_charged {
                        // The tree keeps a soft limit in force, and fits the outer quotas.
                        (excess, &[][..])
                    } else {
                        (soft_limits::lacking(&quota, target.charged(), growth), &quotas[index + 1..])
                    };
                    let in_target = Shortfall { project: payer, amount };
                    let in_tree = Shortfall { project: id, amount: excess };
                    if amount == Amount::ZERO
                        || Box::pin(kept::free_for_one(node, in_target, outer, growth)).await?
                        || Box::pin(kept::free_for_one(node, in_tree, outer, growth - excess)).await?
                    {
                        return Ok(false);
                    }
                    return Err(refused(Errno::EDQUOT, "the directory does not fit into the target's quota"));
                }
                (false, false) => {}
            }
            settle_others(node, payer, id).await?;
            for project in [payer, id] {
                if !unused::free_everywhere(node, project, has_reserved).await? {
                    return Ok(false);
                }
            }
        }
    }
    Ok(true)
}

/// Ends a move whose rename has its answer.
pub(crate) async fn finish(node: &LocalNode, directory: InodeId) -> Result<(), FsError> {
    let (id, table) = (ProjectId::of(directory), table::spread(node).await?);
    if let Some(row) = table.get(id) {
        settle(node, (id, row), true).await?;
    }
    forget_request(node, id);
    node.projects.table_changed.notify_one();
    Ok(())
}

fn forget_request(node: &LocalNode, id: ProjectId) {
    node.projects.move_requests.lock().remove(&id);
    node.projects.link_searches.lock().remove(&id);
}

/// Ends the moves, except that of `own`, for which `payer` pays although their renames are done.
/// Returns false while it pays for a move that may yet be refused.
pub(crate) async fn settle_others(node: &LocalNode, payer: ProjectId, own: ProjectId) -> Result<bool, FsError> {
    let (table, mut is_settled) = (table::current(node).await?.0, true);
    for (id, row) in table.rows.iter().filter(|(id, _)| ![own, payer].contains(id)) {
        match row.moving.filter(|_| table.payers(*id).contains(&payer)) {
            Some(moving) if moving.is_allowed => settle(node, (*id, row), false).await?,
            Some(_) => is_settled = false,
            None => {}
        }
    }
    Ok(is_settled)
}

/// Whether a rename has asked for this move lately. A new leader assumes so at first.
pub(super) fn is_wanted(node: &LocalNode, id: ProjectId, leader_since: Instant) -> bool {
    let mut requests = node.projects.move_requests.lock();
    requests.retain(|_, asked| asked.elapsed() < SILENCE_MAX);
    node.projects.link_searches.lock().retain(|tree, _| requests.contains_key(tree));
    requests.contains_key(&id) || leader_since.elapsed() < SILENCE_MAX
}

/// Leaves a moving project with the parent that it really has. Unless `cancels` is set, a rename
/// that is still to come keeps its permission.
pub(super) async fn settle(node: &LocalNode, (id, row): (ProjectId, &Project), cancels: bool) -> Result<(), FsError> {
    let Some(moving) = row.moving else { return Ok(()) };
    let (mut table, mut seen) = (table::spread(node).await?, row.clone());
    let locate = async |table: &Projects| match Parents::default().project_above(node, table, id.directory()).await {
        Err(error) if error.errno == Errno::ENOENT => Ok(row.parent),
        found => found,
    };
    let mut parent = locate(&table).await?;
    if table.are_apart(parent, moving.to) {
        if !cancels {
            return Ok(());
        }
        seen.moving = Some(ProjectMove { is_allowed: false, ..moving });
        table = table::edit_row(node, (id, row), |project| project.moving = seen.moving).await?;
        parent = locate(&table).await?;
    } else {
        forget_request(node, id);
    }
    table::edit_row(node, (id, &seen), |project| (project.parent, project.moving) = (parent, None)).await.map(drop)
}
