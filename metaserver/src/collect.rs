//! Garbage collection on a shard's leader: orphans, snapshot history, dead and leaked segments.
//!
//! The engine's effects report new garbage at once, and periodic scans find the rest. Batches are
//! bounded and rate limited. Not here: deciding what is garbage (engine). Invariant: every step is
//! idempotent, so cancelling a collector loses neither work nor data.

use std::sync::Arc;
use std::time::Duration;

use pando_engine::Effect;
use pando_segments::Store;
use pando_types::request::Collected;
use pando_types::{FsError, ShardId};
use tokio::sync::{Mutex, Notify, mpsc};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::peers::Nodes;
use crate::shard::Shard;

mod history;
mod orphans;
mod segments;

/// How often the state is scanned for missed work.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// How often orphans that a client may have open are checked again.
const OPEN_INTERVAL: Duration = Duration::from_secs(2);
/// How often the store is listed for leaked segments.
const LEAK_INTERVAL: Duration = Duration::from_secs(3600);
/// The first listing waits until sessions from before a restart have reconnected or expired.
const LEAK_FIRST: Duration = Duration::from_millis(2 * pando_types::limits::SESSION_TTL_MS);
/// The most effects handled in one batch.
const EFFECTS_PER_ROUND: usize = 1024;
/// How long effects accumulate, so that many share one log entry.
const GATHER: Duration = Duration::from_millis(20);
/// Longest pause between two batches.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Collects the garbage of one shard.
pub struct Collector {
    shard: Arc<Shard>,
    nodes: Arc<Nodes>,
    store: Store,
    /// Held while the store is listed, so that only one listing runs at a time.
    listing: Mutex<()>,
    /// The result of the last scan for unused history.
    history: Mutex<Option<history::Looked>>,
    /// Cancels the background history scan when a collection is requested.
    hurry: Notify,
    /// The most history records freed per second in the background.
    trim_rate: u32,
}

/// The speed of long work: with pauses in the background, without pauses on request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    Background,
    Now,
}

impl Pace {
    /// In the background, pauses for as long as the batch that started at `begun` took.
    async fn pause(self, begun: Instant) {
        if self == Pace::Background {
            tokio::time::sleep(begun.elapsed().min(PAUSE_MAX)).await;
        }
    }
}

impl Collector {
    pub fn new(shard: Arc<Shard>, nodes: Arc<Nodes>, store: Store, trim_rate: u32) -> Collector {
        Collector {
            shard,
            nodes,
            store,
            listing: Mutex::default(),
            history: Mutex::default(),
            hurry: Notify::new(),
            trim_rate,
        }
    }

    /// Collects all garbage at full speed. Returns `None` if a collection is already running.
    pub async fn collect_now(&self) -> Option<Result<Collected, FsError>> {
        let alone = self.listing.try_lock().ok()?;
        let collected = self.collect(Pace::Now).await;
        drop(alone);
        Some(collected)
    }

    async fn collect(&self, pace: Pace) -> Result<Collected, FsError> {
        let orphans = orphans::collect_all(&self.shard, pace).await?;
        self.hurry.notify_waiters();
        self.collect_history(pace).await?;
        let dead_segments = segments::collect_dead(&self.shard, &self.store, pace).await?;
        let (leaked_segments, objects) = match self.shard.id {
            ShardId(0) => segments::collect_leaked(&self.nodes, &self.shard, &self.store, pace).await?,
            _ => (0, 0),
        };
        Ok(Collected { orphans, dead_segments, leaked_segments, objects })
    }

    /// Handles effects and scans periodically. Runs until it is dropped or the channel closes.
    pub async fn run(self: Arc<Self>, mut effects: mpsc::Receiver<Effect>) {
        let mut scans = tokio::time::interval(SCAN_INTERVAL);
        scans.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut looks = tokio::time::interval(OPEN_INTERVAL);
        looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut batch = Vec::with_capacity(EFFECTS_PER_ROUND);
        loop {
            let result = tokio::select! {
                biased;
                _ = looks.tick() => self.look_again().await,
                () = self.shard.open_files.closed.notified() => {
                    tokio::time::sleep(GATHER).await;
                    self.look_again().await
                }
                _ = scans.tick() => if self.shard.group.is_leader() { self.scan().await } else { Ok(()) },
                taken = effects.recv_many(&mut batch, EFFECTS_PER_ROUND) => {
                    if taken == 0 {
                        return;
                    }
                    tokio::time::sleep(GATHER).await;
                    while batch.len() < EFFECTS_PER_ROUND && let Ok(more) = effects.try_recv() {
                        batch.push(more);
                    }
                    let batch = std::mem::take(&mut batch);
                    if self.shard.group.is_leader() { self.perform(batch).await } else { Ok(()) }
                }
            };
            if let Err(error) = result {
                warn!(shard = %self.shard.id, %error, "garbage is left for later");
            }
        }
    }

    async fn perform(&self, effects: Vec<Effect>) -> Result<(), FsError> {
        let (mut orphans, mut dead, mut closed) = (Vec::new(), Vec::new(), false);
        for effect in effects {
            match effect {
                Effect::OrphanFree(inode) => orphans.push(inode),
                Effect::SegmentDead(segment) => dead.push(segment),
                Effect::SessionOpened(session) => self.shard.sessions.insert(session),
                Effect::SessionClosed(session) => {
                    self.shard.sessions.remove(session);
                    closed = true;
                }
                Effect::DirectoryLarge(directory) => self.shard.crowds.is_large(directory),
                // Each replica handles these when it applies the entry.
                Effect::ShardMapChanged | Effect::Split(_) => {}
            }
        }
        let left = orphans::reclaim(&self.shard, orphans, Pace::Background).await?;
        if left || closed {
            orphans::collect_all(&self.shard, Pace::Background).await?;
        }
        segments::delete_dead(&self.shard, &self.store, dead, Pace::Background).await.map(|_| ())
    }

    /// Reclaims the orphans that clients have closed since the last check.
    async fn look_again(&self) -> Result<(), FsError> {
        let waiting = self.shard.open_files.waiting();
        orphans::reclaim(&self.shard, waiting, Pace::Background).await.map(|_| ())
    }

    async fn scan(&self) -> Result<(), FsError> {
        orphans::collect_all(&self.shard, Pace::Background).await?;
        segments::collect_dead(&self.shard, &self.store, Pace::Background).await.map(|_| ())
    }

    async fn collect_history(&self, pace: Pace) -> Result<(), FsError> {
        let mut looked = self.history.lock().await;
        // The last scan is valid only while this replica leads.
        let before = looked.clone().filter(|_| self.shard.group.is_leader());
        *looked = Some(history::collect(&self.shard, before, (pace, self.trim_rate)).await?);
        Ok(())
    }

    /// Drops history that no snapshot needs. This is a separate task because it can take hours.
    /// Runs until it is dropped.
    pub async fn run_history(self: Arc<Self>) {
        let mut scans = tokio::time::interval(SCAN_INTERVAL);
        scans.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            scans.tick().await;
            if !self.shard.group.is_leader() {
                continue;
            }
            tokio::select! {
                done = self.collect_history(Pace::Background) => {
                    if let Err(error) = done {
                        warn!(shard = %self.shard.id, %error, "history is left for later");
                    }
                }
                () = self.hurry.notified() => {}
            }
        }
    }

    /// Periodically deletes the leaked segments of all shards, if this replica leads shard 0. Runs
    /// until it is dropped.
    pub async fn run_leaks(self: Arc<Self>) {
        tokio::time::sleep(LEAK_FIRST).await;
        loop {
            if self.shard.id == ShardId(0) && self.shard.group.is_leader() {
                let _alone = self.listing.lock().await;
                match segments::collect_leaked(&self.nodes, &self.shard, &self.store, Pace::Background).await {
                    Ok((0, _)) => {}
                    Ok((leaked, objects)) => info!(leaked, objects, "deleted segments that nothing refers to"),
                    Err(error) => warn!(%error, "leaked segments are left for later"),
                }
            }
            tokio::time::sleep(LEAK_INTERVAL).await;
        }
    }
}
