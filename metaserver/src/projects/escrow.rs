//! Shares a quota out among the shards. Runs on the leader of the quota's home shard.
//!
//! A round takes back every shard's allowance, adds up the usage, and hands out all that is free.
//! Not here: spending allowances (engine).
//! Invariants: only a shard in the reach of the tree gets an allowance, and a round grants nothing
//! before all of those have answered its recall. A shard is told that a quota is too small only
//! after unused inodes and ids were freed.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures::future::{join_all, try_join_all};
use pando_types::project::{Amount, Round, Shortage, Tally};
use pando_types::reach::SlotLink;
use pando_types::request::{AskAllowance, ChangeAllowance, SettleMoves};
use pando_types::shard_map::ShardMap;
use pando_types::{Command, FeatureLevel, FsError, ProjectId, Reply, ShardId, SlotId};
use tokio::time::Instant;

use super::kept::{self, Shortfall};
use super::{moves, soft_limits, table, unused, usage};
use crate::node::LocalNode;
use crate::node::peers::ASK_TIMEOUT;
use crate::node::project_memory::RoundResult;
use crate::node::reach::ShardChoice;

/// The shard that runs the rounds of a quota: the one with its directory.
pub(super) fn home(node: &LocalNode, project: ProjectId) -> Result<ShardId, FsError> {
    if node.cluster.level.present() < FeatureLevel::REACH {
        return Ok(ShardId(0));
    }
    node.shard_of(project.directory().slot())
}

/// Raises a shard's allowance. Returns what is left of the quota if that is less than the shard
/// needs, and `None` if the shard should just try again.
pub(crate) async fn ask(node: &LocalNode, request: AskAllowance) -> Result<Option<Amount>, FsError> {
    let Shortage { project, most, least } = request.shortage;
    let Some(first) = share_out(node, &request).await? else { return Ok(None) };
    if most.fits_in(first.free) {
        return Ok(None);
    }
    let lacks_inodes = |round: &RoundResult| most.inodes > round.free.inodes && round.reserved > 0;
    if !settle_moves(node, project).await? || !unused::free_everywhere(node, project, lacks_inodes(&first)).await? {
        return Ok(None);
    }
    let second = share_out(node, &request).await?;
    let Some(round) = second.filter(|round| !most.fits_in(round.free) && !lacks_inodes(round)) else { return Ok(None) };
    // The sizes of a command's other parts are unknown, so only room for all is sure to help.
    let growth = if least.fits_in(round.free) { most } else { least };
    let amount = soft_limits::lacking(&round.quota, round.charged, growth);
    if amount == Amount::ZERO {
        return Err(FsError::unavailable("the usage is within the soft limit again, which is being recorded"));
    }
    let table = node.cluster.tenants.table();
    let paying = table.payers(request.from);
    let outer = table.chain(project).skip(1).filter(|(id, _)| !paying.contains(id));
    let outer = Vec::from_iter(outer.map(|(id, row)| (id, row.quota)));
    if Box::pin(kept::free_for_one(node, Shortfall { project, amount }, &outer, growth)).await? {
        return Ok(None);
    }
    Ok(Some(round.free))
}

/// Runs a round, unless a concurrent one serves this request too. `None` if there is no quota.
async fn share_out(node: &LocalNode, request: &AskAllowance) -> Result<Option<RoundResult>, FsError> {
    let AskAllowance { shard, shortage, .. } = request;
    let arrived = Instant::now();
    let lock = node.projects.rounds.lock().entry(shortage.project).or_default().clone();
    let mut last = lock.lock().await;
    if let Some(round) = &*last {
        let is_enough = round.granted.get(shard).is_some_and(|granted| shortage.most.fits_in(*granted));
        let is_hopeless = shortage.least == shortage.most && !shortage.least.fits_in(round.free);
        if (is_enough && round.ended > arrived) || (is_hopeless && round.began > arrived) {
            return Ok(last.clone());
        }
    }
    *last = run_round(node, request).await?;
    Ok(last.clone())
}

/// Only a quota that pays for a moving tree needs shard 0 for this.
async fn settle_moves(node: &LocalNode, payer: ProjectId) -> Result<bool, FsError> {
    if node.leader(ShardId(0)).is_ok() {
        return moves::settle_others(node, payer, ProjectId::NONE).await;
    }
    let table = node.cluster.tenants.table();
    if !table.rows.iter().any(|(id, row)| row.moving.is_some() && table.payers(*id).contains(&payer)) {
        return Ok(true);
    }
    node.ask_shard(ShardId(0), SettleMoves { payer }).await
}

/// Ends a round whose shards have different tables. Shard 0 is sending the newest.
async fn await_table(node: &LocalNode) -> Result<Option<RoundResult>, FsError> {
    if node.leader(ShardId(0)).is_ok() {
        table::spread(node).await?;
    }
    Ok(None)
}

/// Puts shards into the reach of a project, although it may have no inode there.
pub(super) async fn extend_reach(
    node: &LocalNode,
    map: &ShardMap,
    project: ProjectId,
    shards: &[ShardId],
) -> Result<(), FsError> {
    let first_slots = shards.iter().filter_map(|shard| map.slots_of(*shard).first().map(|(first, _)| *first));
    let links = first_slots.map(|slot| SlotLink { slot, has_directories: false }).collect();
    let command = Command::LinkSlots { slot: project.directory().slot(), links };
    match node.leading_replica(home(node, project)?)?.proposer.propose_own(command).await? {
        Reply::Done => Ok(()),
        _ => Err(FsError::unavailable("the directory of the quota is moving to another shard")),
    }
}

/// The shards that may get an allowance. The asker is outside the reach if it moves a file into
/// the tree.
async fn receivers(
    node: &LocalNode,
    map: &ShardMap,
    request: &AskAllowance,
    roots: &[SlotId],
) -> Result<Vec<ShardId>, FsError> {
    if node.cluster.level.present() < FeatureLevel::REACH {
        return Ok(map.shards.iter().map(|shard| shard.id).collect());
    }
    let mut shards = node.reach(roots).await?.map(|reach| reach.shards(map)).unwrap_or_default();
    if shards.insert(request.shard) {
        extend_reach(node, map, request.shortage.project, &[request.shard]).await?;
    }
    Ok(shards.into_iter().collect())
}

pub(super) async fn run_round(node: &LocalNode, request: &AskAllowance) -> Result<Option<RoundResult>, FsError> {
    let began = Instant::now();
    let Shortage { project, most, .. } = request.shortage;
    let home = node.leading_replica(home(node, project)?)?;
    // A directory only ever moves to a shard with a higher id.
    let term = (u64::from(home.shard.0) << 32) + home.group.term();
    home.fence().await?;
    let table = home.summary().projects.clone();
    let map = node.cluster.map()?;
    let Some((row, limit)) = table.get(project).and_then(|row| Some((row, row.quota.in_force()?))) else {
        return await_table(node).await;
    };
    let roots = usage::roots(&table, &[project]);
    // Before the recalls, so that any later round finds these shards in the reach.
    let shards = Box::pin(receivers(node, &map, request, &roots)).await?;
    let ShardChoice { asked, skipped } = node.choose_shards(&map);
    if let Some(down) = skipped.iter().find(|down| shards.contains(down)) {
        return Err(FsError::shard_down(*down));
    }
    let number = node.projects.round_count.fetch_add(1, Ordering::Relaxed) + 1;
    let round = Round { epoch: row.epoch, term, node: node.id(), number };
    let change = |shard: ShardId, grant| {
        send(node, ChangeAllowance { shard, project, round, grant, slot_count: asked.get(&shard).copied() })
    };

    let mut sum = Tally::default();
    for reply in try_join_all(asked.keys().map(|shard| change(*shard, None))).await? {
        match reply {
            Reply::Tally(tally) => sum.add_usage(&tally),
            _ => return await_table(node).await,
        }
    }
    // After the recalls, so that this finds the receivers of all earlier rounds.
    node.require_outside(&map, &skipped, &roots).await?;
    let charged = sum.charged();
    let free = limit - charged;
    let granted = divide(free, &shards, request.shard, most);
    debug_assert!(
        granted.values().try_fold(free, |left, amount| amount.fits_in(left).then(|| left - *amount)).is_some(),
        "a round grants no more than is free"
    );
    let useful =
        granted.iter().filter(|(_, amount)| amount.zip(limit, |a, l| u64::from(a > 0 && l < u64::MAX)) != Amount::ZERO);
    // A lost grant costs only another round.
    join_all(useful.map(|(shard, amount)| change(*shard, Some(*amount)))).await;
    let reserved = sum.reserved.max(0).unsigned_abs();
    Ok(Some(RoundResult { began, ended: Instant::now(), quota: row.quota, charged, free, reserved, granted }))
}

/// The asker gets what it needs and half of the rest. The other half is divided evenly.
fn divide(free: Amount, shards: &[ShardId], asker: ShardId, need: Amount) -> BTreeMap<ShardId, Amount> {
    let count = shards.len().max(1) as u64;
    let each = (free - need).zip(Amount::ZERO, |rest, _| rest / 2 / count);
    let own = free.zip(each, |free, each| free - each * (count - 1));
    shards.iter().map(|shard| (*shard, if *shard == asker { own } else { each })).collect()
}

async fn send(node: &LocalNode, request: ChangeAllowance) -> Result<Reply, FsError> {
    match node.leader(request.shard) {
        Ok(_) => change(node, request).await,
        Err(_) => node.ask_shard(request.shard, request).await,
    }
}

/// Answers a [`ChangeAllowance`] at the shard's leader.
pub(crate) async fn change(node: &LocalNode, request: ChangeAllowance) -> Result<Reply, FsError> {
    let ChangeAllowance { shard, project, round, grant, slot_count } = request;
    let replica = node.leading_replica(shard)?;
    replica.require_slot_count(slot_count)?;
    let command = match grant {
        None => Command::RecallAllowance { project, round },
        Some(allowance) => Command::GrantAllowance { project, round, allowance },
    };
    // A replica that has lost leadership without noticing would get no reply.
    let proposed = tokio::time::timeout(ASK_TIMEOUT, replica.proposer.propose_own(command)).await;
    replica.require_slot_count(slot_count)?;
    proposed
        .unwrap_or_else(|_| Err(FsError::unavailable(format!("shard {shard} does not accept changes at the moment"))))
}

/// Forgets the rounds of projects that have left the table.
pub(super) fn forget(node: &LocalNode, is_kept: impl Fn(ProjectId) -> bool) {
    node.projects.rounds.lock().retain(|id, _| is_kept(*id));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn division_hands_out_exactly_what_is_free_and_serves_the_asker_first() {
        let shards = [0, 1, 2, 7].map(ShardId);
        for (free, need) in [(0, 1), (1, 1), (5, 9), (9, 5), (1000, 1), (1001, 900), (u64::MAX, 3)] {
            let granted = divide(Amount::bytes(free), &shards, ShardId(2), Amount::bytes(need));
            assert_eq!(granted.values().map(|amount| amount.bytes).sum::<u64>(), free);
            assert!(granted[&ShardId(2)].bytes >= need.min(free));
            assert_eq!(granted[&ShardId(0)].bytes > 0, free >= need + 8);
        }
    }
}
