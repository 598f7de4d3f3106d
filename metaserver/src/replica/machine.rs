//! The state machine of a replica: applies committed log entries with the engine.
//!
//! Invariants: an engine error halts this replica, never the process; effects may be dropped,
//! because the collector's scans find the same work.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use pando_engine::keys::slots::Slots;
use pando_engine::kv::any::AnyKv;
use pando_engine::{Applied, ComputedBatch, Effect, Engine, EngineError, Kv, read};
use pando_raft::{Flusher, ImageSource, Machine, MachineError};
use pando_tasks::run_blocking;
use pando_types::{Format, FormatVersion, LogEntry, Reply, codec};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tracing::{error, warn};

use super::digest::{self, DigestSlot};
use super::last_change::{LastChange, is_change};
use super::silence::LoggedSilence;
use super::{ShardSummary, image};
use crate::cluster::Cluster;
use crate::scheduler::Scheduler;

/// Answers stay within this process.
const ANSWER_VERSION: &FormatVersion = Format::Message.newest();
/// The first pause after a failed read of the state. It doubles with each retry.
const READ_PAUSE_MIN: Duration = Duration::from_millis(50);
/// The last pause before the replica halts.
const READ_PAUSE_MAX: Duration = Duration::from_millis(12_800);

/// The shard's state machine, driven by its group.
pub(super) struct StateMachine {
    pub engine: Engine<AnyKv>,
    pub summary: watch::Sender<Arc<ShardSummary>>,
    pub effects: mpsc::Sender<Effect>,
    pub cluster: Arc<Cluster>,
    pub digests: Arc<DigestSlot>,
    /// The shard's time, shared with the proposer.
    pub time: Arc<AtomicI64>,
    pub scheduler: Arc<Scheduler>,
    pub last_change: Arc<Mutex<LastChange>>,
    pub silence: Arc<LoggedSilence>,
    /// The result of [`Machine::precompute`]. Any change of the state ends it.
    pub precomputed: Option<Precomputed>,
}

/// An entry that was computed during its fsync.
pub(super) struct Precomputed {
    payload: Bytes,
    entry: LogEntry,
    batch: ComputedBatch,
    took: Duration,
}

impl StateMachine {
    /// Passes the shard map in the state, if there is one, to the node.
    pub fn adopt_map(&self) -> Result<(), MachineError> {
        if let Some(map) = read::shard_map(&self.engine.kv().view()).map_err(MachineError::new)? {
            self.cluster.adopt(map);
        }
        Ok(())
    }

    fn apply_payloads(&mut self, mark: &[u8], payloads: &[Bytes]) -> Result<Applied, MachineError> {
        let precomputed = self.precomputed.take().filter(|next| payloads == std::slice::from_ref(&next.payload));
        if let Some(Precomputed { entry, batch, took, .. }) = precomputed {
            self.adopt_stamps(&entry)?;
            let begun = Instant::now();
            let applied = self.engine.write(mark, batch).map_err(MachineError::new)?;
            self.silence.apply(&entry);
            if is_change(&entry) {
                self.note_change();
            }
            self.scheduler.observe_apply(&[entry], took + begun.elapsed());
            return Ok(applied);
        }
        let entries = payloads.iter().map(|payload| codec::decode(Format::LogEntry, payload));
        let entries = entries.collect::<Result<Vec<LogEntry>, _>>().map_err(MachineError::new)?;
        entries.iter().try_for_each(|entry| self.adopt_stamps(entry))?;
        let begun = Instant::now();
        let applied = self.apply_with_retries(mark, &entries).map_err(MachineError::new)?;
        entries.iter().for_each(|entry| self.silence.apply(entry));
        if entries.iter().any(is_change) {
            self.note_change();
        }
        self.scheduler.observe_apply(&entries, begun.elapsed());
        Ok(applied)
    }

    /// Records that the state may have changed.
    pub fn note_change(&self) {
        let mut last = self.last_change.lock();
        *last = LastChange { count: last.count + 1, generation: self.engine.generation() };
    }

    /// Call before the entry is written, so that an answer that shows its change also carries its
    /// generation.
    fn adopt_stamps(&self, entry: &LogEntry) -> Result<(), MachineError> {
        self.cluster.level.raise(entry.level).map_err(MachineError::new)?;
        self.cluster.clock.advance_to(entry.generation);
        Ok(())
    }

    /// Applies entries, and retries after read errors so that a brief disk fault does not halt the
    /// replica.
    fn apply_with_retries(&mut self, mark: &[u8], entries: &[LogEntry]) -> Result<Applied, EngineError> {
        let mut pause = READ_PAUSE_MIN;
        loop {
            match self.engine.apply(mark, entries) {
                Err(EngineError::Kv(error)) if !self.engine.has_halted() && pause <= READ_PAUSE_MAX => {
                    warn!(shard = %self.engine.shard(), %error, "the state cannot be read; it is tried again");
                    run_blocking(|| std::thread::sleep(pause));
                    pause *= 2;
                }
                done => return done,
            }
        }
    }

    /// Publishes slots, locks and snapshots to readers. Call after the batch is written, so that a
    /// reader that finds no lock sees the new state.
    pub fn publish(&self) {
        self.time.store(self.engine.time().0, Ordering::Relaxed);
        self.cluster.tenants.adopt(self.engine.projects());
        let (slots, locks, snapshots) = (self.engine.slots(), self.engine.locks(), self.engine.snapshots());
        self.summary.send_if_modified(|published| {
            let changed = published.slots != *slots
                || published.frozen != self.engine.frozen()
                || !Arc::ptr_eq(&published.locks, locks)
                || !Arc::ptr_eq(&published.snapshots, snapshots)
                || !Arc::ptr_eq(&published.projects, self.engine.projects());
            if changed {
                let (slots, locks, snapshots) = (slots.clone(), locks.clone(), snapshots.clone());
                *published = Arc::new(ShardSummary {
                    slots,
                    locks,
                    snapshots,
                    projects: self.engine.projects().clone(),
                    frozen: self.engine.frozen(),
                    images: published.images,
                });
            }
            changed
        });
    }
}

impl Machine for StateMachine {
    fn applied(&self) -> Option<Vec<u8>> {
        self.engine.applied().map(<[u8]>::to_vec)
    }

    fn apply(&mut self, mark: &[u8], payloads: &[Bytes]) -> Result<Vec<Bytes>, MachineError> {
        let applied = self
            .apply_payloads(mark, payloads)
            .inspect_err(|error| error!(shard = %self.engine.shard(), %error, "this shard's replica halts"))?;
        self.cluster.clock.advance_to(self.engine.generation());
        self.publish();
        if applied.effects.contains(&Effect::ShardMapChanged) {
            self.adopt_map()?;
        }
        if applied.effects.iter().any(|effect| matches!(effect, Effect::Split(_))) {
            self.cluster.split_shards.lock().insert(self.engine.shard());
            self.cluster.split_applied.notify_one();
        }
        for effect in applied.effects {
            if self.effects.try_send(effect).is_err() {
                break;
            }
        }
        let mut answers: Vec<Bytes> =
            applied.replies.iter().map(|replies: &Vec<Reply>| codec::encode(ANSWER_VERSION, replies).into()).collect();
        if payloads.last().is_some_and(|last| digest::is_entry(last))
            && let (Some(index), Some(answer)) = (pando_raft::index_of_mark(mark), answers.last_mut())
        {
            self.digests.take_view(self.engine.kv().clone(), self.engine.shard(), index);
            *answer = codec::encode(ANSWER_VERSION, &index).into();
        }
        Ok(answers)
    }

    /// Errors are left to `apply`, which meets them again.
    fn precompute(&mut self, payload: &Bytes) {
        let Ok(entry) = codec::decode::<LogEntry>(Format::LogEntry, payload) else { return };
        let begun = Instant::now();
        let Ok(batch) = self.engine.compute(std::slice::from_ref(&entry)) else { return };
        self.precomputed = Some(Precomputed { payload: payload.clone(), entry, batch, took: begun.elapsed() });
    }

    fn ends_batch(&self) -> fn(&[u8]) -> bool {
        digest::is_entry
    }

    fn flush(&mut self) -> Result<(), MachineError> {
        self.engine.kv().flush().map_err(MachineError::new)
    }

    fn flusher(&mut self) -> Option<Flusher> {
        let kv = self.engine.kv().clone();
        Some(Box::new(move || kv.flush().map_err(MachineError::new)))
    }

    fn write_image(&mut self) -> Result<Box<dyn ImageSource>, MachineError> {
        image::write(self.engine.kv().clone(), self.engine.shard())
    }

    fn read_image(
        &mut self,
        mark: &[u8],
        chunks: &mut dyn Iterator<Item = Result<Bytes, MachineError>>,
    ) -> Result<(), MachineError> {
        self.precomputed = None;
        self.silence.clear();
        self.summary.send_modify(|published| {
            let images = published.images + 1;
            *published = Arc::new(ShardSummary { slots: Slots::of([]), images, ..ShardSummary::clone(published) });
        });
        image::read(self.engine.kv(), self.engine.shard(), chunks)?;
        self.engine = Engine::open(self.engine.kv().clone(), self.engine.shard()).map_err(MachineError::new)?;
        // The mark comes last: a crash before it leaves a state without one, and the image is read
        // again.
        self.engine.apply(mark, &[]).map_err(MachineError::new)?;
        self.cluster.clock.advance_to(self.engine.generation());
        self.publish();
        self.note_change();
        self.adopt_map()
    }
}

#[cfg(test)]
#[path = "machine_test.rs"]
mod tests;
