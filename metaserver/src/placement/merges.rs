//! Merges two shards on the same nodes: both freeze, all replicas confirm that, and the next map
//! replaces them by a new shard.
//!
//! Not here: making the new shard's state (`node/replicas/retired.rs`).
//! Invariant: the map after the epoch of a freeze decides it. If that map still has the shard, the
//! merge can never happen, and the shard thaws.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use pando_engine::Kv;
use pando_raft::Host;
use pando_tasks::run_blocking;
use pando_types::placement::MergeOrigin;
use pando_types::request::{ConfirmFrozen, EndEpoch};
use pando_types::shard_map::ShardMap;
use pando_types::{Command, Errno, FeatureLevel, FsError, MapEpoch, NodeId, RaftId, Reply, ShardId};
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

use super::map::{change_map, refused, set_map};
use super::settings::require_level;
use super::shards::unknown_shard;
use crate::node::LocalNode;
use crate::node::health::ClusterHealth;
use crate::replica::{Replica, ShardSummary};

/// How long a freeze waits for a moment without a cross-shard change, and a replica for the freeze.
const STEP_TIME_MAX: Duration = Duration::from_secs(1);
const FREEZE_PAUSE: Duration = Duration::from_millis(10);
/// A shard that has been frozen for this long ends the merge itself.
const FROZEN_TIME_MAX: Duration = Duration::from_secs(3);

/// Records an operator's wish in the map.
pub(crate) async fn request(node: &LocalNode, pair: [ShardId; 2]) -> Result<(), FsError> {
    let root = node.leading_replica(ShardId(0))?;
    require_new_clients(node)?;
    let [first, second] = pair;
    let changed = change_map(node, &root, |map| {
        let invalid = |why: &str| Err(refused(Errno::EINVAL, why));
        if let Some(unknown) = pair.into_iter().find(|id| map.shard(*id).is_none()) {
            return Err(unknown_shard(unknown));
        }
        if first == second || pair.contains(&ShardId(0)) {
            return invalid("name two different shards; shard 0 is never merged");
        }
        let placement = &mut map.placement;
        if placement.reserved.get(&first) != placement.reserved.get(&second) {
            return invalid("a tenant's own shard merges only with another of that tenant");
        }
        if placement.merging.iter().any(|known| known.contains(&first) && known.contains(&second)) {
            return Ok(false);
        }
        if placement.is_merging(first) || placement.is_merging(second) {
            return invalid("one of these shards is merging with another; see `pando shard list`");
        }
        placement.merging.push(pair);
        Ok(true)
    });
    changed.await.map(drop)
}

/// Fails if a client may be unable to follow a merge. Call it on the leader of shard 0.
pub(crate) fn require_new_clients(node: &LocalNode) -> Result<(), FsError> {
    let root = node.leader(ShardId(0))?;
    require_level(node, "a merge")?;
    let releases = root.clients.releases();
    if let Some(old) = releases.keys().find(|release| Some(**release) < FeatureLevel::ELASTICITY.first_release()) {
        let why = format!("nothing merges while a client of {old} is connected; `pando session list` shows it");
        return Err(refused(Errno::EBUSY, &why));
    }
    if root.may_have_unknown_clients() {
        return Err(FsError::unavailable("the new leader of shard 0 has not heard from all clients yet"));
    }
    Ok(())
}

/// Whether two shards are at rest on the same nodes.
pub(super) fn have_met(map: &ShardMap, health: &ClusterHealth, pair: [ShardId; 2]) -> bool {
    let [Some(first), Some(second)] = pair.map(|id| map.shard(id)) else { return false };
    first.replicas == second.replicas && health.is_stable(first) && health.is_stable(second)
}

/// Merges two shards of `map`, unless the map changes meanwhile.
pub(super) async fn run(node: &LocalNode, root: &Replica, map: &ShardMap, pair: [ShardId; 2]) -> Result<(), FsError> {
    // Shard 0 must be able to end the freeze.
    root.fence().await?;
    let merged = try_merge(node, root, map, pair).await;
    if merged.is_err() {
        end_epoch(node, map.epoch).await?;
    }
    merged
}

async fn try_merge(node: &LocalNode, root: &Replica, map: &ShardMap, pair: [ShardId; 2]) -> Result<(), FsError> {
    let slot_counts = map.slot_counts();
    try_join_all(pair.map(|shard| freeze(node, shard, map.epoch, slot_counts[&shard]))).await?;
    let nodes = &map.shard(pair[0]).expect("the shards have met").replicas;
    let request = ConfirmFrozen { shards: pair, epoch: map.epoch };
    let ids = try_join_all(nodes.iter().map(|other| ask_to_confirm(node, *other, request.clone()))).await?;
    let members = ids.into_iter().map(|id| (id, map.address_of(id.node()).unwrap_or_default().to_owned()));
    let mark = Host::first_mark(BTreeMap::from_iter(members)).map_err(|error| FsError::bug(error.to_string()))?;

    let health = node.health();
    let mut next = ShardMap { epoch: MapEpoch(map.epoch.0 + 1), ..map.clone() };
    next.placement.merged.retain(|id, _| map.shard(*id).is_some_and(|shard| !health.is_stable(shard)));
    let new = next.merge(MergeOrigin { sources: pair, frozen_in: map.epoch, mark }).expect("the shards have met");
    if !set_map(root, next).await? {
        return Err(FsError::unavailable("the shard map has changed meanwhile"));
    }
    info!(%new, "shards {} and {} are merged", pair[0], pair[1]);
    Ok(())
}

async fn freeze(node: &LocalNode, shard: ShardId, epoch: MapEpoch, slot_count: u32) -> Result<(), FsError> {
    let deadline = Instant::now() + STEP_TIME_MAX;
    while node.propose_part(shard, Command::Freeze { epoch, slot_count }).await? != Reply::Done {
        if Instant::now() >= deadline {
            return Err(FsError::unavailable(format!("shard {shard} has unfinished work with other shards")));
        }
        sleep(FREEZE_PAUSE).await;
    }
    Ok(())
}

async fn ask_to_confirm(node: &LocalNode, other: NodeId, request: ConfirmFrozen) -> Result<RaftId, FsError> {
    let id = if other == node.id() { confirm(node, request).await? } else { node.peers.ask(other, request).await? };
    if id.node() == other { Ok(id) } else { Err(FsError::unavailable(format!("node {other} has moved"))) }
}

/// Answers a [`ConfirmFrozen`].
pub(crate) async fn confirm(node: &LocalNode, request: ConfirmFrozen) -> Result<RaftId, FsError> {
    let mut ids = Vec::new();
    for shard in request.shards {
        let is_frozen = |summary: &Arc<ShardSummary>| summary.frozen == Some(request.epoch);
        match node.replica(shard) {
            Some(replica) if replica.wait_for(is_frozen, STEP_TIME_MAX).await => ids.push(replica.group.raft_id()),
            _ => return Err(FsError::unavailable(format!("shard {shard} is not frozen on node {}", node.id()))),
        }
    }
    // After the merge no leader is left from which this node could catch up.
    run_blocking(|| node.kv.flush()).map_err(|error| FsError::unavailable(error.to_string()))?;
    Ok(ids[0])
}

/// Answers an [`EndEpoch`].
pub(crate) async fn end_epoch(node: &LocalNode, epoch: MapEpoch) -> Result<ShardMap, FsError> {
    change_map(node, &*node.leading_replica(ShardId(0))?, |map| Ok(map.epoch <= epoch)).await
}

/// On the leader of a frozen shard: waits for the next map, and thaws the shard if it is in there.
pub(super) async fn await_outcome(node: &LocalNode, shard: ShardId, epoch: MapEpoch) -> Result<(), FsError> {
    let mut maps = node.cluster.changes();
    let is_later = |map: &Option<Arc<ShardMap>>| map.as_ref().is_some_and(|map| map.epoch > epoch);
    if timeout(FROZEN_TIME_MAX, maps.wait_for(is_later)).await.is_err() {
        node.cluster.adopt(node.ask_shard(ShardId(0), EndEpoch { epoch }).await?);
    }
    let map = node.cluster.map()?;
    if map.epoch > epoch && map.shard(shard).is_some() {
        node.leading_replica(shard)?.proposer.propose_own(Command::Thaw { epoch }).await?;
    }
    Ok(())
}
