//! Divides the byte limits of projects among clients, and adds up what the clients report.
//!
//! Each limit is a token bucket. A grant is charged at once to the buckets of all limits above a
//! project, and may be used when their earlier debts are paid. Clients ask again when a grant is
//! used up, so they take turns, and a client that wants little leaves the rest to the others.
//!
//! Pure: the caller passes the time. Not here: requests and tasks (`bandwidth.rs`).
//!
//! Invariants: in any span, a limit lets through its rate plus at most [`SAVED_MAX`] and one grant.
//! A new ledger has saved nothing, so a change of leader adds at most one grant.

mod commits;
#[cfg(test)]
mod ledger_test;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use pando_types::limits::BANDWIDTH_GRANT_MS;
use pando_types::project::Project;
use pando_types::request::{BandwidthGrant, Direction, TakeBandwidth};
use pando_types::{ProjectId, Projects, SessionId};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::commits::CommitWatch;
pub(crate) use self::commits::UnreportedCommits;

/// How much of its rate an idle bucket saves. This makes up for the round trips of its clients.
const SAVED_MAX: Duration = Duration::from_millis(100);
/// Nothing is granted behind a longer debt, so that a new limit is soon in force.
const DEBT_MAX: Duration = Duration::from_secs(1);
/// A client counts for the shares until this long after its last request.
const CLIENT_IDLE_MAX: Duration = Duration::from_secs(2);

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

/// What a node keeps about byte limits.
#[derive(Default)]
pub(crate) struct NodeBandwidth {
    /// Empty unless the node leads shard 0.
    pub ledger: Mutex<BandwidthLedger>,
    pub unreported: Mutex<UnreportedCommits>,
    pub has_write_limits: AtomicBool,
}

/// The buckets and figures of all projects.
#[derive(Default)]
pub(crate) struct BandwidthLedger {
    buckets: BTreeMap<(ProjectId, Direction), Bucket>,
    figures: BTreeMap<ProjectId, BandwidthFigures>,
    watches: BTreeMap<ProjectId, CommitWatch>,
}

struct Bucket {
    /// Bytes per second.
    rate: u64,
    /// The time that the rate needs for all grants so far. Negative if the bucket has saved. It is
    /// a time, so that a lower rate does not inherit the bytes of a higher one.
    debt_seconds: f64,
    updated: Instant,
    /// When each client last wanted bytes.
    clients: HashMap<SessionId, Instant>,
}

impl Bucket {
    fn update(&mut self, rate: u64, now: Instant) {
        let paid = now.saturating_duration_since(self.updated).as_secs_f64();
        self.debt_seconds = (self.debt_seconds - paid).max(-SAVED_MAX.as_secs_f64());
        (self.rate, self.updated) = (rate.max(1), now);
    }
}

fn limit_of(project: &Project, direction: Direction) -> Option<u64> {
    match direction {
        Direction::Read => project.qos.read_bytes,
        Direction::Write => project.qos.write_bytes,
    }
}

impl BandwidthLedger {
    /// Records a client's report, and grants it bytes.
    pub fn take(
        &mut self,
        table: &Projects,
        client: SessionId,
        request: &TakeBandwidth,
        now: Instant,
    ) -> BandwidthGrant {
        self.record(table, request);
        let (mut keys, mut share, mut debt_seconds) = (Vec::new(), u64::MAX, 0.0_f64);
        for (id, project) in table.chain(request.project) {
            let Some(rate) = limit_of(project, request.direction) else { continue };
            let new = || Bucket { rate, debt_seconds: 0.0, updated: now, clients: HashMap::new() };
            let bucket = self.buckets.entry((id, request.direction)).or_insert_with(new);
            bucket.update(rate, now);
            if request.wanted > 0 {
                bucket.clients.insert(client, now);
            }
            share = share.min(bucket.rate / bucket.clients.len().max(1) as u64).max(1);
            debt_seconds = debt_seconds.max(bucket.debt_seconds);
            keys.push((id, request.direction));
        }
        if keys.is_empty() {
            return BandwidthGrant::default();
        }
        let debt = Duration::from_secs_f64(debt_seconds);
        let grant_max = (share.saturating_mul(BANDWIDTH_GRANT_MS) / 1000).max(1);
        let bytes = if debt > DEBT_MAX { 0 } else { request.wanted.min(grant_max) };
        for key in keys {
            self.buckets.entry(key).and_modify(|bucket| bucket.debt_seconds += bytes as f64 / bucket.rate as f64);
        }
        BandwidthGrant { share: Some(share), bytes, after_us: debt.min(DEBT_MAX).as_micros() as u64 }
    }

    fn record(&mut self, table: &Projects, TakeBandwidth { project, direction, used, .. }: &TakeBandwidth) {
        for (id, _) in table.chain(*project) {
            let figures = self.figures.entry(id).or_default();
            let bytes =
                if *direction == Direction::Read { &mut figures.read_bytes } else { &mut figures.written_bytes };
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

    /// Forgets idle clients and ended projects, and compares commits with limits. Returns the
    /// projects whose limit has just been found ignored. Call it about once per second.
    pub fn sweep(&mut self, table: &Projects, now: Instant) -> Vec<ProjectId> {
        self.figures.retain(|id, _| table.get(*id).is_some());
        self.buckets.retain(|_, bucket| {
            bucket.clients.retain(|_, asked| now.saturating_duration_since(*asked) < CLIENT_IDLE_MAX);
            !bucket.clients.is_empty()
        });
        let (mut watches, mut found) = (std::mem::take(&mut self.watches), Vec::new());
        for (id, project) in &table.rows {
            let watch = project.qos.write_bytes.map(|rate| {
                let watch = watches.remove(id).filter(|watch| watch.rate == rate);
                self.watches.entry(*id).or_insert(watch.unwrap_or_else(|| CommitWatch::new(rate, now)))
            });
            let is_ignored = watch.is_some_and(|watch| watch.is_ignored(now));
            if is_ignored || self.figures.contains_key(id) {
                let was_ignored =
                    std::mem::replace(&mut self.figures.entry(*id).or_default().ignored_limit, is_ignored);
                found.extend((is_ignored && !was_ignored).then_some(*id));
            }
        }
        found
    }

    pub fn figures(&self) -> &BTreeMap<ProjectId, BandwidthFigures> {
        &self.figures
    }
}
