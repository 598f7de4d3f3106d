//! Frees the removed files that are kept for silent clients, as the last resort of a full quota: a
//! dead machine must not make running jobs fail.
//!
//! Not here: what no client can need (`unused.rs`), which is freed first.
//! Invariant: they are freed only if that makes a growth fit, also into the quotas above.

use std::collections::BTreeSet;

use futures::future::try_join_all;
use pando_engine::{Kv, read};
use pando_types::project::{Amount, Quota};
use pando_types::request::FreeKept;
use pando_types::{FeatureLevel, FsError, InodeId, ProjectId};
use tokio::time::Instant;

use super::unused::{self, ORPHANS_MAX, PAUSE, SilentClients, WAIT_MAX, reclaim};
use super::{soft_limits, usage};
use crate::leader::Leader;
use crate::leader::silent_clients::SparedOrphans;
use crate::node::LocalNode;
use crate::tasks::Pace;

/// How far the usage of a project must fall for a growth to fit.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shortfall {
    pub project: ProjectId,
    pub amount: Amount,
}

/// Frees the kept files of the outermost of these nested projects, which comes last, if that covers
/// all shortfalls. Returns whether any file was freed.
pub(super) async fn free_for_all(node: &LocalNode, shortfalls: &[Shortfall]) -> Result<bool, FsError> {
    let Some(outermost) = shortfalls.last() else { return Ok(false) };
    Ok(covers(node, shortfalls).await? && ask_for_kept(node, outermost.project, false).await?.is_some())
}

/// Frees the kept files of one project if that covers its shortfall, unless one of the `outer`
/// quotas would then refuse the growth. Returns whether any file was freed.
pub(super) async fn free_for_one(
    node: &LocalNode,
    shortfall: Shortfall,
    outer: &[(ProjectId, Quota)],
    growth: Amount,
) -> Result<bool, FsError> {
    if !covers(node, &[shortfall]).await? {
        return Ok(false);
    }
    if let Some(outermost) = shortfalls(node, outer, growth).await?.last() {
        if !unused::free_everywhere(node, outermost.project, outermost.amount.inodes > 0).await? {
            return Err(FsError::unavailable("deleted files are still being freed"));
        }
        if !covers(node, &shortfalls(node, outer, growth).await?).await? {
            return Ok(false);
        }
    }
    Ok(ask_for_kept(node, shortfall.project, false).await?.is_some())
}

/// The quotas that refuse a growth, in their order.
async fn shortfalls(
    node: &LocalNode,
    quotas: &[(ProjectId, Quota)],
    growth: Amount,
) -> Result<Vec<Shortfall>, FsError> {
    let limited = Vec::from_iter(quotas.iter().filter(|(_, quota)| quota.in_force().is_some()));
    if limited.is_empty() {
        return Ok(Vec::new());
    }
    let sums = usage::sum(node, &Vec::from_iter(limited.iter().map(|(project, _)| *project))).await?;
    let mut shortfalls = Vec::new();
    for &(project, quota) in limited {
        let charged = sums.get(&project).copied().unwrap_or_default().charged();
        let amount = soft_limits::lacking(&quota, charged, growth);
        if amount != Amount::ZERO {
            shortfalls.push(Shortfall { project, amount });
        }
    }
    Ok(shortfalls)
}

/// Whether each project has at least its shortfall in kept files.
async fn covers(node: &LocalNode, shortfalls: &[Shortfall]) -> Result<bool, FsError> {
    if node.cluster.level.present() < FeatureLevel::KEPT_FILES {
        return Ok(false);
    }
    for Shortfall { project, amount } in shortfalls {
        assert_ne!(*amount, Amount::ZERO, "kept files are freed only for a quota that lacks space");
        if !ask_for_kept(node, *project, true).await?.is_some_and(|kept| amount.fits_in(kept)) {
            return Ok(false);
        }
    }
    Ok(true)
}

async fn ask_for_kept(node: &LocalNode, project: ProjectId, is_dry_run: bool) -> Result<Option<Amount>, FsError> {
    let shards = node.choose_shards(&*node.cluster.map()?).asked.into_keys();
    let asked = shards.map(|shard| async move {
        let request = FreeKept { shard, project, is_dry_run };
        match node.leader(shard) {
            Ok(_) => free(node, request).await,
            Err(_) => node.ask_shard(shard, request).await,
        }
    });
    Ok(try_join_all(asked).await?.into_iter().flatten().reduce(|sum, amount| sum + amount))
}

/// Answers a [`FreeKept`] at the shard's leader.
pub(crate) async fn free(node: &LocalNode, request: FreeKept) -> Result<Option<Amount>, FsError> {
    let FreeKept { shard, project, is_dry_run } = request;
    let leader = node.leader(shard)?;
    let mut kept = kept_orphans(&leader, project).await?;
    let inodes = kept.iter().map(|(inode, _)| *inode).collect();
    let deadline = Instant::now() + WAIT_MAX;
    if is_dry_run {
        let closed = closed_by_running_clients(&leader, inodes, deadline).await?;
        kept.retain(|(inode, _)| closed.contains(inode));
    } else {
        let is_done = reclaim(&leader, inodes, SilentClients::Ignored, deadline).await?;
        let view = leader.replica.kv.view();
        kept.retain(|(inode, _)| read::project(&view, *inode).is_err());
        if !kept.is_empty() {
            let files = kept.len();
            tracing::warn!(%shard, %project, files, "a full quota has freed files that a silent mount may have open");
        }
        if !is_done {
            return Err(FsError::unavailable("deleted files are still being freed"));
        }
    }
    Ok(kept.into_iter().map(|(_, charge)| charge).reduce(|sum, charge| sum + charge))
}

/// The orphans of a project that a silent client may have open, each with its charge.
async fn kept_orphans(leader: &Leader, project: ProjectId) -> Result<Vec<(InodeId, Amount)>, FsError> {
    let orphans = leader.replica.read(|view| read::free_orphans(view, leader.replica.shard, ORPHANS_MAX)).await?;
    let others = BTreeSet::from_iter(leader.without_silent_users(orphans.clone(), SparedOrphans::All).await?);
    let table = leader.replica.summary().projects.clone();
    let view = leader.replica.kv.view();
    let mut kept = Vec::new();
    for orphan in orphans.into_iter().filter(|orphan| !others.contains(orphan)) {
        let is_paid = read::project(&view, orphan).is_ok_and(|inner| table.payers(inner).contains(&project));
        if is_paid && let Ok(attr) = read::getattr(&view, orphan) {
            kept.push((orphan, Amount { inodes: 1, bytes: attr.allocated }));
        }
    }
    Ok(kept)
}

/// Those of the orphans that no client with a session has open, as far as they say so in time.
async fn closed_by_running_clients(
    leader: &Leader,
    mut inodes: Vec<InodeId>,
    deadline: Instant,
) -> Result<BTreeSet<InodeId>, FsError> {
    leader.open_files.forget_reports(&inodes);
    let mut closed = BTreeSet::new();
    loop {
        closed.extend(leader.closed_orphans(inodes.clone(), Pace::Now).await?);
        inodes.retain(|inode| !closed.contains(inode) && !leader.open_files.is_reported_open(*inode));
        if inodes.is_empty() || Instant::now() >= deadline {
            return Ok(closed);
        }
        tokio::time::sleep(PAUSE).await;
    }
}
