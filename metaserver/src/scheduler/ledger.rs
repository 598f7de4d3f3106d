//! Hands out the operations of each limit to the shards, on the leader of shard 0.
//!
//! A batch that does not fit yet is promised for later, so shards are served in the order in which
//! they ask. Nothing is stored: a new leader of shard 0 starts with an empty ledger. Invariant: the
//! batches that become usable in any period exceed the limit by at most [`BURST`] and one batch.

use std::collections::BTreeMap;
use std::time::Duration;

use pando_types::project::{ProjectId, Projects};
use pando_types::request::{OperationsGrant, OperationsWant};
use tokio::time::Instant;

use super::stock::batch_max;

/// Unused time that is made up for. It covers the time between a shard's requests.
const BURST: Duration = Duration::from_millis(100);

/// For each project, its limit and the time up to which that limit is handed out.
#[derive(Debug, Default)]
pub(crate) struct Ledger(BTreeMap<ProjectId, (u32, Instant)>);

impl Ledger {
    /// Answers each want. One for a limit that `table` does not have gets nothing for a moment,
    /// since either table is about to change.
    pub fn grant(&mut self, table: &Projects, wants: &[OperationsWant], now: Instant) -> Vec<OperationsGrant> {
        if self.0.len() > table.rows.len() {
            self.0.retain(|id, _| table.get(*id).is_some());
        }
        let answer = |want: &OperationsWant| match table.get(want.project).and_then(|project| project.qos.ops) {
            Some(limit) => self.promise(want, limit, now),
            None => grant(want.limit, 0, BURST),
        };
        wants.iter().map(answer).collect()
    }

    /// While two tables differ, the shard gets the lower of their limits.
    fn promise(&mut self, want: &OperationsWant, limit: u32, now: Instant) -> OperationsGrant {
        let limit = limit.min(want.limit).max(1);
        let (operations, each) = (want.operations.min(batch_max(limit)), Duration::from_secs(1) / limit);
        let earliest = now.checked_sub(BURST.max(each)).unwrap_or(now);
        let before = self.0.get(&want.project).filter(|(known, _)| *known == limit);
        let until = before.map_or(earliest, |(_, until)| earliest.max(*until)) + time_of(operations, limit.into());
        self.0.insert(want.project, (limit, until));
        grant(want.limit, operations, until.saturating_duration_since(now))
    }
}

/// The grant that a shard gives itself after shard 0 has been silent for `silence`: an even part
/// of the limit, so that nobody stops.
pub(crate) fn even_share(want: &OperationsWant, shards: usize, silence: Duration) -> OperationsGrant {
    let rate = f64::from(want.limit.max(1)) / shards.max(1) as f64;
    let operations = ((rate * silence.as_secs_f64()) as u32).max(1);
    grant(want.limit, operations, time_of(operations, rate).saturating_sub(silence))
}

fn time_of(operations: u32, per_second: f64) -> Duration {
    Duration::from_secs_f64(f64::from(operations) / per_second)
}

fn grant(limit: u32, operations: u32, delay: Duration) -> OperationsGrant {
    OperationsGrant { limit, operations, delay_us: u32::try_from(delay.as_micros()).unwrap_or(u32::MAX) }
}
