//! Says which shard a verb waits for. Ends it if the mount would wait longer than it may.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use pando_workflows::mount_status;

use crate::mount_attribute;

const INTERVAL: Duration = Duration::from_secs(2);
/// A shell pattern gives many arguments, which are usually in one mount.
const ARGUMENTS_MAX: usize = 32;
/// Parts of the names of the kernel's functions in which a thread waits for FUSE.
const WAITING_FUNCTIONS: [&str; 5] = ["request_wait_answer", "fuse", "folio_wait", "d_alloc_parallel", "d_wait_lookup"];

/// Watches the mounts that the arguments lead to, until the process ends.
pub fn watch(wait_max: Duration) {
    std::thread::Builder::new().spawn(move || watch_mounts(wait_max)).ok();
}

fn watch_mounts(wait_max: Duration) {
    std::thread::sleep(INTERVAL);
    let arguments = std::env::args_os().skip(1).take(ARGUMENTS_MAX);
    let mounts = BTreeSet::from_iter(arguments.filter_map(|argument| mount_attribute::enclosing(Path::new(&argument))));
    let mut is_reported = false;
    let mut blocked_since = BTreeMap::new();
    while !mounts.is_empty() {
        let since = |thread| (blocked_since.get(&thread).copied().unwrap_or_else(Instant::now), thread);
        blocked_since = blocked_threads().map(since).map(|(since, thread)| (thread, since)).collect();
        let is_overdue = blocked_since.values().any(|since| since.elapsed() + INTERVAL >= wait_max);
        for (point, _) in &mounts {
            if !is_reported && let Some(cause) = mount_attribute::outage(point) {
                is_reported = true;
                super::report(&format!("calls on {} wait, because {cause}", point.display()));
            }
            if is_overdue && let Some(wait) = mount_status::waits(point).first() {
                super::report(&format!("giving up: on {}, {wait}", point.display()));
                std::process::exit(1);
            }
        }
        std::thread::sleep(INTERVAL);
    }
}

/// The threads that wait for a mount. The text of one changes whenever it runs.
fn blocked_threads() -> impl Iterator<Item = String> {
    fs::read_dir("/proc/self/task").into_iter().flatten().flatten().filter_map(|thread| {
        let function = fs::read_to_string(thread.path().join("wchan")).ok()?;
        let status = fs::read_to_string(thread.path().join("status")).ok()?;
        let lines = status.lines().filter(|line| line.starts_with("Pid:") || line.contains("ctxt_switches"));
        WAITING_FUNCTIONS.iter().any(|part| function.contains(part)).then(|| lines.collect())
    })
}
