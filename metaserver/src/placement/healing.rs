//! Decides which silent nodes count as dead, so that their replicas are rebuilt. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use pando_types::shard_map::ShardMap;
use pando_types::{NodeId, Timestamp};

use crate::node::health::ClusterHealth;

/// Why no silent node is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HealingPause {
    Off,
    Maintenance,
    /// The cause is probably the network or the power, and copying would overload the rest.
    TooManySilent,
}

/// The time after which a silent node is replaced.
fn delay(map: &ShardMap, health: &ClusterHealth, now: Timestamp) -> Result<Duration, HealingPause> {
    let settings = &map.placement.settings;
    let seconds = settings.heal_after_seconds.ok_or(HealingPause::Off)?;
    if settings.maintenance_end.is_some_and(|end| now.0 / 1_000_000_000 < end) {
        return Err(HealingPause::Maintenance);
    }
    // Nodes that were replaced long ago do not count.
    let silent = silent_holders(map, health).len();
    if silent * 3 >= silent + health.live.len() {
        return Err(HealingPause::TooManySilent);
    }
    Ok(Duration::from_secs(seconds.into()))
}

fn silent_holders(map: &ShardMap, health: &ClusterHealth) -> Vec<NodeId> {
    let holds = |node: &NodeId| map.shards.iter().any(|shard| shard.replicas.contains(node));
    health.silent_since.keys().copied().filter(holds).collect()
}

/// The nodes whose replicas should be rebuilt elsewhere.
pub(super) fn dead_nodes(map: &ShardMap, health: &ClusterHealth, now: Timestamp) -> BTreeSet<NodeId> {
    let Ok(delay) = delay(map, health, now) else { return BTreeSet::new() };
    health.silent_since.keys().copied().filter(|node| health.is_silent_for(*node, delay)).collect()
}

/// For the status: what becomes of the replicas of each silent node, if a node could take them.
pub(crate) fn problems(map: &ShardMap, health: &ClusterHealth, now: Timestamp) -> Vec<String> {
    if map.nodes.len() <= usize::from(map.replicas) {
        return Vec::new();
    }
    let sentence = |node: NodeId| {
        let fate = match delay(map, health, now) {
            Ok(delay) => match delay.saturating_sub(health.silent_since[&node].elapsed()).as_secs() {
                0 => "are being rebuilt, as far as other nodes can take them".to_owned(),
                seconds => format!("will be rebuilt on other nodes in {seconds} s, unless it returns"),
            },
            Err(HealingPause::Off) => "are not rebuilt, because `heal-after` is off".to_owned(),
            Err(HealingPause::Maintenance) => "are not rebuilt during the announced maintenance".to_owned(),
            Err(HealingPause::TooManySilent) => "are not rebuilt while a third of the nodes are silent".to_owned(),
        };
        format!("the replicas of node {node} {fate}")
    };
    silent_holders(map, health).into_iter().map(sentence).collect()
}

#[cfg(test)]
mod tests {
    use super::super::fixture_test::Fixture;
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn node_is_dead_after_the_set_time_unless_healing_pauses() {
        let mut cluster = Fixture::new(9, &[[1, 2, 3], [4, 5, 6], [7, 8, 9]]);
        let dead = |cluster: &Fixture| dead_nodes(&cluster.map, &cluster.health, Timestamp(5_000_000_000)).len();
        cluster.silent = vec![1, 4];
        cluster.wait(599).await;
        assert_eq!(dead(&cluster), 0);
        assert!(problems(&cluster.map, &cluster.health, Timestamp(0))[0].contains("node 1 will be rebuilt"));
        cluster.wait(1).await;
        assert_eq!(dead(&cluster), 2);

        cluster.map.placement.settings.maintenance_end = Some(6);
        assert_eq!(dead(&cluster), 0);
        cluster.map.placement.settings.maintenance_end = Some(5);
        assert_eq!(dead(&cluster), 2);

        cluster.silent.push(7);
        cluster.wait(600).await;
        assert_eq!(dead(&cluster), 0, "a third is silent");
        cluster.map.shards[0].replicas = [2, 3, 5].map(NodeId).into();
        assert_eq!(dead(&cluster), 3, "one of them holds nothing");
        cluster.map.placement.settings.heal_after_seconds = None;
        assert_eq!(dead(&cluster), 0);
    }
}
