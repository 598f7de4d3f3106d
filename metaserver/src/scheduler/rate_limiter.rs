//! The rate limiter of the cluster: on the leader of shard 0, it grants the operations of each
//! limit to shards, and the bytes to clients.
//!
//! Each limit is a token bucket. A grant is charged at once and names the time from which it may be
//! used. So those who ask take turns, and one who wants little leaves the rest to the others.
//!
//! Pure: the caller passes the time. Not here: requests and tasks (`qos/`).
//!
//! Invariants: in any span, a limit lets through its rate plus at most [`SAVED_MAX`] and one grant.
//! Nothing is stored: a new leader of shard 0 starts with an empty limiter.

#[cfg(test)]
mod bytes_test;

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use pando_types::limits::BANDWIDTH_GRANT_MS;
use pando_types::project::Project;
use pando_types::request::{BandwidthGrant, Direction, OperationsGrant, OperationsWant, TakeBandwidth};
use pando_types::{ProjectId, Projects, SessionId};
use tokio::time::Instant;

use super::stock::batch_max;
use super::token_bucket::TokenBucket;

/// How much of its rate an idle bucket saves. This makes up for the round trips of those who ask.
const SAVED_MAX: Duration = Duration::from_millis(100);
/// No bytes are granted behind a longer debt, so that a new limit is soon in force.
const DEBT_MAX: Duration = Duration::from_secs(1);
/// A client counts for the shares until this long after its last request.
const CLIENT_IDLE_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct RateLimiter {
    operations: BTreeMap<ProjectId, TokenBucket>,
    bytes: BTreeMap<(ProjectId, Direction), ByteLimit>,
}

#[derive(Debug)]
struct ByteLimit {
    bucket: TokenBucket,
    /// When each client last wanted bytes.
    clients: HashMap<SessionId, Instant>,
}

impl RateLimiter {
    /// Grants a shard a batch of operations, which it may use when the batch is paid for. The shard
    /// asks for each limit above a project separately.
    pub fn grant_operations(&mut self, table: &Projects, want: &OperationsWant, now: Instant) -> OperationsGrant {
        // The tables of the shard and of shard 0 differ only while one is about to change. For that
        // moment the shard gets nothing of an unknown limit, and the lower of two limits.
        let Some(limit) = table.get(want.project).and_then(|project| project.qos.ops) else {
            return operations_grant(want, 0, SAVED_MAX);
        };
        let limit = limit.min(want.limit).max(1);
        let rate = u64::from(limit);
        // Under a low limit, the first operation after a pause must not wait.
        let saved_max = SAVED_MAX.max(Duration::from_secs(1) / limit);
        let bucket = self.operations.entry(want.project).or_insert_with(|| TokenBucket::new(rate, saved_max, now));
        if bucket.rate() != rate {
            // The shards drop the batches of the old limit, so their debt must go too.
            *bucket = TokenBucket::new(rate, saved_max, now);
        }
        bucket.refill(rate, saved_max, now);
        let operations = want.operations.min(batch_max(limit));
        bucket.charge(operations.into());
        operations_grant(want, operations, bucket.debt(now))
    }

    /// Grants a client bytes under all limits above a project. It may use them when the earlier
    /// debts of these limits are paid.
    pub fn grant_bytes(
        &mut self,
        table: &Projects,
        client: SessionId,
        request: &TakeBandwidth,
        now: Instant,
    ) -> BandwidthGrant {
        let mut keys = Vec::new();
        let mut share = u64::MAX;
        let mut debt = Duration::ZERO;
        for (id, project) in table.chain(request.project) {
            let Some(rate) = byte_rate(project, request.direction) else { continue };
            let key = (id, request.direction);
            let limit = self.bytes.entry(key).or_insert_with(|| ByteLimit {
                bucket: TokenBucket::new(rate, Duration::ZERO, now),
                clients: HashMap::new(),
            });
            limit.bucket.refill(rate, SAVED_MAX, now);
            if request.wanted > 0 {
                limit.clients.insert(client, now);
            }
            share = share.min(rate / limit.clients.len().max(1) as u64).max(1);
            debt = debt.max(limit.bucket.debt(now));
            keys.push(key);
        }
        if keys.is_empty() {
            return BandwidthGrant::default();
        }
        let grant_max = (share.saturating_mul(BANDWIDTH_GRANT_MS) / 1000).max(1);
        let bytes = if debt > DEBT_MAX { 0 } else { request.wanted.min(grant_max) };
        for key in keys {
            self.bytes.entry(key).and_modify(|limit| limit.bucket.charge(bytes));
        }
        BandwidthGrant { share: Some(share), bytes, after_us: debt.min(DEBT_MAX).as_micros() as u64 }
    }

    /// Forgets idle clients and ended projects. Call it about once per second.
    pub fn sweep(&mut self, table: &Projects, now: Instant) {
        self.operations.retain(|id, _| table.get(*id).is_some());
        self.bytes.retain(|_, limit| {
            limit.clients.retain(|_, asked| now.saturating_duration_since(*asked) < CLIENT_IDLE_MAX);
            !limit.clients.is_empty()
        });
    }
}

/// The grant that a shard gives itself after shard 0 has been silent for `silence`: an even part
/// of the limit, so that nobody stops.
pub(crate) fn even_share(want: &OperationsWant, shards: usize, silence: Duration) -> OperationsGrant {
    let rate = f64::from(want.limit.max(1)) / shards.max(1) as f64;
    let operations = ((rate * silence.as_secs_f64()) as u32).max(1);
    let paid_after = Duration::from_secs_f64(f64::from(operations) / rate);
    operations_grant(want, operations, paid_after.saturating_sub(silence))
}

fn operations_grant(want: &OperationsWant, operations: u32, delay: Duration) -> OperationsGrant {
    OperationsGrant { limit: want.limit, operations, delay_us: u32::try_from(delay.as_micros()).unwrap_or(u32::MAX) }
}

fn byte_rate(project: &Project, direction: Direction) -> Option<u64> {
    match direction {
        Direction::Read => project.qos.read_bytes,
        Direction::Write => project.qos.write_bytes,
    }
}
