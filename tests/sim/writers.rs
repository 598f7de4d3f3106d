//! Scenarios with the real `client`: programs on three machines write the same files under faults.
//!
//! Each kind of program has its own file here, with its oracle. Not here: FUSE.

mod checkpoints;
mod common_outages;
mod crashed_files;
mod cut_off;
mod faults;
mod file;
mod job;
mod journals;
mod late_changes;
mod link;
mod logs;
mod lost_locks;
mod machine;
mod mapped_rows;
mod members;
mod name_conflicts;
mod ordered_calls;
mod page_bases;
mod pauses;
mod private_files;
mod publishing;
mod publishing_races;
mod races;
mod ranks;
mod refused_log;
mod registers;
mod removed_files;
mod repeated_calls;
mod rows;
mod spills;

use std::sync::Arc;

use futures::future::LocalBoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use pando_types::FeatureLevel;

use self::checkpoints::Training;
use self::faults::Fault;
use self::job::{Job, Scenario};
use self::journals::Journals;
use self::link::LinkState;
use self::logs::Logs;
use self::private_files::PrivateFiles;
use self::publishing::PublishedModel;
use self::registers::Registers;
use crate::runs::{Run, run_seeds};
use crate::world::{TIMEOUT, World};

fn scenario(name: &str) -> Scenario {
    let outages = Scenario { faults: Fault::OUTAGES.to_vec(), rounds: 5, ..Scenario::default() };
    let all = Scenario { faults: [Fault::OUTAGES, Fault::LOSSES].concat(), rounds: 8, may_lose: true, ..outages };
    match name {
        "outages" | "races" | "publishing_races" | "ordered" | "ranks" | "rendezvous" => outages,
        "row_requests" | "mapped_rows" | "silent_rank" | "own_bases" | "pinned_bases" => outages,
        "late_delivery" | "late_pages" | "late_claim" | "name_conflicts" | "repeated" => outages,
        "rows" => Scenario { faults: Fault::METADATA_OUTAGES.to_vec(), ..outages },
        "pauses" => Scenario { waits: true, forbids_async_close: true, ..outages },
        "forgotten_rank" | "cut_mappings" | "inherited_mappings" | "removed_files" => scenario("pauses"),
        "mappings" => Scenario { rounds: 6, ..scenario("crashed_files") },
        "day" => Scenario { faults: vec![Fault::DayOfSilence], rounds: 1, ..scenario("pauses") },
        "broken_links" => {
            Scenario { faults: vec![Fault::BrokenLink], rounds: 3, needs_three_nodes: true, ..scenario("pauses") }
        }
        "slow_disks" => Scenario { faults: vec![Fault::SlowDisk], rounds: 2, ..scenario("broken_links") },
        "cut_off_files" | "lost_locks" | "first_write" | "common_outages" => scenario("pauses"),
        "spills" | "refused_log" => scenario("pauses"),
        "crashed_buffers" => Scenario { waits: true, mostly_stages: true, ..outages },
        "crashed_logs" | "crashed_files" => {
            let crashes = [Fault::Crash, Fault::Crash, Fault::Crash, Fault::LateSuccessor, Fault::ReplacementInMemory];
            Scenario { faults: [&crashes, &crashes, Fault::OUTAGES].concat(), rounds: 12, ..scenario("pauses") }
        }
        "hours" => Scenario { faults: vec![Fault::HoursOfSilence], rounds: 1, ..all },
        "level_3" => Scenario { level: Some(FeatureLevel(3)), ..all },
        "all" | "ordered_with_faults" => all,
        "other_publisher" => Scenario { faults: Fault::REPORTED.to_vec(), publishes_elsewhere: true, ..all },
        "cut_off_writer" => Scenario { publishes_elsewhere: true, forbids_async_close: true, ..all },
        "running_mounts" => Scenario { stays_mounted: true, ..all },
        "checkpoints" => {
            let others =
                [Fault::LostDisk, Fault::LostDisk, Fault::LostDisk, Fault::Reboot, Fault::Link(LinkState::Down)];
            Scenario { faults: [Fault::REPORTED, &others].concat(), mostly_stages: true, ..all }
        }
        "group" => Scenario { mostly_stages: true, has_group: true, ..all },
        "group_checkpoints" => {
            let mut alone = scenario("checkpoints");
            alone.faults.extend([Fault::LostPartner; 3]);
            Scenario { has_group: true, ..alone }
        }
        other => panic!("there is no scenario writers/{other}"),
    }
}

pub async fn run_scenario(name: &str, world: Arc<World>) {
    let job = match name.strip_prefix("waiting_") {
        Some(name) => Job::start(world, Scenario { waits: true, ..scenario(name) }).await,
        None => Job::start(world, scenario(name)).await,
    };
    match name {
        "pauses" | "day" | "broken_links" | "slow_disks" => {
            return run_under_faults(&job, pauses::Ranks::default().train(&job)).await;
        }
        "crashed_logs" => return run_under_faults(&job, pauses::keep_logs(&job, pauses::open_logs(&job).await)).await,
        "crashed_files" => {
            let files = crashed_files::open_files(&job).await;
            run_under_faults(&job, crashed_files::edit_files(&job, files)).await;
            job.unmount().await;
            return job.check_nothing_leaks().await;
        }
        "crashed_buffers" => return crashed_files::crash_each_machine(&job).await,
        "first_write" => return cut_off::write_first_in_cuts(&job).await,
        "common_outages" => return common_outages::keep_the_order_of_calls(&job).await,
        "cut_off_files" => return cut_off::keep_files(&job).await,
        "removed_files" => return removed_files::run(&job).await,
        "spills" => return spills::run(&job).await,
        "refused_log" => return refused_log::run(&job).await,
        "lost_locks" => return lost_locks::run(&job).await,
        "repeated" => return repeated_calls::run(&job).await,
        "ordered" => return ordered_calls::run_without_faults(&job).await,
        "ordered_with_faults" => {
            run_under_faults(&job, job.repeat(|| ordered_calls::write_in_turns(&job))).await;
            job.unmount().await;
            return job.check_nothing_leaks().await;
        }
        "rows" => {
            let table = rows::Table::open(&job, 4200).await;
            run_under_faults(&job, job.repeat(|| table.fill(150))).await;
            table.close().await;
            job.unmount().await;
            return job.check_nothing_leaks().await;
        }
        "late_delivery" => return late_changes::run_deliveries(&job).await,
        "name_conflicts" => return name_conflicts::run(&job).await,
        "late_pages" => return late_changes::run_mappings(&job).await,
        "late_claim" => return late_changes::at_a_new_leader(&job).await,
        "row_requests" => return rows::count_requests(&job).await,
        "mapped_rows" => return mapped_rows::sync_in_outages(&job).await,
        "cut_mappings" => return mapped_rows::cut_during_a_sync(&job).await,
        "inherited_mappings" => {
            mapped_rows::map_again_after_a_truncation(&job).await;
            return mapped_rows::sync_after_a_take_over(&job).await;
        }
        "mappings" => {
            let table = rows::Table::open(&job, *job.world.random.pick(&[6, 1024, 12_000])).await;
            run_under_faults(&job, job.repeat(|| mapped_rows::fill(&job, &table))).await;
            table.close().await;
            job.unmount().await;
            return job.check_nothing_leaks().await;
        }
        "forgotten_rank" => return rows::write_beside_a_forgotten_rank(&job).await,
        "own_bases" => {
            page_bases::after_own_commits(&job).await;
            page_bases::beside_direct_writes(&job).await;
            page_bases::beside_direct_writes_of_a_predecessor(&job).await;
            return page_bases::after_a_failure(&job).await;
        }
        "pinned_bases" => return page_bases::beyond_the_copies(&job).await,
        "silent_rank" => {
            rows::write_beside_a_silent_rank(&job).await;
            return rows::overwrite_while_cut_off(&job).await;
        }
        "ranks" => return ranks::write_own_ranges(&job).await,
        "rendezvous" => return ranks::meet_through_a_file(&job).await,
        _ => {}
    }
    if name == "races" {
        return tokio::time::timeout(4 * TIMEOUT, races::run_all(&job)).await.expect("a race ends");
    }
    if name == "publishing_races" {
        return tokio::time::timeout(24 * TIMEOUT, publishing_races::run_all(&job)).await.expect("a race ends");
    }
    if name.ends_with("checkpoints") {
        let training = Training::default();
        run_under_faults(&job, job.repeat(|| training.run(&job))).await;
        training.check(&job).await;
        job.unmount().await;
        return job.check_nothing_leaks().await;
    }
    run_all_programs(job).await;
}

async fn run_all_programs(job: Job) {
    let logs = Logs::create(&job).await;
    let journals = Journals::create(&job).await;
    let registers = Registers::create(&job).await;
    let model = PublishedModel::new(&job);
    let private_files = PrivateFiles::default();

    let programs: FuturesUnordered<LocalBoxFuture<'_, ()>> = FuturesUnordered::new();
    for machine in &job.machines {
        programs.push(Box::pin(job.repeat(|| logs.append(&job, machine))));
        programs.push(Box::pin(job.repeat(|| logs.append(&job, machine))));
        programs.push(Box::pin(job.repeat(|| journals.add_records(&job, machine))));
        programs.push(Box::pin(job.repeat(|| registers.set(&job, machine))));
        programs.push(Box::pin(job.repeat(|| model.publish(&job, machine))));
        programs.push(Box::pin(job.repeat(|| private_files.edit(&job, machine))));
    }
    programs.push(Box::pin(job.repeat(|| registers.observe(&job))));
    run_under_faults(&job, programs.collect::<()>()).await;

    job.unmount().await;
    logs.check(&job).await;
    journals.check(&job).await;
    model.check(&job).await.unwrap();
    private_files.check(&job).await;
    job.check_nothing_leaks().await;
}

async fn run_under_faults(job: &Job, programs: impl Future<Output = ()>) {
    let faults = async {
        faults::inject(job).await;
        job.end();
        tokio::time::sleep(TIMEOUT).await;
    };
    tokio::select! {
        biased;
        () = programs => {}
        () = faults => panic!("a program hangs, although all faults are repaired"),
    }
}

#[test]
fn outages_neither_lose_nor_repeat_a_write() {
    run_seeds("writers/outages", 6);
}

#[test]
fn acknowledged_data_appears_once_through_crashes_and_full_quotas() {
    run_seeds("writers/all", 6);
}

#[test]
fn acknowledged_data_appears_once_in_a_cache_group() {
    run_seeds("writers/group", 3);
}

#[test]
fn acknowledged_data_appears_once_after_hours_of_silence() {
    run_seeds("writers/hours", 1);
}

#[test]
fn no_machine_publishes_the_damaged_file_of_another() {
    run_seeds("writers/other_publisher", 5);
}

#[test]
fn no_machine_publishes_the_damaged_file_of_one_that_is_cut_off() {
    run_seeds("writers/cut_off_writer", 4);
}

#[test]
fn abandoned_uploads_are_collected_while_their_mounts_run() {
    run_seeds("writers/running_mounts", 2);
}

#[test]
fn job_resumes_from_a_whole_checkpoint_after_staging_disks_are_lost() {
    run_seeds("writers/checkpoints", 6);
}

#[test]
fn job_resumes_from_a_whole_checkpoint_after_partners_are_lost() {
    run_seeds("writers/group_checkpoints", 4);
}

#[test]
fn unknown_outcome_at_level_3_is_an_error_and_no_guess() {
    run_seeds("writers/level_3", 2);
}

#[test]
fn commits_and_locks_stay_right_in_rare_orders_of_events() {
    run_seeds("writers/races", 2);
}

#[test]
fn program_that_has_lost_a_lock_changes_no_other_file() {
    run_seeds("writers/lost_locks", 4);
}

#[test]
fn good_file_is_replaced_only_by_a_whole_one_in_rare_orders_of_events() {
    run_seeds("writers/publishing_races", 2);
}

#[test]
fn calls_of_three_machines_on_one_file_take_effect_in_their_order() {
    run_seeds("writers/ordered", 6);
}

#[test]
fn repeated_writes_and_renames_see_the_turns_of_other_machines() {
    run_seeds("writers/repeated", 4);
}

#[test]
fn late_commit_fails_and_overwrites_no_later_write() {
    run_seeds("writers/ordered_with_faults", 6);
}

#[test]
fn ranks_keep_their_alternating_rows_through_outages() {
    run_seeds("writers/rows", 8);
}

/// With this seed, the file gets a new shard while a rank is frozen and loses its session.
#[test]
fn rank_that_has_never_met_the_new_shard_of_its_file_asks_for_a_lease() {
    Run { scenario: "writers/rows".into(), seed: 1075 }.run_in_child();
}

#[test]
fn ranks_keep_their_mapped_rows_through_outages() {
    run_seeds("writers/mapped_rows", 2);
}

#[test]
fn page_that_its_own_machine_has_written_overwrites_no_other_machine() {
    run_seeds("writers/own_bases", 2);
}

#[test]
fn pages_that_lose_their_lease_are_merged_again() {
    run_seeds("writers/cut_mappings", 1);
}

#[test]
fn successor_merges_the_pages_that_its_predecessor_has_served() {
    run_seeds("writers/inherited_mappings", 1);
}

#[test]
fn ranks_keep_their_mapped_rows_through_random_faults() {
    run_seeds("writers/mappings", 3);
    // A crash comes between a commit and its answer, while further pages are buffered.
    Run { scenario: "writers/mappings".into(), seed: 25 }.run_in_child();
}

#[test]
fn silent_rank_keeps_its_rows_through_changes_of_the_leader() {
    run_seeds("writers/forgotten_rank", 1);
}

#[test]
fn large_mapping_outlasts_the_segments_of_its_pages() {
    run_seeds("writers/pinned_bases", 2);
}

#[test]
fn silent_rank_keeps_its_rows_while_others_come_and_go() {
    run_seeds("writers/silent_rank", 2);
}

#[test]
fn alternating_rows_cost_far_less_than_a_request_each() {
    run_seeds("writers/row_requests", 2);
}

#[test]
fn thousand_ranks_of_one_file_cost_a_few_requests_each() {
    run_seeds("writers/ranks", 1);
}

#[test]
fn thousand_ranks_meet_through_the_locks_of_one_file() {
    run_seeds("writers/rendezvous", 1);
}

#[test]
fn one_seed_gives_one_digest_also_with_real_clients() {
    for scenario in ["writers/all", "writers/group_checkpoints"] {
        let run = Run { scenario: scenario.into(), seed: 1 };
        assert_eq!(run.run_in_child(), run.run_in_child());
    }
}

#[test]
fn late_delivery_does_not_overwrite_a_newer_write() {
    run_seeds("writers/late_delivery", 2);
}

#[test]
fn trees_that_two_machines_create_in_a_cut_are_merged() {
    run_seeds("writers/name_conflicts", 4);
}

#[test]
fn mapped_pages_of_a_frozen_machine_do_not_overwrite_a_newer_write() {
    run_seeds("writers/late_pages", 2);
}

#[test]
fn stat_at_a_new_leader_waits_for_the_claims_of_writers() {
    run_seeds("writers/late_claim", 2);
}

#[test]
fn outages_fail_no_call_and_lose_no_name() {
    run_seeds("writers/pauses", 8);
}

#[test]
fn outage_of_a_day_fails_no_call() {
    run_seeds("writers/day", 2);
}

#[test]
fn calls_go_on_while_a_link_is_broken() {
    run_seeds("writers/broken_links", 4);
}

#[test]
fn logs_lose_no_line_in_crashes_of_their_mounts() {
    run_seeds("writers/crashed_logs", 6);
}

#[test]
fn acknowledged_data_appears_once_on_mounts_that_wait() {
    run_seeds("writers/waiting_all", 4);
    // Two machines keep asking for the whole of one file.
    Run { scenario: "writers/waiting_all".into(), seed: 84 }.run_in_child();
}

#[test]
fn calls_go_on_while_the_disk_of_a_leader_hangs() {
    run_seeds("writers/slow_disks", 3);
}

#[test]
fn mount_that_was_cut_off_keeps_its_uploads_and_its_unlinked_files() {
    run_seeds("writers/cut_off_files", 3);
}

#[test]
fn mount_that_was_cut_off_keeps_the_open_files_that_others_have_removed() {
    run_seeds("writers/removed_files", 6);
}

#[test]
fn spilled_blocks_wait_for_the_store() {
    run_seeds("writers/spills", 6);
}

#[test]
fn commit_that_the_log_has_refused_holds_up_no_other_change() {
    run_seeds("writers/refused_log", 6);
}

#[test]
fn files_lose_no_write_in_crashes_of_their_mounts() {
    run_seeds("writers/crashed_files", 4);
    // A crash comes between the reclaim of a lock and its answer.
    Run { scenario: "writers/crashed_files".into(), seed: 105 }.run_in_child();
}

#[test]
fn full_buffers_and_closed_files_survive_a_crash() {
    run_seeds("writers/crashed_buffers", 2);
}

#[test]
fn first_write_of_a_mount_that_is_cut_off_waits_and_is_kept() {
    run_seeds("writers/first_write", 2);
}

#[test]
fn outage_of_all_machines_keeps_the_order_of_their_calls() {
    run_seeds("writers/common_outages", 2);
}
