//! Tests where the planner puts replicas.

use pando_types::SlotId;
use pando_types::placement::ShardReservation;

use super::*;
use crate::placement::fixture_test::Fixture;

/// One shard, and one node for each element of `zones`.
fn in_zones<const N: usize>(zones: &[&str], replicas: [u64; N]) -> Fixture {
    let mut cluster = Fixture::new(zones.len() as u64, &[replicas]);
    cluster.map.nodes.iter_mut().zip(zones).for_each(|(node, zone)| node.labels.zone = (*zone).into());
    cluster
}

/// Applies the next steps to the map, and returns their number.
fn step(cluster: &mut Fixture, dead: &[u64]) -> usize {
    let changes = next(&cluster.map, &cluster.health, &dead.iter().copied().map(NodeId).collect());
    for (shard, replicas) in &changes {
        cluster.map.shards[shard.0 as usize].replicas.clone_from(replicas);
    }
    assert_eq!(cluster.map.validate(), Ok(()));
    changes.len()
}

/// The replicas of shard 0 after the last step.
fn settle(cluster: &mut Fixture, dead: &[u64]) -> Vec<u64> {
    for _ in 0..1000 {
        cluster.survey();
        if step(cluster, dead) == 0 {
            return cluster.replicas(0);
        }
    }
    panic!("the planner does not terminate");
}

fn held(cluster: &Fixture) -> Vec<usize> {
    let count = |node: &Node| cluster.map.shards.iter().filter(|shard| shard.replicas.contains(&node.id)).count();
    cluster.map.nodes.iter().map(count).collect()
}

#[test]
fn a_cluster_grows_to_three_replicas_and_never_to_two() {
    for (nodes, expected) in [(1, vec![1]), (2, vec![1]), (3, vec![1, 2, 3]), (5, vec![1, 2, 3])] {
        assert_eq!(settle(&mut Fixture::new(nodes, &[[1]]), &[]), expected);
    }
    let mut cluster = Fixture::new(5, &[[1]]);
    cluster.map.replicas = 5;
    assert_eq!(settle(&mut cluster, &[]), [1, 2, 3, 4, 5]);
}

#[test]
fn replicas_are_spread_over_zones_while_there_are_enough() {
    assert_eq!(settle(&mut in_zones(&["a", "a", "a", "b", "c"], [1]), &[]), [1, 4, 5]);
    assert_eq!(settle(&mut in_zones(&["a", "a", "b"], [1]), &[]), [1, 2, 3], "better two in a zone than one replica");
    let mut later = in_zones(&["a", "a", "b", "c"], [1, 2, 3]);
    assert!(shared_domain(&later.map, &later.map.shards[0]).unwrap().contains("nodes 1 and 2 share a zone"));
    assert_eq!(settle(&mut later, &[]), [1, 3, 4], "a new zone gets a replica");
}

#[test]
fn draining_node_loses_its_replica_after_a_replacement_is_added() {
    let mut cluster = Fixture::new(4, &[[1, 2, 3]]);
    cluster.map.nodes[0].draining = true;
    step(&mut cluster, &[]);
    assert_eq!(cluster.replicas(0), [1, 2, 3, 4]);
    assert_eq!(settle(&mut cluster, &[]), [2, 3, 4]);
    cluster.map.nodes[3].draining = true;
    assert_eq!(settle(&mut cluster, &[]), [2, 3], "there is nobody to replace it");
    cluster.map.nodes.iter_mut().for_each(|node| node.draining = true);
    assert_eq!(settle(&mut cluster, &[]), [2, 3], "the last copies stay");
}

#[test]
fn nodes_that_do_not_answer_get_no_replicas_and_lose_none() {
    assert_eq!(settle(&mut Fixture { silent: vec![2], ..Fixture::new(4, &[[1, 2, 3]]) }, &[]), [1, 2, 3]);
    assert_eq!(settle(&mut Fixture { silent: vec![3], ..Fixture::new(3, &[[1]]) }, &[]), [1]);
}

#[test]
fn a_removed_node_is_replaced() {
    let mut cluster = Fixture::new(4, &[[1, 3]]);
    cluster.map.nodes.remove(1);
    assert_eq!(settle(&mut cluster, &[]), [1, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn dead_node_is_replaced_within_the_zones_if_its_shard_has_a_majority() {
    let mut cluster = Fixture { silent: vec![2], ..in_zones(&["a", "b", "c", "a", "b"], [1, 2, 3]) };
    assert_eq!(settle(&mut cluster, &[2]), [1, 3, 5]);
    assert_eq!(settle(&mut Fixture { silent: vec![2], ..Fixture::new(3, &[[1, 2, 3]]) }, &[2]), [1, 2, 3]);
    let mut cluster = Fixture { silent: vec![2, 3], ..Fixture::new(9, &[[1, 2, 3]]) };
    cluster.wait(600).await;
    assert_eq!(settle(&mut cluster, &[2, 3]), [1, 2, 3]);
}

#[test]
fn a_node_receives_only_a_few_replicas_at_a_time() {
    let mut cluster = Fixture { silent: vec![3], ..Fixture::new(4, &[[1, 2, 3]; 10]) };
    cluster.survey();
    assert_eq!(step(&mut cluster, &[3]), TRANSFERS_PER_NODE_MAX);
    assert_eq!(step(&mut cluster, &[3]), 0, "those have not arrived yet");
    settle(&mut cluster, &[3]);
    assert_eq!(held(&cluster), [10, 10, 0, 10]);
    cluster.silent.clear();
    settle(&mut cluster, &[]);
    assert_eq!(held(&cluster)[2], 7, "a node that returns is used again");
}

#[test]
fn balancing_ends_with_equal_counts_and_skips_only_shards_with_a_silent_replica() {
    let mut cluster = Fixture::new(40, &[[1, 2, 3]; 120]);
    settle(&mut cluster, &[]);
    assert_eq!(held(&cluster), [9; 40]);
    let mut cluster = Fixture { silent: vec![7], ..Fixture::new(7, &[[1, 2, 7], [1, 2, 3], [1, 2, 3], [1, 2, 3]]) };
    assert_eq!(settle(&mut cluster, &[]), [1, 2, 7]);
    assert!(held(&cluster).iter().all(|count| (1..=2).contains(count)), "{:?}", held(&cluster));
}

#[test]
fn pool_has_only_its_own_shards_and_borrows_a_node_if_it_is_too_small() {
    let mut cluster = Fixture::new(6, &[[1, 4, 5], [1, 2, 3]]);
    cluster.map.nodes[3..].iter_mut().for_each(|node| node.labels.pool = "p".into());
    cluster.map.placement.reserved.insert(ShardId(1), ShardReservation { root: SlotId(1), pool: "p".into() });
    assert_eq!(settle(&mut cluster, &[]), [1, 2, 3]);
    assert_eq!(cluster.replicas(1), [4, 5, 6]);
    cluster.silent = vec![6];
    settle(&mut cluster, &[6]);
    assert_eq!(cluster.replicas(1), [1, 4, 5]);
}

#[test]
fn shards_that_are_to_merge_meet_on_the_nodes_of_the_first() {
    let mut cluster = Fixture::new(9, &[[1, 2, 3], [4, 5, 6], [7, 8, 9]]);
    cluster.map.placement.merging.push([ShardId(2), ShardId(1)]);
    settle(&mut cluster, &[]);
    assert_eq!([cluster.replicas(1), cluster.replicas(2)], [[7, 8, 9]; 2]);
}
