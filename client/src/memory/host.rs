//! What this host tells of its memory now, and the record of it.
//!
//! Not here: what follows from it (`pressure.rs`). Invariant: what cannot be read is taken for plenty, never for none.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::memory::cgroup;
use crate::memory::jobs::GroupHistory;
use crate::memory::pressure::{Level, Signals};
use crate::memory::psi::Recent;

/// Reads signals, again and again.
#[derive(Debug)]
pub(crate) struct Host {
    stalls: Recent,
    history: GroupHistory,
    groups: cgroup::Groups,
}

impl Default for Host {
    fn default() -> Host {
        Host { stalls: Recent::default(), history: GroupHistory::default(), groups: cgroup::Groups::of("self") }
    }
}

impl Host {
    /// The signals with the group that has the smallest limit: buffers must fit into every group.
    pub(crate) fn limits() -> Signals {
        let mut host = Host::default();
        Signals { group: host.groups.with_smallest_limit().map(|group| group.read()), ..host.read(Duration::ZERO) }
    }

    /// The signals at `now`. Reads a few small files of the kernel.
    pub(crate) fn read(&mut self, now: Duration) -> Signals {
        let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let bytes = |line| cgroup::number_of(&memory, line) << 10;
        Signals {
            total_bytes: bytes("MemTotal"),
            available_bytes: bytes("MemAvailable"),
            stalls: self.stalls.read(Path::new("/proc/pressure/memory"), now),
            group: self.history.read(self.groups.with_least_room().into_iter(), now),
        }
    }
}

/// A line for each sample: what was seen, what was decided, and what was in use. Numbers, in the order of [`HEADING`].
#[derive(Debug)]
pub(crate) struct Record(File);

const HEADING: &str = "ms level buffer_bytes_max buffer_bytes total_bytes available_bytes some_ms full_ms \
                       group_limit_bytes group_used_bytes group_some_ms group_full_ms group_killed";

impl Record {
    /// Begins a new record in a file.
    pub(crate) fn create(path: &PathBuf) -> std::io::Result<Record> {
        let mut file = File::create(path)?;
        writeln!(file, "{HEADING}")?;
        Ok(Record(file))
    }

    /// Adds a sample; the buffers may take so many bytes, and take so many.
    pub(crate) fn add(&mut self, now: Duration, signals: &Signals, level: Level, buffers: (u64, u64)) {
        // A record that cannot be written is no reason to do anything else differently.
        let _ = writeln!(self.0, "{}", line(now, signals, level, buffers));
    }
}

fn line(now: Duration, signals: &Signals, level: Level, buffers: (u64, u64)) -> String {
    let (host, group) = (signals.stalls, signals.group.unwrap_or_default());
    let numbers = [
        now.as_millis() as u64,
        level as u64,
        buffers.0,
        buffers.1,
        signals.total_bytes,
        signals.available_bytes,
        host.some_ms,
        host.full_ms,
        group.limit_bytes,
        group.used_bytes,
        group.stalls.some_ms,
        group.stalls.full_ms,
        group.killed,
    ];
    numbers.map(|number| number.to_string()).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::pressure::{Governor, Group, Stalls};

    /// The time, the signals and the level of a line.
    fn parse(line: &str) -> Option<(Duration, Signals, u64)> {
        let numbers: Vec<u64> = line.split(' ').map(|number| number.parse().ok()).collect::<Option<_>>()?;
        let &[
            ms,
            level,
            _,
            _,
            total_bytes,
            available_bytes,
            some_ms,
            full_ms,
            limit_bytes,
            used_bytes,
            some,
            full,
            killed,
        ] = numbers.as_slice()
        else {
            return None;
        };
        let stalls = Stalls { some_ms: some, full_ms: full };
        let group = Group { limit_bytes, used_bytes, stalls, killed };
        let group = (limit_bytes > 0).then_some(group);
        let signals = Signals { total_bytes, available_bytes, stalls: Stalls { some_ms, full_ms }, group };
        Some((Duration::from_millis(ms), signals, level))
    }

    /// `PANDO_MEMORY_LOG=FILE` replays what a mount has recorded there.
    #[test]
    fn what_was_recorded_can_be_replayed() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut record = Record::create(&file.path().into()).unwrap();
        let (mut host, mut governor) = (Host::default(), Governor::default());
        for second in 0..100 {
            let mut signals = host.read(Duration::from_secs(second));
            assert!(signals.total_bytes > signals.available_bytes && signals.available_bytes > 0);
            signals.available_bytes = signals.total_bytes / 100 * [50, 8, 1][second as usize / 5 % 3];
            let level = governor.decide(&signals, Duration::from_secs(second));
            record.add(Duration::from_secs(second), &signals, level, (2, 1));
        }
        let recorded = std::env::var_os("PANDO_MEMORY_LOG").map_or(file.path().into(), PathBuf::from);
        let text = std::fs::read_to_string(recorded).unwrap();
        let mut governor = Governor::default();
        let mut levels = std::collections::BTreeSet::new();
        for line in text.lines().skip(1) {
            let (at, signals, level) = parse(line).unwrap();
            assert_eq!(governor.decide(&signals, at) as u64, level, "{line}");
            levels.insert(level);
        }
        assert!(!levels.is_empty());
    }
}
