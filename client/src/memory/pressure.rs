//! The pure policy that turns samples of memory into a pressure level.
//!
//! Any one signal raises the level. Stalls are counted over 2 s. On a larger host or group, the
//! percentages are those of 256 GiB.
//!
//! | level | host available | group free | some tasks stalled | all tasks stalled |
//! | --- | --- | --- | --- | --- |
//! | Caution | < 10 % | < 15 % | 20 ms | |
//! | Pressure | < 5 % | < 8 % | 200 ms | 20 ms |
//! | Critical | < 2 % | < 2 %, or an OOM kill | | 200 ms |
//!
//! The level rises at once, and falls one step at a time.
//!
//! | level | falls after | buffers | prefetch for a stream | kernel read-ahead |
//! | --- | --- | --- | --- | --- |
//! | Free | | 100 % | as the buffers allow | 1 MiB |
//! | Caution | 10 s | 75 % | 16 MiB | 1 MiB |
//! | Pressure | 20 s | 50 % | 1 MiB | 128 KiB |
//! | Critical | 30 s | the minimum | none | 128 KiB |
//!
//! Not here: taking samples (`host.rs`), freeing buffers (`file/reclaim.rs`).
//!
//! Invariant: the same signals at the same times give the same levels.

use std::time::Duration;

/// How long tasks waited for memory during the last [`WINDOW`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Stalls {
    /// The time in which at least one task waited.
    pub some_ms: u64,
    /// The time in which all non-idle tasks waited.
    pub full_ms: u64,
}

/// One sample of a host's memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct MemorySignals {
    /// `MemTotal`.
    pub total_bytes: u64,
    /// `MemAvailable`: the memory that programs can take without swapping.
    pub available_bytes: u64,
    /// The stalls of all tasks on the host.
    pub stalls: Stalls,
    /// This process's control group with the least free memory, if any group has a limit.
    pub group: Option<GroupSample>,
}

impl MemorySignals {
    /// The memory of the host, or of the group if that has less.
    pub fn limit_bytes(&self) -> u64 {
        self.group.map_or(u64::MAX, |group| group.limit_bytes).min(self.total_bytes)
    }
}

/// One sample of a control group that has a memory limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct GroupSample {
    pub limit_bytes: u64,
    /// The memory in use that the kernel cannot simply drop.
    pub used_bytes: u64,
    pub stalls: Stalls,
    /// The number of OOM kills in the group so far.
    pub killed: u64,
}

/// How short of memory a host or control group is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Level {
    /// There is enough memory.
    #[default]
    Free,
    /// Memory is getting short.
    Caution,
    /// Tasks are waiting for memory.
    Pressure,
    /// The kernel is about to kill a process.
    Critical,
}

/// The period over which stalls are counted. It is the shortest window that the kernel allows an
/// unprivileged monitor (psi.rst).
pub(crate) const WINDOW: Duration = Duration::from_secs(2);

/// The host's stalls only count when less than this is available. Otherwise they come from some
/// other group that has reached its own limit.
const HOST_SHORT_PERCENT: u64 = 25;

/// Free memory is measured against at most this much. A mount with buffers of 16 GiB is no danger
/// to a job that leaves twice as much, however large the job is.
const SCALE_BYTES_MAX: u64 = 256 << 30;

impl Level {
    /// The budget at this level, given the full budget `most_bytes` and the minimum `floor_bytes`.
    pub fn buffer_bytes(self, most_bytes: u64, floor_bytes: u64) -> u64 {
        let share = match self {
            Level::Free => most_bytes,
            Level::Caution => most_bytes / 4 * 3,
            Level::Pressure => most_bytes / 2,
            Level::Critical => 0,
        };
        share.max(floor_bytes)
    }

    /// The prefetch limit for one stream.
    pub fn look_ahead_bytes(self) -> u64 {
        [16 << 30, 16 << 20, 1 << 20, 0][self as usize]
    }

    /// The read-ahead size for the kernel, in KiB. The kernel also reads this much around each
    /// page fault, so larger windows are left to the client, which can tell faults from streams.
    pub fn read_ahead_kb(self) -> u32 {
        [1024, 1024, 128, 128][self as usize]
    }

    fn falls_after(self) -> Duration {
        Duration::from_secs([0, 10, 20, 30][self as usize])
    }

    fn below(self) -> Level {
        [Level::Free, Level::Free, Level::Caution, Level::Pressure][self as usize]
    }
}

/// Computes the level from a series of samples.
#[derive(Debug, Default)]
pub(crate) struct Governor {
    level: Level,
    /// The last time at which the signals justified the current level.
    needed: Duration,
    /// [`GroupSample::killed`] in the previous sample.
    killed: Option<u64>,
}

impl Governor {
    /// The level after this sample. `now` is a monotonic time.
    pub fn decide(&mut self, signals: &MemorySignals, now: Duration) -> Level {
        let wanted = self.wanted(signals);
        if wanted >= self.level {
            (self.level, self.needed) = (wanted, now);
        } else if now.saturating_sub(self.needed) >= self.level.falls_after() {
            (self.level, self.needed) = (self.level.below(), now);
        }
        self.level
    }

    fn wanted(&mut self, signals: &MemorySignals) -> Level {
        let available = percent(signals.available_bytes, signals.total_bytes.min(SCALE_BYTES_MAX));
        let mut level = by_room(available, [10, 5, 2]);
        if percent(signals.available_bytes, signals.total_bytes) < HOST_SHORT_PERCENT {
            level = level.max(by_stalls(signals.stalls));
        }
        let Some(group) = signals.group else { return level };
        let room = percent(group.limit_bytes.saturating_sub(group.used_bytes), group.limit_bytes.min(SCALE_BYTES_MAX));
        let killed = self.killed.replace(group.killed).is_some_and(|before| before < group.killed);
        let killed = if killed { Level::Critical } else { Level::Free };
        level.max(by_room(room, [15, 8, 2])).max(by_stalls(group.stalls)).max(killed)
    }
}

fn percent(part: u64, whole: u64) -> u64 {
    (u128::from(part) * 100).checked_div(u128::from(whole)).map_or(100, |percent| percent as u64)
}

/// `below` holds the thresholds of free memory for caution, pressure and critical, in percent.
fn by_room(percent: u64, below: [u64; 3]) -> Level {
    match below.map(|least| percent < least) {
        [_, _, true] => Level::Critical,
        [_, true, _] => Level::Pressure,
        [true, ..] => Level::Caution,
        _ => Level::Free,
    }
}

fn by_stalls(stalls: Stalls) -> Level {
    match stalls {
        Stalls { full_ms: 200.., .. } => Level::Critical,
        Stalls { some_ms: 200.., .. } | Stalls { full_ms: 20.., .. } => Level::Pressure,
        Stalls { some_ms: 20.., .. } => Level::Caution,
        _ => Level::Free,
    }
}

/// The default budget: 2 % of the memory of the host or group, within 512 MiB to 16 GiB, but at
/// most a quarter of that memory.
pub(crate) fn buffer_bytes(signals: &MemorySignals, floor_bytes: u64) -> u64 {
    let limit = signals.limit_bytes();
    (limit / 50).clamp(512 << 20, 16 << 30).min(limit / 4).max(floor_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn host(available_percent: u64, some_ms: u64, full_ms: u64) -> MemorySignals {
        let stalls = Stalls { some_ms, full_ms };
        MemorySignals { total_bytes: 100 * GIB, available_bytes: available_percent * GIB, stalls, group: None }
    }

    fn group(used_percent: u64) -> MemorySignals {
        let group = GroupSample { limit_bytes: 100 * GIB, used_bytes: used_percent * GIB, ..GroupSample::default() };
        MemorySignals { group: Some(group), ..host(90, 0, 0) }
    }

    #[test]
    fn each_signal_raises_the_level_at_once() {
        let level = |signals| Governor::default().decide(&signals, Duration::ZERO);
        let by_host = [host(50, 0, 0), host(9, 0, 0), host(4, 0, 0), host(1, 0, 0)].map(level);
        let by_group = [group(50), group(86), group(93), group(99)].map(level);
        let by_stalls = [host(20, 10, 0), host(20, 20, 0), host(20, 30, 20), host(20, 300, 200)].map(level);
        let all = [Level::Free, Level::Caution, Level::Pressure, Level::Critical];
        assert_eq!([by_host, by_group, by_stalls], [all; 3]);
        assert_eq!(level(host(60, 2000, 2000)), Level::Free, "a neighbour at a limit of its own");
        assert_eq!(level(MemorySignals::default()), Level::Free, "nothing is known");
        let mut killed = group(50);
        killed.group.as_mut().unwrap().killed = 3;
        let mut governor = Governor::default();
        assert_eq!(governor.decide(&killed, Duration::ZERO), Level::Free, "earlier kills do not count");
        killed.group.as_mut().unwrap().killed = 4;
        assert_eq!(governor.decide(&killed, Duration::ZERO), Level::Critical);
    }

    #[test]
    fn large_host_or_group_is_judged_by_its_free_bytes() {
        let level = |signals| Governor::default().decide(&signals, Duration::ZERO);
        let host = |free_gib: u64| MemorySignals {
            total_bytes: 2048 * GIB,
            available_bytes: free_gib * GIB,
            ..MemorySignals::default()
        };
        let group = |free_gib: u64| {
            let used_bytes = (1024 - free_gib) * GIB;
            let group = GroupSample { limit_bytes: 1024 * GIB, used_bytes, ..GroupSample::default() };
            MemorySignals { group: Some(group), ..host(1000) }
        };
        let all = [Level::Free, Level::Caution, Level::Pressure, Level::Critical];
        assert_eq!([36, 25, 12, 5].map(host).map(level), all);
        assert_eq!([39, 38, 20, 5].map(group).map(level), all);
        let stalls = Stalls { some_ms: 200, full_ms: 0 };
        assert_eq!(level(MemorySignals { stalls, ..host(400) }), Level::Pressure);
    }

    #[test]
    fn level_falls_slowly_one_step_at_a_time() {
        let mut governor = Governor::default();
        assert_eq!(governor.decide(&host(1, 0, 0), Duration::ZERO), Level::Critical);
        let levels = (1..=70).map(|second| governor.decide(&host(50, 0, 0), Duration::from_secs(second)));
        let levels: Vec<Level> = levels.collect();
        assert_eq!(levels.iter().filter(|level| **level == Level::Critical).count(), 29);
        assert_eq!(levels.iter().filter(|level| **level == Level::Pressure).count(), 20);
        assert_eq!(levels.iter().filter(|level| **level == Level::Caution).count(), 10);
        assert_eq!(levels.last(), Some(&Level::Free));
    }

    #[test]
    fn default_budget_is_a_share_of_memory_with_a_minimum() {
        const MIB: u64 = 1 << 20;
        let most = |signals| buffer_bytes(&signals, 64 * MIB) / MIB;
        assert_eq!(most(host(50, 0, 0)), 2048);
        let small = |limit_mib: u64| {
            let group = GroupSample { limit_bytes: limit_mib * MIB, ..GroupSample::default() };
            most(MemorySignals { group: Some(group), ..host(50, 0, 0) })
        };
        assert_eq!([small(10_000), small(512), small(256), small(100)], [512, 128, 64, 64]);
        assert_eq!(Level::Critical.buffer_bytes(512 * MIB, 64 * MIB), 64 * MIB);
        assert_eq!(Level::Pressure.buffer_bytes(512 * MIB, 64 * MIB), 256 * MIB);
    }
}
