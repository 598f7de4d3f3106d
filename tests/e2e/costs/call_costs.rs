//! What one caller's calls cost, in counts that do not depend on the machine's speed: requests to
//! the server, trips through FUSE, and wake-ups of threads.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use pando_tests::needs;
use pando_tests::pando::{DEADLINE, run, wait_for};
use pando_tests::sys;

use crate::sharing::adoption::{metric_sum, requests};
use crate::sharing::single_server::SingleServer;

const CALLS: usize = 50;
/// The cheapest round counts, because timers and a busy machine only add wake-ups.
const ROUNDS: usize = 12;

/// The costs of one call.
#[derive(Debug, Clone, Copy)]
struct Cost {
    requests: f64,
    server_wake_ups: f64,
    mount_wake_ups: f64,
}

fn wake_ups(pid: u32) -> u64 {
    let of_thread = |thread: fs::DirEntry| {
        let status = fs::read_to_string(thread.path().join("status")).ok()?;
        let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
        count.trim().parse::<u64>().ok()
    };
    fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten().filter_map(of_thread).sum()
}

fn cost(setup: &SingleServer, call: impl Fn(usize)) -> Cost {
    let counts = || [requests(setup.mount(0)), wake_ups(setup.server_pid()), wake_ups(setup.mount_pid(0))];
    let mut least = [f64::MAX; 3];
    for round in 0..ROUNDS {
        let before = counts();
        (round * CALLS..(round + 1) * CALLS).for_each(&call);
        for ((least, before), after) in least.iter_mut().zip(before).zip(counts()) {
            // A thread that has ended takes its count along.
            if let Some(count) = after.checked_sub(before) {
                *least = least.min(count as f64 / CALLS as f64);
            }
        }
    }
    let [requests, server_wake_ups, mount_wake_ups] = least;
    Cost { requests, server_wake_ups, mount_wake_ups }
}

/// The requests that the kernel has sent to a mount.
fn trips(mount: &Path) -> u64 {
    metric_sum(mount, "pando_operation_seconds_count")
}

/// Until a new mount has a lease, each use of a path costs requests.
fn has_lease(mount: &Path, path: &Path) -> bool {
    let before = requests(mount);
    fs::metadata(path).unwrap();
    requests(mount) == before
}

fn new_directory(setup: &SingleServer) -> PathBuf {
    let directory = setup.mount(0).join("d");
    fs::create_dir(&directory).unwrap();
    directory
}

#[test]
fn durable_call_of_one_caller_is_one_request_and_wakes_few_threads() {
    needs::pando();
    // On a tmpfs an fsync does not sleep, so each wake-up is a change of threads.
    let setup = SingleServer::start_in_memory(1);
    let directory = new_directory(&setup);
    let path = |prefix: &str, number: usize| directory.join(format!("{prefix}{number}"));

    let synced = cost(&setup, |number| {
        let mut file = File::create(path("old", number)).unwrap();
        // Many libraries empty a new file once more.
        file.set_len(0).unwrap();
        file.write_all(&[7; 4096]).unwrap();
        file.sync_all().unwrap();
    });
    let renamed = cost(&setup, |number| fs::rename(path("old", number), path("new", number)).unwrap());
    let unlinked = cost(&setup, |number| fs::remove_file(path("new", number)).unwrap());

    for cost in [synced, renamed, unlinked] {
        assert!((1.0..1.1).contains(&cost.requests), "{cost:?}");
        // A worker takes the request, and the log's thread answers it. After so short an fsync
        // they may also wait for each other.
        assert!(cost.server_wake_ups < 5.0, "{cost:?}");
    }
    // One for each trip through FUSE, of which older kernels make three, and one for the answer.
    assert!(renamed.mount_wake_ups < 4.5, "{renamed:?}");
    assert!(unlinked.mount_wake_ups < 4.5, "{unlinked:?}");
}

#[test]
fn renames_of_new_empty_files_share_requests_with_async_names() {
    needs::pando();
    let mut setup = SingleServer::start_in_memory(0);
    setup.add_mount(&["--async-names"]);
    let directory = new_directory(&setup);
    let path = |prefix: &str, number: usize| directory.join(format!("{prefix}{number}"));
    (0..ROUNDS * CALLS).for_each(|number| drop(File::create(path("old", number)).unwrap()));

    let renamed = cost(&setup, |number| fs::rename(path("old", number), path("new", number)).unwrap());

    assert!(renamed.requests < 0.8, "{renamed:?}");
}

#[test]
fn long_listing_takes_two_trips_a_file_and_few_requests() {
    needs::pando();
    const FILES: u64 = 2000;
    let mut setup = SingleServer::start_in_memory(1);
    let directory = new_directory(&setup);
    (0..FILES).for_each(|number| drop(File::create(directory.join(number.to_string())).unwrap()));
    setup.add_mount(&[]);
    let mount = setup.mount(1);
    wait_for("a lease on the directory", DEADLINE, || has_lease(mount, &mount.join("d")).then_some(()));
    let trips_before = trips(mount);
    let requests_before = requests(mount);

    let mut ls = Command::new("ls");
    ls.arg("-l").arg(mount.join("d"));
    assert!(run(ls, DEADLINE).status.success());

    let trips = trips(mount) - trips_before;
    let requests = requests(mount) - requests_before;
    assert!((1..2 * FILES + FILES / 10).contains(&trips), "{trips} trips");
    assert!((1..FILES / 50).contains(&requests), "{requests} requests");
}

#[test]
fn creates_in_a_new_directory_stay_local_while_full_trees_are_evicted() {
    needs::pando();
    // The mount caches 128 Ki delegated inodes.
    const DIRECTORIES: usize = 14;
    const FILES: usize = 10_000;
    let setup = SingleServer::start_in_memory(1);
    let mount = setup.mount(0);
    let mut directories: Vec<_> = (0..=DIRECTORIES).map(|number| mount.join(number.to_string())).collect();
    directories.iter().for_each(|directory| fs::create_dir(directory).unwrap());
    // The busy directory would be the first to go in the order of inodes.
    directories.sort_by_key(|directory| fs::metadata(directory).unwrap().ino());
    let busy = directories.remove(0);
    let create = |path: PathBuf| sys::mknod(&path, libc::S_IFREG | 0o644, 0).unwrap();
    for directory in directories {
        for number in 0..FILES {
            create(directory.join(number.to_string()));
            if number % 1000 == 0 {
                create(busy.join(format!("{}-{number}", directory.file_name().unwrap().display())));
            }
        }
    }
    let before = requests(mount);
    (0..1000).for_each(|number| create(busy.join(number.to_string())));
    let sent = requests(mount) - before;
    assert!(sent < 500, "{sent} requests");
}
