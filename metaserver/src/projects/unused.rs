//! Frees what a project pays for without using it, before its quota refuses anything.
//!
//! That is removed trees, the files that are deleted and closed, and the inode ids that
//! delegations hold. The files that a silent client may have open go last, and only if it helps.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use pando_engine::{Kv, read};
use pando_types::project::Amount;
use pando_types::request::{FreeKept, FreeUnused};
use pando_types::{FeatureLevel, FsError, InodeId, ProjectId};
use tokio::time::Instant;

use crate::collect::orphans;
use crate::leader::Leader;
use crate::leader::silent_clients::SparedOrphans;
use crate::node::LocalNode;
use crate::tasks::Pace;

/// How long clients may take to answer. A request between nodes times out after twice as long.
const WAIT_MAX: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(3);
/// The most orphans and delegations that one request handles.
const ORPHANS_MAX: usize = 64 << 10;
const DELEGATIONS_MAX: usize = 1024;
/// The removed trees that are looked at, and how often.
const TREES_PER_SLOT_MAX: usize = 16;
const PURGE_PAUSE: Duration = Duration::from_millis(20);

/// What a reclaim does with the files that the client of an expired session may have open.
#[derive(Clone, Copy)]
enum SilentClients {
    Spared,
    Ignored,
}

/// Returns whether every shard that is up has finished. The next sum finds out whether the project
/// needs another.
pub(super) async fn free_everywhere(node: &LocalNode, project: ProjectId, reservations: bool) -> Result<bool, FsError> {
    let shards = node.choose_shards(&*node.cluster.map()?).asked.into_keys();
    let asked = shards.map(|shard| async move {
        let request = FreeUnused { shard, project, reservations };
        match node.leader(shard) {
            Ok(_) => free(node, request).await,
            Err(_) => node.ask_shard(shard, request).await,
        }
    });
    Ok(try_join_all(asked).await?.into_iter().all(|is_done| is_done))
}

/// Answers a [`FreeUnused`] at the shard's leader.
pub(crate) async fn free(node: &LocalNode, request: FreeUnused) -> Result<bool, FsError> {
    let FreeUnused { shard, project, reservations } = request;
    let (leader, deadline) = (node.leader(shard)?, Instant::now() + WAIT_MAX);
    let table = leader.replica.summary().projects.clone();
    let is_paid = |inner: ProjectId| table.payers(inner).contains(&project);
    wait_for_purges(&leader, is_paid, deadline - WAIT_MAX / 2).await?;
    let (delegations, mut orphans) = leader
        .replica
        .read(|view| {
            let limit = if reservations { DELEGATIONS_MAX } else { 0 };
            Ok((read::reservations(view, shard, is_paid, limit)?, read::free_orphans(view, shard, ORPHANS_MAX)?))
        })
        .await?;
    {
        let view = leader.replica.kv.view();
        orphans.retain(|orphan| read::project(&view, *orphan).is_ok_and(is_paid));
    }
    let orphans = leader.without_silent_users(orphans, SparedOrphans::All).await?;
    let recalls = join_all(delegations.iter().map(|(directory, holder)| leader.recall_delegation(*directory, *holder)));
    // The next round shows whether ids are still reserved.
    let reclaiming = reclaim(&leader, orphans, SilentClients::Spared, deadline);
    let (_, is_done) = tokio::join!(tokio::time::timeout_at(deadline, recalls), reclaiming);
    is_done
}

/// Frees the files that are kept for silent clients, if that gives each of these nested projects
/// what it lacks: a dead machine must not make running jobs fail. The outermost project comes last.
/// Returns whether any file was freed.
pub(super) async fn free_kept_if_enough(node: &LocalNode, lacking: &[(ProjectId, Amount)]) -> Result<bool, FsError> {
    let Some((outermost, _)) = lacking.last() else { return Ok(false) };
    if node.cluster.level.present() < FeatureLevel::KEPT_FILES {
        return Ok(false);
    }
    for (project, amount) in lacking {
        assert_ne!(*amount, Amount::ZERO, "kept files are freed only for a quota that lacks space");
        if !ask_for_kept(node, *project, true).await?.is_some_and(|kept| amount.fits_in(kept)) {
            return Ok(false);
        }
    }
    Ok(ask_for_kept(node, *outermost, false).await?.is_some())
}

async fn ask_for_kept(node: &LocalNode, project: ProjectId, is_dry_run: bool) -> Result<Option<Amount>, FsError> {
    let shards = node.choose_shards(&*node.cluster.map()?).asked.into_keys();
    let asked = shards.map(|shard| async move {
        let request = FreeKept { shard, project, is_dry_run };
        match node.leader(shard) {
            Ok(_) => free_kept(node, request).await,
            Err(_) => node.ask_shard(shard, request).await,
        }
    });
    Ok(try_join_all(asked).await?.into_iter().flatten().reduce(|sum, amount| sum + amount))
}

/// Answers a [`FreeKept`] at the shard's leader.
pub(crate) async fn free_kept(node: &LocalNode, request: FreeKept) -> Result<Option<Amount>, FsError> {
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

/// Gives the removed trees of a project a moment to be freed, as after the pruning of a checkpoint.
async fn wait_for_purges(
    leader: &Leader,
    is_paid: impl Fn(ProjectId) -> bool,
    deadline: Instant,
) -> Result<(), FsError> {
    while Instant::now() < deadline {
        let has_paid_tree = leader.replica.read(|view| {
            let trees = read::detached(view, leader.replica.shard, TREES_PER_SLOT_MAX)?;
            Ok(trees.into_iter().any(|tree| read::project(view, tree).is_ok_and(&is_paid)))
        });
        if !has_paid_tree.await? {
            break;
        }
        tokio::time::sleep(PURGE_PAUSE).await;
    }
    Ok(())
}

/// Reclaims orphans until the rest is reported open. A client that is silent may have them open.
async fn reclaim(
    leader: &Leader,
    mut inodes: Vec<InodeId>,
    silent: SilentClients,
    deadline: Instant,
) -> Result<bool, FsError> {
    leader.open_files.forget_reports(&inodes);
    loop {
        let is_incomplete = match silent {
            SilentClients::Spared => orphans::reclaim(leader, inodes.clone(), Pace::Now).await?,
            SilentClients::Ignored => orphans::reclaim_for_quota(leader, inodes.clone()).await?,
        };
        {
            let view = leader.replica.kv.view();
            inodes.retain(|inode| !leader.open_files.is_reported_open(*inode) && read::project(&view, *inode).is_ok());
        }
        if inodes.is_empty() {
            return Ok(true);
        }
        if Instant::now() >= deadline {
            if let Some(session) = leader.silent_sessions().await?.first() {
                tracing::warn!(%session, "deleted files count towards a full quota, because a silent client may have them open");
            }
            return Ok(!is_incomplete);
        }
        tokio::time::sleep(PAUSE).await;
    }
}
