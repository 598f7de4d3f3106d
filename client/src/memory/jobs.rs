//! The control groups of the programs that use a mount: pages that the kernel reads ahead for a program are charged to its group.
//!
//! Not here: this process's own group, which its buffers are charged to (`host.rs`).

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use crate::memory::cgroup::{Folder, Groups};
use crate::memory::pressure::{Governor, Group, Level, Signals};
use crate::memory::psi::Recent;

/// See the module.
#[derive(Debug, Default)]
pub struct Jobs {
    history: GroupHistory,
    governor: Governor,
}

/// Stalls and kills by group, so that the counters of two groups are never compared.
#[derive(Debug, Default)]
pub(crate) struct GroupHistory {
    seen: HashMap<PathBuf, Seen>,
    /// Processes killed in any of the groups while it was looked at.
    killed: u64,
}

/// What is known of a group from earlier.
#[derive(Debug)]
struct Seen {
    stalls: Recent,
    killed: u64,
}

impl Jobs {
    /// Whether a thread of the last call of [`Jobs::level`] has a memory limit.
    pub fn any_limited(&self) -> bool {
        !self.history.seen.is_empty()
    }

    /// How short memory is for the worst off of these threads, at a time that only grows. Reads a few small files for each.
    pub fn level(&mut self, threads: &[u32], now: Duration) -> Level {
        let around = threads.iter().filter_map(|thread| Groups::of(&thread.to_string()).with_least_room());
        let group = self.history.read(around, now);
        self.governor.decide(&Signals { group, ..Signals::default() }, now)
    }
}

impl GroupHistory {
    /// Reads these groups, and returns the fullest.
    pub(crate) fn read(&mut self, around: impl Iterator<Item = Folder>, now: Duration) -> Option<Group> {
        let folders: HashMap<PathBuf, _> = around.map(|folder| (folder.pressure(), folder)).collect();
        self.seen.retain(|pressure, _| folders.contains_key(pressure));
        let mut groups = Vec::new();
        for (pressure, folder) in folders {
            let group = folder.read();
            let first = || Seen { stalls: Recent::default(), killed: group.killed };
            let seen = self.seen.entry(pressure.clone()).or_insert_with(first);
            self.killed += group.killed.saturating_sub(std::mem::replace(&mut seen.killed, group.killed));
            groups.push(Group { stalls: seen.stalls.read(&pressure, now), ..group });
        }
        let room = |group: &Group| group.limit_bytes.saturating_sub(group.used_bytes) * 1000 / group.limit_bytes.max(1);
        groups.into_iter().min_by_key(room).map(|group| Group { killed: self.killed, ..group })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_no_limit_or_has_ended_asks_for_nothing() {
        let mut jobs = Jobs::default();
        assert_eq!(jobs.level(&[], Duration::ZERO), Level::Free);
        assert_eq!(jobs.level(&[u32::MAX, 0], Duration::from_secs(1)), Level::Free);
    }
}
