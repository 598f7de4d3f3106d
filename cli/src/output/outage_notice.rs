//! Says which shard a verb waits for. Its calls on a mount can only block, and fail with EIO.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use crate::mount_attribute;

const INTERVAL: Duration = Duration::from_secs(2);
/// A shell pattern gives many arguments, which are usually in one mount.
const ARGUMENTS_MAX: usize = 32;

/// Watches the mounts that the arguments lead to, until the process ends.
pub fn watch() {
    std::thread::Builder::new().spawn(report_first_outage).ok();
}

fn report_first_outage() {
    std::thread::sleep(INTERVAL);
    let arguments = std::env::args_os().skip(1).take(ARGUMENTS_MAX);
    let mounts = BTreeSet::from_iter(arguments.filter_map(|argument| mount_attribute::enclosing(Path::new(&argument))));
    while !mounts.is_empty() {
        if let Some((point, cause)) =
            mounts.iter().find_map(|(point, _)| Some((point, mount_attribute::outage(point)?)))
        {
            return super::report(&format!("calls on {} wait, because {cause}", point.display()));
        }
        std::thread::sleep(INTERVAL);
    }
}
