//! The operations that one shard may still start under one limit. It fetches them in batches from
//! the leader of shard 0 (`rate_limiter.rs`).
//!
//! Invariants: a stock starts empty, so a new leader cannot burst. An idle stock yields at most one
//! small batch. A debt is at most one second of the limit.

use std::time::Duration;

use pando_types::request::OperationsGrant;
use tokio::time::Instant;

/// The largest batch is the limit divided by this: 50 ms of it, which outlasts a slow round trip.
const BATCHES_PER_SECOND: u32 = 20;
/// After this time without a request, a stock goes back to small batches.
const IDLE_AFTER: Duration = Duration::from_secs(2);

/// The largest batch of a limit.
pub(super) fn batch_max(limit: u32) -> u32 {
    (limit / BATCHES_PER_SECOND).max(1)
}

#[derive(Debug)]
pub(super) struct Stock {
    /// The limit of the whole cluster, in operations per second.
    limit: u32,
    /// Negative after work that could not wait, or that had several operations.
    operations: i64,
    /// The size of the next batch. It doubles whenever the stock runs out.
    batch: u32,
    /// The first size of a batch: an even part of the largest one for each shard.
    batch_min: u32,
    /// A batch that is granted, and the time from which it may be used.
    promised: Option<(u32, Instant)>,
    last_wanted: Instant,
}

impl Stock {
    pub fn new(limit: u32, now: Instant) -> Stock {
        Stock { limit, operations: 0, batch: 0, batch_min: 1, promised: None, last_wanted: now }
    }

    pub fn limit(&self) -> u32 {
        self.limit
    }

    pub fn is_empty(&self) -> bool {
        self.operations <= 0
    }

    /// Whether a batch should be fetched, or is on its way.
    pub fn is_low(&self) -> bool {
        self.promised.is_some() || self.operations < i64::from(self.batch.max(1))
    }

    /// Notes that a request has arrived.
    pub fn touch(&mut self, now: Instant) {
        // Otherwise the unused stocks of many shards could be spent at the same moment.
        if now >= self.last_wanted + IDLE_AFTER {
            (self.operations, self.batch) = (self.operations.min(self.batch_min.into()), 0);
        }
        self.last_wanted = now;
    }

    pub fn take(&mut self, operations: u32) {
        self.operations = (self.operations - i64::from(operations)).max(-i64::from(self.limit));
    }

    /// Adds a promised batch whose time has come. Returns whether there was one.
    pub fn mature(&mut self, now: Instant) -> bool {
        let due = self.promised.take_if(|(_, from)| *from <= now);
        due.inspect(|(operations, _)| self.operations += i64::from(*operations)).is_some()
    }

    /// The batch to ask for, if any. The caller passes the answer to [`Stock::accept`] before it
    /// calls this again.
    pub fn want(&mut self, shards: usize) -> Option<u32> {
        if self.promised.is_some() || !self.is_low() {
            return None;
        }
        self.batch_min = (batch_max(self.limit) / shards.max(1) as u32).max(1);
        let grown = if self.is_empty() { self.batch.saturating_mul(2) } else { self.batch };
        self.batch = grown.clamp(self.batch_min, batch_max(self.limit));
        Some(self.batch)
    }

    /// Ignores a grant that was made for another limit.
    pub fn accept(&mut self, grant: &OperationsGrant, now: Instant) {
        if grant.limit == self.limit {
            self.promised = Some((grant.operations, now + Duration::from_micros(grant.delay_us.into())));
        }
    }
}
