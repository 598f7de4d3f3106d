//! Shares a quota out among the shards. Runs on the leader of shard 0.
//!
//! A round takes back every shard's allowance, adds up the usage, and hands out all that is free.
//! Not here: spending allowances (engine).
//! Invariants: a round grants nothing before every shard has answered its recall. A shard is told
//! that a quota is too small only after unused inodes and ids were freed.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures::future::{join_all, try_join_all};
use pando_types::project::{Amount, Round, Shortage, Tally};
use pando_types::request::{AskAllowance, ChangeAllowance};
use pando_types::{Command, FsError, ProjectId, Reply, ShardId};
use tokio::time::Instant;

use super::{moves, table, unused};
use crate::node::LocalNode;
use crate::node::peers::ASK_TIMEOUT;
use crate::node::project_memory::RoundResult;

/// Raises a shard's allowance. Returns what is left of the quota if that is less than the shard
/// needs, and `None` if the shard should just try again.
pub(crate) async fn ask(node: &LocalNode, request: AskAllowance) -> Result<Option<Amount>, FsError> {
    let Shortage { project, most, .. } = request.shortage;
    let Some(first) = share_out(node, &request).await? else { return Ok(None) };
    if most.fits_in(first.free) {
        return Ok(None);
    }
    let lacks_inodes = |round: &RoundResult| most.inodes > round.free.inodes && round.reserved > 0;
    if !moves::settle_others(node, project, ProjectId::NONE).await?
        || !unused::free_everywhere(node, project, lacks_inodes(&first)).await?
    {
        return Ok(None);
    }
    let second = share_out(node, &request).await?;
    Ok(second.filter(|round| !most.fits_in(round.free) && !lacks_inodes(round)).map(|round| round.free))
}

/// Runs a round, unless a concurrent one serves this request too. `None` if there is no quota.
async fn share_out(node: &LocalNode, request: &AskAllowance) -> Result<Option<RoundResult>, FsError> {
    let (AskAllowance { shard, shortage }, arrived) = (request, Instant::now());
    let lock = node.projects.rounds.lock().entry(shortage.project).or_default().clone();
    let mut last = lock.lock().await;
    if let Some(round) = &*last {
        let is_enough = round.granted.get(shard).is_some_and(|granted| shortage.most.fits_in(*granted));
        let is_hopeless = shortage.least == shortage.most && !shortage.least.fits_in(round.free);
        if (is_enough && round.ended > arrived) || (is_hopeless && round.began > arrived) {
            return Ok(last.clone());
        }
    }
    *last = run_round(node, *shard, shortage).await?;
    Ok(last.clone())
}

async fn run_round(node: &LocalNode, asker: ShardId, shortage: &Shortage) -> Result<Option<RoundResult>, FsError> {
    let (began, project) = (Instant::now(), shortage.project);
    let term = node.leading_replica(ShardId(0))?.group.term();
    let (table, map) = table::current(node).await?;
    let Some((epoch, limit)) = table.get(project).and_then(|row| Some((row.epoch, row.quota.in_force()?))) else {
        // The asking shard has an older table.
        return table::spread(node).await.map(|_| None);
    };
    let number = node.projects.round_count.fetch_add(1, Ordering::Relaxed) + 1;
    let round = Round { epoch, term, node: node.id(), number };
    let shards: Vec<ShardId> = map.shards.iter().map(|shard| shard.id).collect();
    let change = |shard: ShardId, grant| send(node, ChangeAllowance { shard, project, round, grant });

    let mut sum = Tally::default();
    for reply in try_join_all(shards.iter().map(|shard| change(*shard, None))).await? {
        match reply {
            Reply::Tally(tally) => sum.add_usage(&tally),
            _ => return table::spread(node).await.map(|_| None),
        }
    }
    let free = limit - sum.charged();
    let granted = divide(free, &shards, asker, shortage.most);
    debug_assert!(
        granted.values().try_fold(free, |left, amount| amount.fits_in(left).then(|| left - *amount)).is_some(),
        "a round grants no more than is free"
    );
    let useful =
        granted.iter().filter(|(_, amount)| amount.zip(limit, |a, l| u64::from(a > 0 && l < u64::MAX)) != Amount::ZERO);
    // A lost grant costs only another round.
    join_all(useful.map(|(shard, amount)| change(*shard, Some(*amount)))).await;
    let reserved = sum.reserved.max(0).unsigned_abs();
    Ok(Some(RoundResult { began, ended: Instant::now(), free, reserved, granted }))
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
    let ChangeAllowance { shard, project, round, grant } = request;
    let command = match grant {
        None => Command::RecallAllowance { project, round },
        Some(allowance) => Command::GrantAllowance { project, round, allowance },
    };
    // A replica that has lost leadership without noticing would get no reply.
    let proposed = tokio::time::timeout(ASK_TIMEOUT, node.leading_replica(shard)?.proposer.propose_own(command)).await;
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
