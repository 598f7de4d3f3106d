//! Simulates a cluster in one thread and in virtual time: the real server code runs on simulated
//! disks, network and clocks. The same seed always gives the same digest of all events.
//!
//! docs/internals/simulation.md says which parts are real. Each run is a separate process, so that
//! earlier runs cannot affect it.
//!
//! `PANDO_SEEDS=1000` sets the number of seeds of each test. This command traces one run:
//!
//! ```text
//! PANDO_SEED=7 PANDO_SIM_TRACE=1 cargo nextest run -E 'binary(sim)' --no-capture one_run
//! ```

#![allow(clippy::unwrap_used)]

mod client;
mod disk;
mod faults;
mod final_checks;
mod fragments;
mod ledger;
mod maintenance;
mod net;
mod private_names;
mod random;
mod random_faults;
mod retries;
mod runs;
mod scenarios;
mod shared_names;
mod snapshots;
mod world;

use runs::{Run, many};

/// Runs the scenario and seed that the environment names. The other tests start it once per seed.
#[test]
fn one_run() {
    let run = Run::of_environment().unwrap_or(Run { scenario: "storm".into(), seed: 1 });
    println!("{}", run.here());
}

#[test]
fn one_seed_gives_one_digest() {
    for seed in 1..=3 {
        let run = Run { scenario: "storm".into(), seed };
        let first = run.as_process();
        assert_eq!(first, run.as_process(), "seed {seed}");
        assert_ne!(first, Run { scenario: "storm".into(), seed: seed + 100 }.as_process());
    }
}

#[test]
fn faults_of_all_kinds_lose_nothing() {
    many("storm", 120);
}

#[test]
fn drains_returning_replicas_and_lost_disks_lose_nothing() {
    many("maintenance", 24);
}

#[test]
fn voter_that_lost_its_log_does_not_elect_a_stale_leader() {
    many("a_voter_that_lost_its_log", 6);
}

#[test]
fn only_one_of_two_directories_is_renamed_into_the_other() {
    many("renames_into_each_other", 24);
}

#[test]
fn only_one_of_concurrent_rmdir_and_create_succeeds() {
    many("rmdir_against_create", 24);
}

#[test]
fn renames_during_a_split_lose_nothing() {
    many("split_against_rename", 12);
}

#[test]
fn rename_over_a_hard_link_to_itself_keeps_both_names() {
    many("rename_over_a_link_to_itself", 12);
}

#[test]
fn file_created_in_a_moving_directory_stays_reachable() {
    many("create_in_a_directory_that_moves", 24);
}

#[test]
fn retry_after_failover_gets_the_first_reply_for_each_command() {
    many("retried_after_failover", 4);
}

#[test]
fn inode_ids_are_not_reused_after_an_image_is_installed() {
    many("inode_counter_after_an_image", 4);
}

#[test]
fn transient_read_error_stops_no_replica() {
    many("a_disk_that_cannot_read_for_a_moment", 4);
}

#[test]
fn cluster_whose_disks_are_nearly_full_still_deletes() {
    many("disks_that_get_short_of_room", 8);
}

#[test]
fn cluster_recovers_after_full_disks_are_freed() {
    many("full_disks_that_are_freed", 8);
}

#[test]
fn node_that_missed_a_split_catches_up() {
    many("split_while_a_node_is_away", 4);
}

#[test]
fn single_node_can_be_drained_and_replaced() {
    many("a_single_node_that_is_replaced", 8);
}

#[test]
fn replicas_that_return_after_a_split_stay_consistent() {
    many("replicas_that_come_back", 4);
}

#[test]
fn only_one_of_concurrent_create_and_rename_gets_the_name() {
    many("create_against_rename", 24);
}

#[test]
fn snapshot_is_a_consistent_cut_through_all_shards() {
    many("a_cut_through_a_chain", 40);
}

#[test]
fn snapshot_fails_cleanly_while_a_shard_is_unreachable() {
    many("a_shard_that_cannot_be_reached", 4);
}

#[test]
fn partitioned_leader_serves_no_stale_read() {
    many("reads_at_a_leader_that_is_cut_off", 8);
}
