//! The latest summary of each busy mount, in the memory of the leader of shard 0.
//!
//! Invariant: only an open session has a row, and an outdated row is dropped with the next sweep.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use pando_types::SessionId;
use pando_types::caller::Peer;
use pando_types::mount_summary::{
    MountOverview, MountSummary, NamedMountSummary, SLOWEST_MOUNTS_MAX, SUMMARY_INTERVAL,
};
use tokio::time::Instant;

/// One summary may be late or lost.
const VALID_TIME: Duration = Duration::from_millis(SUMMARY_INTERVAL.as_millis() as u64 * 5 / 2);

struct SummaryRow {
    summary: MountSummary,
    peer: Option<Arc<Peer>>,
    received: Instant,
}

#[derive(Default)]
pub(crate) struct MountSummaries {
    rows: HashMap<SessionId, SummaryRow>,
    last_sweep: Option<Instant>,
}

impl MountSummaries {
    pub fn record(&mut self, session: SessionId, peer: Option<Arc<Peer>>, summary: MountSummary, now: Instant) {
        if summary == MountSummary::default() {
            self.rows.remove(&session);
        } else {
            self.rows.insert(session, SummaryRow { summary, peer, received: now });
        }
        if self.last_sweep.is_none_or(|last| now - last >= VALID_TIME) {
            self.sweep(now);
        }
    }

    fn sweep(&mut self, now: Instant) {
        self.rows.retain(|_, row| now - row.received < VALID_TIME);
        self.last_sweep = Some(now);
    }

    pub fn overview(&mut self, now: Instant) -> MountOverview {
        self.sweep(now);
        let mut sum = MountSummary::default();
        let mut ranked = Vec::with_capacity(self.rows.len());
        for (session, row) in &self.rows {
            sum += row.summary;
            let trouble = (row.summary.without_store, row.summary.io_errors);
            ranked.push((Reverse(trouble), Reverse(row.summary.work.waited_us()), *session));
        }
        if ranked.len() > SLOWEST_MOUNTS_MAX {
            ranked.select_nth_unstable(SLOWEST_MOUNTS_MAX);
            ranked.truncate(SLOWEST_MOUNTS_MAX);
        }
        ranked.sort_unstable();
        let slowest = ranked.into_iter().map(|(_, _, session)| self.named(session)).collect();
        MountOverview { busy_mounts: self.rows.len() as u64, sum, slowest }
    }

    fn named(&self, session: SessionId) -> NamedMountSummary {
        let row = &self.rows[&session];
        let peer = row.peer.as_deref().cloned().unwrap_or_default();
        NamedMountSummary { session, host: peer.host, tenant: peer.tenant, summary: row.summary }
    }
}

#[cfg(test)]
mod tests {
    use pando_types::mount_summary::MountWork;

    use super::*;

    fn waiting(store_us: u64) -> MountSummary {
        MountSummary { work: MountWork { store_us, ..MountWork::default() }, ..MountSummary::default() }
    }

    #[test]
    fn overview_adds_up_all_mounts_and_names_the_failing_and_the_slowest() {
        let mut summaries = MountSummaries::default();
        let now = Instant::now();
        for number in 1..=10_000 {
            summaries.record(SessionId(number), None, waiting(number), now);
        }
        summaries.record(SessionId(7), None, MountSummary { io_errors: 1, ..waiting(7) }, now);
        let overview = summaries.overview(now);
        assert_eq!((overview.busy_mounts, overview.sum.work.store_us), (10_000, 50_005_000));
        let named: Vec<u64> = overview.slowest.iter().map(|mount| mount.session.0).collect();
        assert_eq!(named, [7, 10_000, 9999, 9998, 9997, 9996, 9995, 9994, 9993, 9992]);
    }

    #[test]
    fn idle_and_silent_mounts_lose_their_rows_without_a_reader() {
        let mut summaries = MountSummaries::default();
        let now = Instant::now();
        summaries.record(SessionId(1), None, waiting(1), now);
        summaries.record(SessionId(2), None, waiting(u64::MAX), now);
        assert_eq!(summaries.overview(now).sum.work.store_us, u64::MAX);
        summaries.record(SessionId(1), None, MountSummary::default(), now);
        assert_eq!(summaries.rows.len(), 1);
        summaries.record(SessionId(3), None, waiting(1), now + VALID_TIME);
        assert_eq!(Vec::from_iter(summaries.rows.keys()), [&SessionId(3)]);
    }
}
