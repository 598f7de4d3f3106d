//! Records the links of the slots that are from before feature level 3. Until then, their trees
//! count as needing every shard.
//!
//! Invariant: a slot is marked as complete last, so interrupted work is repeated.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use pando_engine::read;
use pando_tasks::Worker;
use pando_types::project::{Amount, Shortage, Tally};
use pando_types::reach::SlotLink;
use pando_types::request::AskAllowance;
use pando_types::{Command, FeatureLevel, FsError, ProjectId, ShardId, SlotId};
use tokio::time::Instant;

use super::{escrow, usage};
use crate::node::LocalNode;
use crate::replica::Replica;
use crate::tasks::Pace;

const INTERVAL: Duration = Duration::from_secs(10);

/// Runs until it is dropped.
pub(crate) async fn run(worker: Worker, node: Arc<LocalNode>) {
    let mut done = BTreeSet::new();
    loop {
        worker.pause(INTERVAL).await;
        worker.round(link_shards(&node, &mut done)).await;
    }
}

async fn link_shards(node: &LocalNode, done: &mut BTreeSet<ShardId>) -> Result<(), FsError> {
    if node.cluster.level.present() < FeatureLevel::REACH {
        return Ok(());
    }
    done.retain(|shard| node.replica(*shard).is_some());
    let mut result = Ok(());
    for leader in node.leaders() {
        let shard = leader.replica.shard;
        if done.contains(&shard) {
            continue;
        }
        match Box::pin(link_shard(node, &leader.replica)).await {
            Ok(()) => _ = done.insert(shard),
            Err(error) => result = Err(error),
        }
    }
    result
}

async fn link_shard(node: &LocalNode, replica: &Replica) -> Result<(), FsError> {
    for slot in replica.read(|view| read::unlinked_slots(view, replica.shard)).await? {
        let begun = Instant::now();
        // After an entry of this level, each new dentry records its own link.
        replica.propose_in_background(Command::LinkSlots { slot, links: Vec::new() }).await?;
        for project in projects_in(replica, slot) {
            link_accounts(node, replica, project).await?;
        }
        let mut links = replica.read_long(move |view| read::needed_links(view, slot)).await?;
        links.insert(SlotLink { slot, has_directories: true });
        replica.propose_in_background(Command::LinkSlots { slot, links: links.into_iter().collect() }).await?;
        Pace::Background.pause(begun).await;
    }
    Ok(())
}

fn projects_in(replica: &Replica, slot: SlotId) -> Vec<ProjectId> {
    replica.summary().projects.rows.keys().copied().filter(|project| project.directory().slot() == slot).collect()
}

/// Older rounds gave every shard an allowance, and older splits left the accounts behind.
async fn link_accounts(node: &LocalNode, replica: &Replica, project: ProjectId) -> Result<(), FsError> {
    let has_quota = replica.summary().projects.get(project).is_some_and(|row| row.quota.in_force().is_some());
    let shortage = Shortage { project, most: Amount::ZERO, least: Amount::ZERO };
    let request = AskAllowance { shard: replica.shard, shortage, from: ProjectId::NONE };
    if has_quota && escrow::run_round(node, &request).await?.is_none() {
        return Err(FsError::unavailable("the table of projects is changing"));
    }
    let mut accounts = usage::by_shard(node, &[project]).await?;
    let is_used = |tally: &Tally| tally.used != Default::default() || tally.reserved != 0;
    accounts.retain(|_, tallies| tallies.values().any(is_used));
    escrow::extend_reach(node, &*node.cluster.map()?, project, &Vec::from_iter(accounts.into_keys())).await
}
