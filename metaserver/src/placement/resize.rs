//! Decides which shards split and which merge. Pure.
//!
//! Few shards are better than many, because the same load gives larger batches.
//! Invariant: the result of a merge is far from a split, and the other way round.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pando_types::ShardId;
use pando_types::placement::ShardReservation;
use pando_types::request::SplitGoal;
use pando_types::shard_map::{Shard, ShardMap};

use crate::node::health::{ClusterHealth, ShardActivity};

/// A shorter burst is over before a split could help.
const HOT_TIME: Duration = Duration::from_secs(30);
/// The most splits of one round, and the most merges that are being prepared.
const CHANGES_MAX: usize = 16;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Resize {
    pub splits: Vec<(ShardId, SplitGoal)>,
    pub merges: Vec<[ShardId; 2]>,
}

/// The ordinary shards, or those of one tenant.
struct Family<'a> {
    map: &'a ShardMap,
    health: &'a ClusterHealth,
    /// Those that may split or merge at this time.
    ready: Vec<SizedShard<'a>>,
    /// The number of all, once the merges that have begun are done.
    count: usize,
    count_min: usize,
    nodes: usize,
}

struct SizedShard<'a> {
    shard: &'a Shard,
    load: u32,
    bytes: u64,
    slots: u32,
}

/// `is_futile` tells the splits that have lately found no cut.
pub(super) fn next(map: &ShardMap, health: &ClusterHealth, is_futile: impl Fn(ShardId, SplitGoal) -> bool) -> Resize {
    let mut families: BTreeMap<Option<&ShardReservation>, Vec<&Shard>> = BTreeMap::new();
    for shard in &map.shards {
        families.entry(map.placement.reserved.get(&shard.id)).or_default().push(shard);
    }
    let mut resize = Resize::default();
    for shards in families.values() {
        let family = Family::new(map, health, shards);
        resize.splits.extend(family.splits(&is_futile));
        resize.merges.extend(family.merges());
    }
    resize.splits.truncate(CHANGES_MAX);
    resize.merges.truncate(CHANGES_MAX.saturating_sub(map.placement.merging.len()));
    resize
}

impl<'a> Family<'a> {
    fn new(map: &'a ShardMap, health: &'a ClusterHealth, shards: &[&'a Shard]) -> Family<'a> {
        let placement = &map.placement;
        let pool = placement.pool_of(shards[0].id);
        let members = map.nodes.iter().filter(|node| !node.draining && node.labels.pool == pool);
        // A node that restarts must not cause a merge and then a split.
        let counts = |id| health.live.contains_key(&id) || shards.iter().any(|shard| shard.replicas.contains(&id));
        let nodes = members.filter(|node| counts(node.id)).count();
        // In a small cluster all nodes share the work of one shard anyway.
        let is_large = pool.is_empty() && nodes >= 2 * usize::from(map.replicas);
        let is_hot = shards.iter().any(|shard| health.has_been(shard.id, ShardActivity::Hot, HOT_TIME));
        let configured = if pool.is_empty() { placement.settings.shards_min as usize } else { 1 };
        let count_min = if is_large || is_hot { nodes.max(configured) } else { configured };

        let slot_counts = map.slot_counts();
        let sized = |shard: &&'a Shard| {
            let leader = health.leader(shard.id)?;
            let slots = *slot_counts.get(&shard.id)?;
            Some(SizedShard { shard, load: leader.load?, bytes: *health.sizes.get(&shard.id)?, slots })
        };
        let ready = shards.iter().filter(|shard| health.is_stable(shard) && !placement.is_merging(shard.id));
        let merging = shards.iter().filter(|shard| placement.is_merging(shard.id)).count();
        Family {
            map,
            health,
            ready: ready.filter_map(sized).collect(),
            count: shards.len() - merging / 2,
            count_min,
            nodes,
        }
    }

    fn splits(&self, is_futile: &impl Fn(ShardId, SplitGoal) -> bool) -> Vec<(ShardId, SplitGoal)> {
        let is_quiet =
            |sized: &SizedShard<'_>| self.health.has_been(sized.shard.id, ShardActivity::Quiet, Duration::ZERO);
        let mut ready = Vec::from_iter(&self.ready);
        ready.sort_by_key(|sized| {
            Reverse((if is_quiet(sized) { 0 } else { sized.load }, sized.bytes >> 20, sized.slots))
        });
        let mut splits = Vec::new();
        for sized in ready {
            let id = sized.shard.id;
            let are_too_few = self.count + splits.len() < self.count_min;
            let is_hot = self.nodes > 1 && self.health.has_been(id, ShardActivity::Hot, HOT_TIME);
            let reasons = [
                (SplitGoal::Size, sized.bytes > self.map.placement.settings.shard_bytes),
                (SplitGoal::Load, is_hot || (are_too_few && !is_quiet(sized))),
                (SplitGoal::Spread, are_too_few),
            ];
            if let Some((goal, _)) = reasons.into_iter().find(|(goal, holds)| *holds && !is_futile(id, *goal)) {
                splits.push((id, goal));
            }
        }
        splits
    }

    /// Prefers neighbours, so that the map has few ranges. The larger shard of a pair comes first.
    fn merges(&self) -> Vec<[ShardId; 2]> {
        let settings = &self.map.placement.settings;
        let Some(seconds) = settings.merge_after_seconds else { return Vec::new() };
        let may_merge = |sized: &&SizedShard<'_>| {
            sized.shard.id != ShardId(0)
                && sized.bytes <= settings.shard_bytes / 4
                && self.health.has_been(sized.shard.id, ShardActivity::Quiet, Duration::from_secs(seconds.into()))
        };
        let mut small = BTreeMap::from_iter(self.ready.iter().filter(may_merge).map(|sized| (sized.shard.id, sized)));
        let ranges = self.map.ranges.iter().enumerate();
        let in_order = Vec::from_iter(ranges.filter_map(|(at, range)| Some((at, small.remove(&range.shard)?))));
        let mut pairs = Vec::from_iter(in_order.windows(2).map(|pair| (pair[1].0 - pair[0].0, [pair[0].1, pair[1].1])));
        pairs.sort_by_key(|(distance, [one, other])| (*distance > 1, one.slots + other.slots));
        let mut taken = BTreeSet::new();
        let mut merges = Vec::new();
        for (_, mut pair) in pairs {
            pair.sort_by_key(|sized| Reverse(sized.bytes));
            let ids = pair.map(|sized| sized.shard.id);
            if self.count - merges.len() > self.count_min && ids.iter().all(|id| !taken.contains(id)) {
                taken.extend(ids);
                merges.push(ids);
            }
        }
        merges
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture_test::Fixture;
    use super::*;

    fn resize(cluster: &Fixture) -> Resize {
        next(&cluster.map, &cluster.health, |_, _| false)
    }

    #[test]
    fn large_cluster_gets_a_shard_for_each_node_although_one_is_silent() {
        assert_eq!(resize(&Fixture::new(5, &[[1, 2, 3]])), Resize::default());
        assert_eq!(resize(&Fixture::new(6, &[[1, 2, 3]; 6])), Resize::default());
        assert_eq!(resize(&Fixture::new(6, &[[1, 2, 3]; 5])).splits, [(ShardId(0), SplitGoal::Spread)]);
        let mut cluster = Fixture { silent: vec![1], ..Fixture::new(6, &[[1, 2, 3], [4, 5, 6]]) };
        cluster.survey();
        assert_eq!(resize(&cluster).splits, [(ShardId(1), SplitGoal::Spread)]);
    }

    #[tokio::test(start_paused = true)]
    async fn shard_splits_by_its_state_and_by_a_lasting_load() {
        let mut cluster = Fixture::new(3, &[[1, 2, 3]; 3]);
        cluster.bytes.insert(1, 5 << 30);
        cluster.loads.insert(2, Some(26_000));
        cluster.wait(29).await;
        assert_eq!(resize(&cluster).splits, [(ShardId(1), SplitGoal::Size)]);
        cluster.wait(1).await;
        assert_eq!(resize(&cluster).splits, [(ShardId(2), SplitGoal::Load), (ShardId(1), SplitGoal::Size)]);
        assert_eq!(next(&cluster.map, &cluster.health, |_, _| true), Resize::default());
    }

    #[tokio::test(start_paused = true)]
    async fn only_small_shards_of_one_owner_merge_after_a_quiet_time() {
        let mut cluster = Fixture::new(3, &[[1, 2, 3]; 8]);
        cluster.bytes.extend([(1, 2 << 30), (5, 7)]);
        cluster.loads.insert(2, Some(4000));
        let reservation = ShardReservation { root: pando_types::SlotId(3), pool: "p".into() };
        cluster.map.placement.reserved.insert(ShardId(3), reservation);
        cluster.wait(3599).await;
        assert_eq!(resize(&cluster), Resize::default());
        cluster.wait(1).await;
        assert_eq!(resize(&cluster).merges, [[5, 4].map(ShardId), [6, 7].map(ShardId)]);
        cluster.map.placement.settings.shards_min = 6;
        assert_eq!(resize(&cluster).merges.len(), 1);
        cluster.map.placement.settings.merge_after_seconds = None;
        assert_eq!(resize(&cluster), Resize::default());
    }
}
