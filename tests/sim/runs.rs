//! Runs a scenario with many seeds, each in a separate process, several at a time.

use std::fmt;
use std::mem::ManuallyDrop;
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use pando_segments::{Store, StoreFaults};

use crate::random::seed_system;
use crate::world::World;
use crate::{
    blocking, clock, log_entries, maintenance, mounts, projects, quotas, random_faults, retries, scenarios, snapshots,
    upgrade, writers,
};

const SCENARIO: &str = "PANDO_SIM";
const SEED: &str = "PANDO_SEED";
const SEEDS: &str = "PANDO_SEEDS";
/// Of the seeds of each test, only those in this range run, as in `3-1000`.
const SEED_RANGE: &str = "PANDO_SEED_RANGE";
/// The test that a child process runs.
const TEST: &str = "one_run";

/// One scenario with one seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    pub scenario: String,
    pub seed: u64,
}

/// A hash of all events of a run.
#[derive(Debug, PartialEq, Eq)]
pub struct Digest(String);

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Run {
    /// The run that the environment asks for.
    pub fn of_environment() -> Option<Run> {
        let seed = std::env::var(SEED).ok()?.parse().expect("PANDO_SEED is a number");
        Some(Run { scenario: std::env::var(SCENARIO).unwrap_or_else(|_| "storm".into()), seed })
    }

    /// Executes the run in this process.
    pub fn run_in_process(&self) -> Digest {
        // A panic in any task ends the run.
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            before(panic);
            std::process::exit(1);
        }));
        if std::env::var_os("PANDO_SIM_TRACE").is_some() {
            tracing_subscriber::fmt().with_env_filter("error,pando=info").with_ansi(false).without_time().init();
        }
        let (seed, scenario) = (self.seed, self.scenario.clone());
        // A new thread has no cached random keys yet.
        std::thread::spawn(move || simulate(seed, &scenario)).join().unwrap()
    }

    /// Executes the run in a child process.
    pub fn run_in_child(&self) -> Digest {
        let output = self.output_of_child();
        Digest(output.lines().find_map(|line| line.find("digest ").map(|at| line[at..].to_owned())).unwrap())
    }

    /// Like [`Run::run_in_child`], and returns all that the run has printed.
    pub fn output_of_child(&self) -> String {
        let Output { status, stdout, stderr } = Command::new(std::env::current_exe().unwrap())
            .args([TEST, "--exact", "--nocapture"])
            .envs([(SCENARIO, self.scenario.clone()), (SEED, self.seed.to_string())])
            .output()
            .unwrap();
        let (stdout, stderr) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
        assert!(status.success(), "{SCENARIO}={} {SEED}={} ./dev test sim {TEST}\n{stderr}", self.scenario, self.seed);
        stdout.into_owned()
    }
}

/// Runs the scenario with the seeds 1 to `seeds` (or `PANDO_SEEDS`), or only with `PANDO_SEED`.
pub fn run_seeds(scenario: &str, seeds: u64) {
    let seeds = std::env::var(SEEDS).map_or(seeds, |seeds| seeds.parse().expect("PANDO_SEEDS is a number"));
    let one = std::env::var(SEED).ok().map(|seed| seed.parse().expect("PANDO_SEED is a number"));
    let seeds: Vec<u64> = one.map_or_else(|| seeds_in_range(seeds), |seed| vec![seed]);
    let next = AtomicUsize::new(0);
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    let worker = || {
        while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
            Run { scenario: scenario.to_owned(), seed: *seed }.run_in_child();
        }
    };
    std::thread::scope(|scope| {
        let started: Vec<_> = (0..workers).map(|_| scope.spawn(worker)).collect();
        let failed = started.into_iter().filter_map(|worker| worker.join().err()).count();
        assert_eq!(failed, 0, "see above");
    });
}

fn seeds_in_range(count: u64) -> Vec<u64> {
    let Ok(range) = std::env::var(SEED_RANGE) else { return (1..=count).collect() };
    let (first, last) = range.split_once('-').expect("PANDO_SEED_RANGE is like 3-1000");
    (first.parse().unwrap()..=count.min(last.parse().unwrap())).collect()
}

fn simulate(seed: u64, scenario: &str) -> Digest {
    seed_system(seed);
    let dir = tempfile::tempdir().unwrap();
    let with_mounts = scenario.strip_prefix("mounts/");
    let with_writers = scenario.strip_prefix("writers/");
    clock::stop();
    // Without the driver for I/O, a step of virtual time costs no system call.
    let mut builder = tokio::runtime::Builder::new_current_thread();
    if with_writers.is_some() {
        blocking::run_when_idle(&mut builder);
    }
    // Its end would run the destructors of crashed clients.
    let runtime = ManuallyDrop::new(builder.enable_time().start_paused(true).build().unwrap());
    runtime.block_on(async {
        let world = World::new(seed, dir.path(), Store::in_memory("sim"));
        let faults = StoreFaults::new();
        let world = match scenario {
            "backups" | "mounts/leaks" | "mounts/lost_store" => world.with_backups(faults.clone()),
            "mounts/refused_deletions" => world.with_backups(faults.clone()).with_backups_off(),
            _ if with_writers.is_some() => world.with_backups(faults.clone()).with_backups_off().for_mounts(),
            _ => world,
        };
        let world = Arc::new(if with_mounts.is_some() { world.for_mounts() } else { world });
        if let Some(scenario) = with_mounts {
            clock::follow_runtime();
            mounts::run_scenario(scenario, world.clone(), &faults).await;
        } else if let Some(scenario) = with_writers {
            clock::follow_runtime();
            Box::pin(writers::run_scenario(scenario, world.clone())).await;
        } else if scenario == "backups" {
            crate::backups::under_faults(world.clone(), &faults).await;
        } else {
            run_scenario(scenario, world.clone()).await;
        }
        let (lines, time) = world.length();
        let what = format!(
            "digest {:016x} of {lines} events in {:.3} s of {scenario} {seed}",
            world.digest(),
            time.as_secs_f64()
        );
        Digest(what)
    })
}

async fn run_scenario(scenario: &str, world: Arc<World>) {
    match scenario {
        "storm" => random_faults::storm(world).await,
        "reshaping" => random_faults::reshaping(world).await,
        "maintenance" => random_faults::maintenance(world).await,
        "rolling_upgrade" => upgrade::rolling(world).await,
        "node_goes_back_too_late" => upgrade::node_goes_back_too_late(world).await,
        "voter_without_log" => maintenance::voter_without_log(world).await,
        "renames_into_each_other" => scenarios::renames_into_each_other(world).await,
        "rmdir_against_create" => scenarios::rmdir_against_create(world).await,
        "split_against_rename" => scenarios::split_against_rename(world).await,
        "rename_over_a_link_to_itself" => scenarios::rename_over_a_link_to_itself(world).await,
        "create_in_a_directory_that_moves" => scenarios::create_in_a_directory_that_moves(world).await,
        "inode_counter_after_an_image" => scenarios::inode_counter_after_an_image(world).await,
        "split_while_a_node_is_away" => scenarios::split_while_a_node_is_away(world).await,
        "single_node_replaced" => scenarios::single_node_replaced(world).await,
        "replicas_that_come_back" => scenarios::replicas_that_come_back_after_a_split(world).await,
        "create_against_rename" => scenarios::create_against_rename(world).await,
        "reads_at_a_leader_that_is_cut_off" => scenarios::reads_at_a_leader_that_is_cut_off(world).await,
        "operation_limits" => crate::operation_limits::over_shards_and_failover(world).await,
        "transient_read_errors" => scenarios::transient_read_errors(world).await,
        "nearly_full_disks" => scenarios::nearly_full_disks(world).await,
        "full_disks_that_are_freed" => scenarios::full_disks_that_are_freed(world).await,
        "snapshots_during_a_chain" => snapshots::snapshots_during_a_chain(world).await,
        "snapshot_with_unreachable_shard" => snapshots::snapshot_with_unreachable_shard(world).await,
        "quota_under_faults" => quotas::under_faults(world).await,
        "quota_far_from_full" => quotas::far_from_full(world).await,
        "projects_under_faults" => projects::under_faults(world).await,
        "entries_per_change" => log_entries::entries_per_change(world).await,
        "retried_after_failover" => retries::retried_after_failover(world).await,
        other => panic!("there is no scenario {other}"),
    }
}
