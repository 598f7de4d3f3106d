//! Simulates a cluster in one thread and in virtual time: the real server code runs on simulated
//! disks, network and clocks. The same seed always gives the same digest of all events.
//!
//! docs/internals/simulation.md says which parts are real. Each run is a separate process, so that
//! earlier runs cannot affect it.
//!
//! `PANDO_SEEDS=1000` sets the number of seeds of each test. This command traces one run:
//!
//! ```text
//! PANDO_SEED=7 PANDO_SIM_TRACE=1 ./dev test sim one_run --no-capture
//! ```

// The future of a request to a node is nested deeply.
#![recursion_limit = "256"]
#![allow(clippy::unwrap_used)]

mod backups;
mod blocking;
mod client;
mod clock;
mod disk;
mod faults;
mod final_checks;
mod fragments;
mod ledger;
mod log_entries;
mod maintenance;
mod mounts;
mod net;
mod operation_limits;
mod private_names;
mod processor;
mod projects;
mod quotas;
mod random;
mod random_faults;
mod retries;
mod runs;
mod scenarios;
mod shared_names;
mod snapshots;
mod threads;
mod upgrade;
mod world;
mod writers;

use runs::{Run, run_seeds};

/// Runs the scenario and seed that the environment names. The other tests start it once per seed.
#[test]
fn one_run() {
    let run = Run::of_environment().unwrap_or(Run { scenario: "storm".into(), seed: 1 });
    println!("{}", run.run_in_process());
}

#[test]
fn one_seed_gives_one_digest() {
    for seed in 1..=3 {
        let run = Run { scenario: "storm".into(), seed };
        let first = run.run_in_child();
        assert_eq!(first, run.run_in_child(), "seed {seed}");
        assert_ne!(first, Run { scenario: "storm".into(), seed: seed + 100 }.run_in_child());
    }
}

#[test]
fn faults_of_all_kinds_lose_nothing() {
    run_seeds("storm", 120);
}

#[test]
fn crashes_during_merges_lose_nothing() {
    run_seeds("reshaping", 16);
}

#[test]
fn drains_returning_replicas_and_lost_disks_lose_nothing() {
    run_seeds("maintenance", 24);
}

#[test]
fn replicas_of_two_programs_stay_identical_through_a_rolling_upgrade() {
    run_seeds("rolling_upgrade", 24);
}

#[test]
fn old_node_in_a_raised_cluster_takes_no_part_and_does_not_count_as_dead() {
    run_seeds("node_goes_back_too_late", 6);
}

#[test]
fn voter_that_lost_its_log_does_not_elect_a_stale_leader() {
    run_seeds("voter_without_log", 6);
}

#[test]
fn only_one_of_two_directories_is_renamed_into_the_other() {
    run_seeds("renames_into_each_other", 24);
}

#[test]
fn only_one_of_concurrent_rmdir_and_create_succeeds() {
    run_seeds("rmdir_against_create", 24);
}

#[test]
fn renames_during_a_split_lose_nothing() {
    run_seeds("split_against_rename", 12);
}

#[test]
fn rename_over_a_hard_link_to_itself_keeps_both_names() {
    run_seeds("rename_over_a_link_to_itself", 12);
}

#[test]
fn file_created_in_a_moving_directory_stays_reachable() {
    run_seeds("create_in_a_directory_that_moves", 24);
}

#[test]
fn retry_after_failover_gets_the_first_reply_for_each_command() {
    run_seeds("retried_after_failover", 4);
}

#[test]
fn cross_shard_change_writes_no_entry_before_it_prepares() {
    run_seeds("entries_per_change", 4);
}

#[test]
fn inode_ids_are_not_reused_after_an_image_is_installed() {
    run_seeds("inode_counter_after_an_image", 4);
}

#[test]
fn limit_on_operations_is_exact_over_shards_and_through_a_failover() {
    run_seeds("operation_limits", 1);
}

#[test]
fn transient_read_error_stops_no_replica() {
    run_seeds("transient_read_errors", 4);
}

#[test]
fn cluster_whose_disks_are_nearly_full_still_deletes() {
    run_seeds("nearly_full_disks", 8);
}

#[test]
fn cluster_recovers_after_full_disks_are_freed() {
    run_seeds("full_disks_that_are_freed", 8);
}

#[test]
fn node_that_missed_a_split_catches_up() {
    run_seeds("split_while_a_node_is_away", 4);
}

#[test]
fn single_node_can_be_drained_and_replaced() {
    run_seeds("single_node_replaced", 8);
}

#[test]
fn replicas_that_return_after_a_split_stay_consistent() {
    run_seeds("replicas_that_come_back", 4);
}

#[test]
fn only_one_of_concurrent_create_and_rename_gets_the_name() {
    run_seeds("create_against_rename", 24);
}

#[test]
fn snapshot_is_a_consistent_cut_through_all_shards() {
    run_seeds("snapshots_during_a_chain", 40);
}

#[test]
fn every_restore_point_is_the_cut_of_a_snapshot_and_an_idle_backup_rests() {
    run_seeds("backups", 20);
}

#[test]
fn snapshot_fails_cleanly_while_a_shard_is_unreachable() {
    run_seeds("snapshot_with_unreachable_shard", 4);
}

#[test]
fn partitioned_leader_serves_no_stale_read() {
    run_seeds("reads_at_a_leader_that_is_cut_off", 8);
}

#[test]
fn quota_is_never_passed_and_refuses_nothing_that_fits() {
    run_seeds("quota_under_faults", 6);
}

#[test]
fn usage_of_changing_projects_equals_a_walk_of_their_trees() {
    run_seeds("projects_under_faults", 6);
}

#[test]
fn quota_that_is_far_from_full_needs_one_round() {
    run_seeds("quota_far_from_full", 1);
}
