//! Memory pressure in the control groups of the programs that use a mount. It matters because the
//! kernel charges read-ahead pages to the reading program's group.
//!
//! Not here: this process's own group, which pays for its buffers (`host.rs`).

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use crate::memory::cgroup::{GroupFolder, ProcessGroups};
use crate::memory::pressure::{Governor, GroupSample, Level, MemorySignals};
use crate::memory::psi::StallWindow;

/// Tracks the memory pressure of the programs that use a mount.
#[derive(Debug, Default)]
pub struct Jobs {
    history: GroupHistory,
    governor: Governor,
}

/// Stalls and kills by group, so that the counters of two groups are never compared.
#[derive(Debug, Default)]
pub(crate) struct GroupHistory {
    seen: HashMap<PathBuf, GroupCounters>,
    /// The number of processes killed in any of the groups while that group was tracked.
    killed: u64,
}

/// The counters of a group at earlier samples.
#[derive(Debug)]
struct GroupCounters {
    stalls: StallWindow,
    killed: u64,
}

impl Jobs {
    /// Whether a thread of the last call of [`Jobs::level`] has a memory limit.
    pub fn any_limited(&self) -> bool {
        !self.history.seen.is_empty()
    }

    /// The pressure level of the fullest group of these threads. `now` is a monotonic time. Reads a
    /// few small files for each thread.
    pub fn level(&mut self, threads: &[u32], now: Duration) -> Level {
        let enclosing = threads.iter().filter_map(|thread| ProcessGroups::of(&thread.to_string()).with_least_room());
        let group = self.history.read(enclosing, now);
        self.governor.decide(&MemorySignals { group, ..MemorySignals::default() }, now)
    }
}

impl GroupHistory {
    /// Reads these groups, and returns the fullest.
    pub(crate) fn read(&mut self, enclosing: impl Iterator<Item = GroupFolder>, now: Duration) -> Option<GroupSample> {
        let folders: HashMap<PathBuf, _> = enclosing.map(|folder| (folder.pressure(), folder)).collect();
        self.seen.retain(|pressure, _| folders.contains_key(pressure));
        let mut groups = Vec::new();
        for (pressure, folder) in folders {
            let group = folder.read();
            let first = || GroupCounters { stalls: StallWindow::default(), killed: group.killed };
            let seen = self.seen.entry(pressure.clone()).or_insert_with(first);
            self.killed += group.killed.saturating_sub(std::mem::replace(&mut seen.killed, group.killed));
            groups.push(GroupSample { stalls: seen.stalls.read(&pressure, now), ..group });
        }
        let room =
            |group: &GroupSample| group.limit_bytes.saturating_sub(group.used_bytes) * 1000 / group.limit_bytes.max(1);
        groups.into_iter().min_by_key(room).map(|group| GroupSample { killed: self.killed, ..group })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_without_limit_causes_no_pressure() {
        let mut jobs = Jobs::default();
        assert_eq!(jobs.level(&[], Duration::ZERO), Level::Free);
        assert_eq!(jobs.level(&[u32::MAX, 0], Duration::from_secs(1)), Level::Free);
    }
}
