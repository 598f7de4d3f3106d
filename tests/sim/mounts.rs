//! Scenarios with the real `metaclient`, on nodes whose work takes time.

mod checkpoint;
pub mod cluster;
mod coherence;
mod costs;
mod elasticity;
mod garbage;
mod healing;
mod interim;
mod mount;
mod outages;
mod overdue;
mod scale;
mod tree;
mod unfragment;

use std::sync::Arc;

use pando_segments::StoreFaults;

use crate::runs::{Run, run_seeds};
use crate::world::World;

pub async fn run_scenario(scenario: &str, world: Arc<World>, store_faults: &StoreFaults) {
    match scenario {
        "coherence" => coherence::under_faults(world).await,
        "reading_again" => costs::reading_again(world).await,
        "snapshot" => costs::snapshot(world).await,
        "snapshot_name" => costs::snapshot_name(world).await,
        "single_deletes" => costs::single_deletes(world).await,
        "many_deletes" => costs::many_deletes(world).await,
        "open_in_a_failover" => costs::open_in_a_failover(world).await,
        "redirects" => costs::redirects(world).await,
        "idle_shards" => costs::idle_shards(world).await,
        "silent_mount" => costs::silent_mount(world).await,
        "silent_leader" => costs::silent_leader(world).await,
        "overload" => costs::overload(world).await,
        "new_maps" => costs::new_maps(world).await,
        "unfragment" => unfragment::under_faults(world).await,
        "long_outage" => interim::long_outage(world).await,
        "deletion_before_outage" => interim::deletion_before_outage(world).await,
        "creation_before_outage" => interim::creation_before_outage(world).await,
        "abandoned_at_home" => interim::abandoned_at_home(world).await,
        "overdue" => overdue::coordinator_dies(world).await,
        "interim" => interim::under_faults(world).await,
        "copied_session" => garbage::copied_session(world).await,
        "leaks" => garbage::leaks(world).await,
        "refused_deletions" => garbage::refused_deletions(world, store_faults).await,
        "history" => garbage::history(world).await,
        "healing" => healing::replacement(world).await,
        "healing_waits" => healing::restraint(world).await,
        "lone_leader" => healing::lone_leader(world).await,
        "sleep" => healing::sleep_and_failover(world).await,
        "elastic-12" => elasticity::run(world, &[3, 6, 12]).await,
        "elastic-100" => elasticity::run(world, &[3, 6, 12, 25, 50, 100]).await,
        "dead_session" => outages::dead_session(world).await,
        "lost_store" => outages::lost_store(world).await,
        sized => {
            let size = scale::Size::parse(sized.trim_start_matches("recovery-"));
            let size = size.expect("at least 10 mounts and 3 nodes, and 1 to 340 shards");
            if sized.starts_with("recovery-") {
                outages::recovery(world, size).await;
            } else {
                scale::run(world, size).await;
            }
        }
    }
}

#[test]
fn sessions_outlast_an_outage_that_their_leader_survives() {
    run_seeds("mounts/lone_leader", 4);
}

#[test]
fn snapshots_go_on_while_shard_0_is_down_and_stay_the_same() {
    run_seeds("mounts/interim", 5);
    run_seeds("mounts/long_outage", 2);
}

#[test]
fn one_seed_gives_one_digest_also_with_mounts_and_long_reads() {
    let run = Run { scenario: "mounts/interim".into(), seed: 1 };
    assert_eq!(run.run_in_child(), run.run_in_child());
}

#[test]
fn deleted_snapshot_does_not_come_back_when_shard_0_fails_or_returns() {
    run_seeds("mounts/deletion_before_outage", 1);
    run_seeds("mounts/creation_before_outage", 2);
    run_seeds("mounts/abandoned_at_home", 1);
}

#[test]
fn change_of_a_dead_coordinator_stops_only_the_snapshots_of_its_trees() {
    run_seeds("mounts/overdue", 6);
}

#[test]
fn session_that_closes_just_after_a_split_ends_in_both_shards() {
    run_seeds("mounts/copied_session", 4);
}

#[test]
fn mounts_with_copies_see_every_change_at_once() {
    run_seeds("mounts/coherence", 6);
}

#[test]
fn unchanged_tree_is_cheap_after_an_hour_a_late_poll_and_a_failover() {
    run_seeds("mounts/reading_again", 1);
}

#[test]
fn snapshot_is_read_once_from_all_replicas_and_without_polls() {
    run_seeds("mounts/snapshot", 1);
}

#[test]
fn snapshot_in_use_costs_one_request_a_second_at_any_replica() {
    run_seeds("mounts/snapshot_name", 1);
}

#[test]
fn single_delete_does_not_read_the_sessions_of_all_mounts() {
    run_seeds("mounts/single_deletes", 1);
}

#[test]
fn collector_does_not_pause_while_deleted_files_are_left() {
    run_seeds("mounts/many_deletes", 1);
}

#[test]
fn deleted_file_that_is_open_in_a_failover_is_freed_after_its_close() {
    run_seeds("mounts/open_in_a_failover", 2);
}

#[test]
fn redirect_to_a_leader_does_not_carry_the_shard_map() {
    run_seeds("mounts/redirects", 1);
}

#[test]
fn mount_leaves_idle_shards_and_keeps_its_session_and_open_files() {
    run_seeds("mounts/idle_shards", 1);
}

#[test]
fn silent_mount_delays_a_failover_only_where_it_has_leases() {
    run_seeds("mounts/silent_mount", 6);
}

#[test]
fn mounts_find_the_successor_of_a_silent_leader_before_it_waits_for_them() {
    run_seeds("mounts/silent_leader", 12);
}

#[test]
fn ten_seconds_of_overload_lose_no_lease() {
    run_seeds("mounts/overload", 4);
}

#[test]
fn new_map_costs_few_requests_and_a_moved_replica_none() {
    run_seeds("mounts/new_maps", 1);
}

#[test]
fn dead_node_is_replaced_and_finds_its_place_when_it_returns() {
    run_seeds("mounts/healing", 2);
}

#[test]
fn nothing_is_rebuilt_in_maintenance_or_while_a_third_of_the_nodes_are_silent() {
    run_seeds("mounts/healing_waits", 1);
}

#[test]
fn idle_shards_share_their_heartbeats_and_still_fail_over() {
    run_seeds("mounts/sleep", 3);
}

#[test]
fn throughput_follows_the_nodes_and_a_drained_cluster_has_two_shards() {
    run_seeds("mounts/elastic-12", 1);
}

#[test]
fn mounts_follow_a_directory_into_fragments_and_back() {
    run_seeds("mounts/unfragment", 4);
}

#[test]
fn store_that_refuses_deletions_is_a_problem_until_its_repair() {
    run_seeds("mounts/refused_deletions", 1);
}

#[test]
fn leak_of_an_ended_session_is_deleted_without_a_command() {
    run_seeds("mounts/leaks", 1);
}

#[test]
fn snapshot_keeps_nothing_of_fragments_outside_its_tree() {
    run_seeds("mounts/history", 1);
}

#[test]
fn costs_of_a_mount_do_not_grow_with_mounts_and_shards() {
    let costs = |size| scale::costs_in(&Run { scenario: format!("mounts/{size}"), seed: 1 }.output_of_child());
    let small = costs("100-6-8");
    let large = costs("400-9-32");
    assert_eq!((small.len(), large.len()), (14, 14));
    for ((what, small), (_, large)) in small.into_iter().zip(large) {
        // Races for leases move a cost by up to a half. One that grows would be four times as high.
        assert!(large <= 2.0 * small, "{what}: {small}, and {large} with four times the mounts");
    }
}

#[test]
fn dead_session_ends_although_the_leader_keeps_changing() {
    run_seeds("mounts/dead_session", 4);
}

#[test]
fn node_that_alone_has_lost_the_store_leads_no_shard() {
    run_seeds("mounts/lost_store", 2);
}

#[test]
fn all_mounts_work_within_a_minute_after_an_outage() {
    run_seeds("mounts/recovery-200-3-4", 1);
}
