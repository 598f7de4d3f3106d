//! The background task with which the leader of shard 0 changes the map and moves leaders.
//!
//! Not here: the decisions (`healing.rs`, `planner.rs`, `resize.rs`, `leaders.rs`).
//! Invariant: all that must outlast this leader is in the map.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use pando_tasks::Worker;
use pando_types::limits::SHARDS_MAX;
use pando_types::request::{CheckFitness, SplitGoal};
use pando_types::{FeatureLevel, FsError, ShardId};
use tokio::time::Instant;
use tracing::{info, warn};

use super::map::change_map;
use super::mover::log_failure;
use super::{fitness, healing, leaders, merges, planner, resize, shards};
use crate::node::LocalNode;
use crate::node::health::ClusterHealth;
use crate::replica::Replica;

/// How often shards are split, and leaders are moved. Elections after a fault are shorter.
const RESIZE_INTERVAL: Duration = Duration::from_secs(5);
/// A split that has found no cut is not tried again for this long.
const FUTILE_TIME: Duration = Duration::from_secs(120);
/// A merge that has failed is not tried again for this long, because each try stops two shards.
const MERGE_PAUSE: Duration = Duration::from_secs(5);

struct Coordinator<'a> {
    node: &'a LocalNode,
    resized: Instant,
    futile_splits: BTreeMap<(ShardId, SplitGoal), Instant>,
    failed_merges: BTreeMap<[ShardId; 2], Instant>,
}

/// Acts after each survey of the nodes. Runs until it is dropped.
pub(crate) async fn run(worker: Worker, node: Arc<LocalNode>) {
    let mut surveys = node.health.subscribe();
    let mut coordinator = Coordinator {
        node: &node,
        resized: Instant::now(),
        futile_splits: BTreeMap::new(),
        failed_merges: BTreeMap::new(),
    };
    while surveys.changed().await.is_ok() {
        worker.round(coordinator.round_if_leading()).await;
        worker.back_off().await;
    }
}

impl Coordinator<'_> {
    async fn round_if_leading(&mut self) -> Result<(), FsError> {
        let health = self.node.health();
        let Ok(root) = self.node.leading_replica(ShardId(0)) else { return Ok(()) };
        if !health.is_complete {
            return Ok(());
        }
        self.round(&root, &health).await.inspect_err(|error| warn!(%error, "cannot change the shard map yet"))
    }

    async fn round(&mut self, root: &Replica, health: &ClusterHealth) -> Result<(), FsError> {
        self.move_replicas(root, health).await?;
        self.merge(root, health).await?;
        if self.resized.elapsed() < RESIZE_INTERVAL {
            return Ok(());
        }
        self.resized = Instant::now();
        let split = self.resize(root, health).await?;
        let mut transfers = leaders::transfers(&*self.node.cluster.map()?, health);
        let node = self.node;
        let targets = transfers.iter().map(|(_, to)| *to).collect();
        let fit = fitness::fit_among(node, targets, CheckFitness::KnownFaults).await;
        transfers.retain(|(shard, to)| !split.contains(shard) && fit.contains(to));
        join_all(transfers.into_iter().map(|(shard, to)| async move {
            info!(%shard, %to, "transferring leadership to balance the load");
            log_failure(shards::transfer(node, shard, to).await, "cannot transfer a shard's leadership yet");
        }))
        .await;
        Ok(())
    }

    fn has_level(&self, level: FeatureLevel) -> bool {
        self.node.cluster.level.present() >= level
    }

    async fn move_replicas(&self, root: &Replica, health: &ClusterHealth) -> Result<(), FsError> {
        let seen = self.node.cluster.map()?;
        let mut dead = healing::dead_nodes(&seen, health, self.node.cluster.clock.now());
        // An older cluster cannot announce maintenance, and its upgrade is some.
        if !self.has_level(FeatureLevel::ELASTICITY) {
            dead.clear();
        }
        let changes = planner::next(&seen, health, &dead);
        if changes.is_empty() {
            return Ok(());
        }
        let changed = change_map(self.node, root, |map| {
            if map.epoch != seen.epoch {
                return Ok(false);
            }
            for shard in &mut map.shards {
                let Some(replicas) = changes.get(&shard.id) else { continue };
                match shard.replicas.iter().find(|node| dead.contains(node) && !replicas.contains(node)) {
                    Some(node) => warn!(shard = %shard.id, %node, "the replica of a dead node is rebuilt on another"),
                    None => info!(shard = %shard.id, from = ?shard.replicas, to = ?replicas, "replicas are moved"),
                }
                shard.replicas.clone_from(replicas);
            }
            Ok(true)
        });
        changed.await.map(drop)
    }

    /// Merges one pair of shards that have met on the same nodes.
    async fn merge(&mut self, root: &Replica, health: &ClusterHealth) -> Result<(), FsError> {
        self.failed_merges.retain(|_, at| at.elapsed() < MERGE_PAUSE);
        let map = self.node.cluster.map()?;
        let mut pairs = map.placement.merging.iter().filter(|pair| !self.failed_merges.contains_key(*pair));
        if let Some(pair) = pairs.find(|pair| merges::have_met(&map, health, **pair))
            && merges::require_new_clients(self.node).is_ok()
            && let Err(error) = merges::run(self.node, root, &map, *pair).await
        {
            warn!(%error, "shards {} and {} are not merged yet", pair[0], pair[1]);
            self.failed_merges.insert(*pair, Instant::now());
        }
        Ok(())
    }

    /// Returns the shards that are being split.
    async fn resize(&mut self, root: &Replica, health: &ClusterHealth) -> Result<BTreeSet<ShardId>, FsError> {
        // A split at the first level would raise it, and so end the way back to the older program.
        if !self.has_level(FeatureLevel::INCARNATIONS) {
            return Ok(BTreeSet::new());
        }
        let node = self.node;
        let seen = node.cluster.map()?;
        self.futile_splits.retain(|_, at| at.elapsed() < FUTILE_TIME);
        let mut wanted = resize::next(&seen, health, |shard, goal| self.futile_splits.contains_key(&(shard, goal)));
        wanted.splits.truncate(SHARDS_MAX - seen.shards.len());
        if !wanted.merges.is_empty() && merges::require_new_clients(node).is_err() {
            wanted.merges.clear();
        }
        let halves =
            join_all(wanted.splits.iter().map(|(shard, goal)| shards::ask_for_half(node, *shard, *goal))).await;
        let mut splits = BTreeMap::new();
        for ((shard, goal), half) in wanted.splits.into_iter().zip(halves) {
            match half {
                Ok(slots) if slots.is_empty() => _ = self.futile_splits.insert((shard, goal), Instant::now()),
                Ok(slots) => _ = splits.insert(shard, (goal, slots)),
                Err(error) => warn!(%shard, %error, "cannot split a shard yet"),
            }
        }
        if splits.is_empty() && wanted.merges.is_empty() {
            return Ok(BTreeSet::new());
        }
        // One map has all of them, because every client must fetch it.
        let changed = change_map(node, root, |map| {
            if map.epoch != seen.epoch {
                return Ok(false);
            }
            map.placement.merging.extend(&wanted.merges);
            for (shard, (goal, slots)) in &splits {
                let new = map.split(*shard, slots);
                info!(%shard, ?new, ?goal, "a shard is split");
            }
            Ok(true)
        });
        changed.await?;
        Ok(splits.into_keys().collect())
    }
}
