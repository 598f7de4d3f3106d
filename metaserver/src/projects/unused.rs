//! Frees what a project pays for without using it, before its quota refuses anything.
//!
//! That is removed trees, the files that are deleted and closed, and the inode ids that
//! delegations hold. Not here: the files that a silent client may have open (`kept.rs`).

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use pando_engine::{Kv, read};
use pando_types::request::FreeUnused;
use pando_types::{FsError, InodeId, ProjectId};
use tokio::time::Instant;

use crate::collect::orphans;
use crate::leader::Leader;
use crate::leader::silent_clients::SparedOrphans;
use crate::node::LocalNode;
use crate::tasks::Pace;

/// How long clients may take to answer. A request between nodes times out after twice as long.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(1);
pub(super) const PAUSE: Duration = Duration::from_millis(3);
/// The most orphans and delegations that one request handles.
pub(super) const ORPHANS_MAX: usize = 64 << 10;
const DELEGATIONS_MAX: usize = 1024;
/// The removed trees that are looked at, and how often.
const TREES_PER_SLOT_MAX: usize = 16;
const PURGE_PAUSE: Duration = Duration::from_millis(20);

/// What a reclaim does with the files that the client of an expired session may have open.
#[derive(Clone, Copy)]
pub(super) enum SilentClients {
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
pub(super) async fn reclaim(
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
