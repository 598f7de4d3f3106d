//! Adds up the transfers that clients report, and the bytes that shards have committed.
//!
//! Pure: the caller passes the time. Not here: granting bytes (`rate_limiter.rs`).
//! Invariant: a transfer counts for its project and for all projects above it.

use std::collections::BTreeMap;
use std::time::Duration;

use pando_types::request::{Direction, TakeBandwidth};
use pando_types::{ProjectId, Projects};
use tokio::time::Instant;

use super::commits::CommitWatch;

/// The transfers of a project and of the projects below it, since this node leads shard 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct BandwidthFigures {
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// The sum of the waits of all transfers.
    pub waited: Duration,
    /// The number of transfers that waited.
    pub held_back: u64,
    /// Clients commit more than the project's write limit allows.
    pub ignored_limit: bool,
}

/// The figures of all projects.
#[derive(Default)]
pub(crate) struct TransferTotals {
    figures: BTreeMap<ProjectId, BandwidthFigures>,
    watches: BTreeMap<ProjectId, CommitWatch>,
}

impl TransferTotals {
    /// Records the transfers that a client reports with a request.
    pub fn record(&mut self, table: &Projects, TakeBandwidth { project, direction, used, .. }: &TakeBandwidth) {
        for (id, _) in table.chain(*project) {
            let figures = self.figures.entry(id).or_default();
            let bytes = match direction {
                Direction::Read => &mut figures.read_bytes,
                Direction::Write => &mut figures.written_bytes,
            };
            *bytes = bytes.saturating_add(used.bytes);
            figures.held_back = figures.held_back.saturating_add(used.held_back);
            figures.waited = figures.waited.saturating_add(Duration::from_micros(used.waited_us));
        }
    }

    /// Records bytes that were committed to files of a project.
    pub fn committed(&mut self, table: &Projects, project: ProjectId, bytes: u64) {
        for (id, _) in table.chain(project) {
            self.watches.entry(id).and_modify(|watch| watch.add(bytes));
        }
    }

    /// Forgets ended projects, and compares commits with limits. Returns the projects whose limit
    /// has just been found ignored. Call it about once per second.
    pub fn sweep(&mut self, table: &Projects, now: Instant) -> Vec<ProjectId> {
        self.figures.retain(|id, _| table.get(*id).is_some());
        let mut old_watches = std::mem::take(&mut self.watches);
        let mut found = Vec::new();
        for (id, project) in &table.rows {
            let mut is_ignored = false;
            if let Some(rate) = project.qos.write_bytes {
                let kept = old_watches.remove(id).filter(|watch| watch.rate == rate);
                let mut watch = kept.unwrap_or_else(|| CommitWatch::new(rate, now));
                is_ignored = watch.is_ignored(now);
                self.watches.insert(*id, watch);
            }
            if is_ignored || self.figures.contains_key(id) {
                let figures = self.figures.entry(*id).or_default();
                if is_ignored && !figures.ignored_limit {
                    found.push(*id);
                }
                figures.ignored_limit = is_ignored;
            }
        }
        found
    }

    pub fn figures(&self) -> &BTreeMap<ProjectId, BandwidthFigures> {
        &self.figures
    }
}

#[cfg(test)]
mod tests {
    use pando_types::request::BandwidthUse;

    use super::*;
    use crate::scheduler::commits::WINDOW;

    const MB: u64 = 1_000_000;
    const OUTER: ProjectId = ProjectId(10);
    const INNER: ProjectId = ProjectId(11);

    fn table() -> Projects {
        let mut table = Projects::default();
        table.edit(OUTER, |project| project.qos.write_bytes = Some(MB));
        table.edit(INNER, |project| project.parent = OUTER);
        table
    }

    #[test]
    fn transfers_without_a_limit_count_for_all_projects_above() {
        let mut totals = TransferTotals::default();
        let used = BandwidthUse { bytes: 7, held_back: 1, waited_us: 5 };
        totals.record(&table(), &TakeBandwidth { project: INNER, direction: Direction::Read, wanted: 1, used });
        let waited = Duration::from_micros(5);
        let expected = BandwidthFigures { read_bytes: 7, held_back: 1, waited, ..BandwidthFigures::default() };
        assert_eq!(*totals.figures(), BTreeMap::from([(OUTER, expected), (INNER, expected)]));
    }

    #[test]
    fn lasting_excess_of_commits_is_reported_once_and_one_large_commit_is_not() {
        let mut totals = TransferTotals::default();
        let table = table();
        let mut now = Instant::now();
        totals.sweep(&table, now);
        let mut window = |bytes: u64| {
            totals.committed(&table, INNER, bytes);
            now += WINDOW;
            (totals.sweep(&table, now), totals.figures().get(&OUTER).is_some_and(|figures| figures.ignored_limit))
        };
        for bytes in [600 * MB, 90 * MB, 90 * MB, 120 * MB] {
            assert_eq!(window(bytes), (vec![], false));
        }
        assert_eq!(window(120 * MB), (vec![OUTER], true));
        assert_eq!(window(120 * MB), (vec![], true));
        assert_eq!(window(60 * MB), (vec![], false));
    }
}
