//! The engine of one shard: it applies batches of log entries and holds the state between them.
//!
//! Not here: the commands (`ops.rs`).
//! Invariants: [`Engine::apply`] writes one batch, which includes the applied mark. After a failed
//! write or corruption, nothing is applied until the engine is opened again.

use std::sync::Arc;

use crate::keys::{detached, frozen, level, projects, snapshots};
use pando_types::{
    Envelope, FeatureLevel, Generation, LogEntry, MapEpoch, Projects, Reply, ShardId, Snapshots, Timestamp,
};

use crate::effect::Effect;
use crate::error::EngineError;
use crate::intent_locks::IntentLocks;
use crate::keys::shard::{self, ShardState};
use crate::keys::slots::{self, Slots};
use crate::kv::{Kv, View};
use crate::ops;
use crate::txn::{FinishedBatch, Txn};

/// A shard's engine over a node's store.
pub struct Engine<K: Kv> {
    kv: Arc<K>,
    shard: ShardId,
    state: Option<ShardState>,
    level: FeatureLevel,
    slots: Slots,
    locks: Arc<IntentLocks>,
    snapshots: Arc<Snapshots>,
    projects: Arc<Projects>,
    detached_count: u64,
    frozen: Option<MapEpoch>,
    applied: Option<Vec<u8>>,
    /// The number of batches since the engine was opened.
    batches: u64,
    halted: bool,
}

/// The results of a batch.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Applied {
    /// For each entry, the reply to each command.
    pub replies: Vec<Vec<Reply>>,
    /// In the order in which they occurred.
    pub effects: Vec<Effect>,
}

/// A batch that is computed and not yet written.
pub struct ComputedBatch {
    replies: Vec<Vec<Reply>>,
    finished: FinishedBatch,
    /// The batches that the engine had written before.
    after_batches: u64,
}

impl ComputedBatch {
    fn is_within(&self, generation: Generation) -> bool {
        self.finished.state.is_none_or(|state| state.generation <= generation)
    }
}

impl<K: Kv> Engine<K> {
    /// Loads the shard's state. Writes nothing: the first entry creates the root directory.
    pub fn open(kv: Arc<K>, shard: ShardId) -> Result<Engine<K>, EngineError> {
        let view = kv.view();
        let state = view.get(&shard::state_key(shard))?.map(|value| ShardState::decode(&value)).transpose()?;
        let applied = match view.get(&shard::applied_key(shard))? {
            Some(value) => Some(shard::decode_applied(&value)?.to_vec()),
            None => None,
        };
        let slots = view.get(&slots::key(shard))?.map(|value| Slots::decode(&value)).transpose()?.unwrap_or_default();
        let locks = Arc::new(IntentLocks::open(&view, shard)?);
        let snapshots = view.get(&snapshots::key(shard))?.map(|value| snapshots::decode(&value)).transpose()?;
        let level = stored_level(&view, shard)?;
        let projects = view.get(&projects::key(shard))?.map(|value| projects::decode(&value)).transpose()?;
        let projects = Arc::new(projects.unwrap_or_default());
        let detached_count = detached::count(&view, &slots)?;
        let frozen = view.get(&frozen::key(shard))?.map(|value| frozen::decode(&value)).transpose()?;
        drop(view);
        let snapshots = Arc::new(snapshots.unwrap_or_default());
        Ok(Engine {
            kv,
            shard,
            state,
            level,
            slots,
            locks,
            snapshots,
            projects,
            detached_count,
            frozen,
            applied,
            batches: 0,
            halted: false,
        })
    }

    /// The mark stored with the last batch.
    pub fn applied(&self) -> Option<&[u8]> {
        self.applied.as_deref()
    }

    /// The store, for views.
    pub fn kv(&self) -> &Arc<K> {
        &self.kv
    }

    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// The slots that the shard owns.
    pub fn slots(&self) -> &Slots {
        &self.slots
    }

    /// The map under which the shard was frozen for a merge, if it is frozen.
    pub fn frozen(&self) -> Option<MapEpoch> {
        self.frozen
    }

    /// The locks that cross-shard changes hold in this shard.
    pub fn locks(&self) -> &Arc<IntentLocks> {
        &self.locks
    }

    /// The feature level of the last applied entry.
    pub fn level(&self) -> FeatureLevel {
        self.level
    }

    /// The generation that the shard is in.
    pub fn generation(&self) -> Generation {
        self.state.map_or(Generation::FIRST, |state| state.generation)
    }

    /// The time of the shard's last change.
    pub fn time(&self) -> Timestamp {
        self.state.unwrap_or(ShardState::EMPTY).time
    }

    /// The shard's copy of the list of snapshots.
    pub fn snapshots(&self) -> &Arc<Snapshots> {
        &self.snapshots
    }

    /// The shard's copy of the table of projects.
    pub fn projects(&self) -> &Arc<Projects> {
        &self.projects
    }

    /// Applies entries in order and writes their changes and the mark as one batch.
    ///
    /// After a failed read nothing has changed, and the call may be repeated. After any other error
    /// all further calls fail with [`EngineError::Halted`].
    pub fn apply(&mut self, mark: &[u8], entries: &[LogEntry]) -> Result<Applied, EngineError> {
        let computed = self.compute(entries);
        self.halted |= computed.as_ref().is_err_and(|error| !matches!(error, EngineError::Kv(_)));
        self.write(mark, computed?)
    }

    /// Applies the commands of `entries` that precede the end of a generation, which may come in
    /// the middle of an entry. Returns whether it has come. The mark becomes empty.
    pub fn apply_within(&mut self, generation: Generation, entries: &[LogEntry]) -> Result<bool, EngineError> {
        if self.apply_if_within(generation, entries)? {
            return Ok(false);
        }
        for entry in entries {
            if self.apply_if_within(generation, std::slice::from_ref(entry))? {
                continue;
            }
            let first = |count: usize| [LogEntry { commands: entry.commands[..count].to_vec(), ..*entry }];
            let mut count = 0;
            while count < entry.commands.len() && self.compute(&first(count + 1))?.is_within(generation) {
                count += 1;
            }
            self.apply_if_within(generation, &first(count))?;
            break;
        }
        Ok(true)
    }

    /// Applies entries unless they take the shard beyond a generation. Returns whether it did.
    fn apply_if_within(&mut self, generation: Generation, entries: &[LogEntry]) -> Result<bool, EngineError> {
        let computed = self.compute(entries)?;
        if !computed.is_within(generation) {
            return Ok(false);
        }
        self.write(&[], computed).map(|_| true)
    }

    /// The second half of [`Engine::apply`]. No other batch may have been written since
    /// [`Engine::compute`].
    pub fn write(&mut self, mark: &[u8], computed: ComputedBatch) -> Result<Applied, EngineError> {
        let ComputedBatch { replies, mut finished, after_batches } = computed;
        assert_eq!(after_batches, self.batches, "a batch is written to the state that it was computed from");
        if self.halted {
            return Err(EngineError::Halted);
        }
        finished.batch.put(shard::applied_key(self.shard), shard::encode_applied(mark));
        self.halted = true;
        self.kv.write(finished.batch)?;
        self.batches += 1;
        self.halted = false;
        self.state = finished.state;
        self.level = finished.level;
        self.slots = finished.slots;
        self.locks = finished.locks;
        self.snapshots = finished.snapshots;
        self.projects = finished.projects;
        self.detached_count = finished.detached_count;
        self.frozen = finished.frozen;
        self.applied = Some(mark.to_vec());
        Ok(Applied { replies, effects: finished.effects })
    }

    /// Whether [`Engine::apply`] fails because of an earlier error.
    pub fn has_halted(&self) -> bool {
        self.halted
    }

    /// The first half of [`Engine::apply`]: computes replies and changes. It changes nothing, so
    /// the entries need not be committed yet.
    pub fn compute(&self, entries: &[LogEntry]) -> Result<ComputedBatch, EngineError> {
        if self.halted {
            return Err(EngineError::Halted);
        }
        let view = self.kv.view();
        let txn = Txn::new(&view, self.shard, self.state, self.slots.clone(), self.locks.clone());
        let mut txn =
            txn.with_snapshots(self.snapshots.clone()).with_projects(self.projects.clone()).with_level(self.level);
        txn.detached_count = self.detached_count;
        txn.frozen = self.frozen;
        let mut replies = Vec::with_capacity(entries.len());
        for entry in entries {
            // A frozen shard ignores the stamps, so no command of that entry may change it.
            let was_frozen = txn.frozen.is_some();
            if !was_frozen {
                txn.raise_level(entry.level);
                if txn.begin_entry(entry.time, entry.generation) {
                    ops::root(&mut txn)?;
                }
            }
            let mut answers = Vec::with_capacity(entry.commands.len());
            for envelope in &entry.commands {
                if was_frozen || txn.frozen.is_some() {
                    answers.push(ops::freeze::apply_frozen(&mut txn, envelope));
                } else {
                    answers.push(ops::apply(&mut txn, envelope)?);
                }
            }
            replies.push(answers);
        }
        Ok(ComputedBatch { replies, finished: txn.finish()?, after_batches: self.batches })
    }
}

/// A dry run: the reply that a command would get on this view, with these slots, locks and
/// projects. It does not consider snapshots, and nothing is written.
pub fn rehearse(
    view: &impl View,
    shard: ShardId,
    (slots, locks, projects): (&Slots, &Arc<IntentLocks>, &Arc<Projects>),
    envelope: &Envelope,
) -> Result<Reply, EngineError> {
    let state = view.get(&shard::state_key(shard))?.map(|value| ShardState::decode(&value)).transpose()?;
    let mut txn = Txn::new(view, shard, state, slots.clone(), locks.clone())
        .with_projects(projects.clone())
        .with_level(stored_level(view, shard)?);
    // The number is not known here, so the dry run always looks for a detached ancestor.
    txn.detached_count = 1;
    txn.begin_entry(Timestamp(i64::MIN), Generation::FIRST);
    ops::apply(&mut txn, envelope)
}

fn stored_level(view: &impl View, shard: ShardId) -> Result<FeatureLevel, EngineError> {
    Ok(view.get(&level::key(shard))?.map(|value| level::decode(&value)).transpose()?.unwrap_or_default())
}

// Tests that apply log entries through an `Engine`.
#[cfg(test)]
mod access_test;
#[cfg(test)]
mod adoption_test;
#[cfg(test)]
mod append_test;
#[cfg(test)]
mod backup_test;
#[cfg(test)]
mod cancel_test;
#[cfg(test)]
mod clone_test;
#[cfg(test)]
mod damage_test;
#[cfg(test)]
mod data_test;
#[cfg(test)]
mod delegation_test;
#[cfg(test)]
mod detach_test;
#[cfg(test)]
mod digest_test;
#[cfg(test)]
mod file_lock_test;
#[cfg(test)]
mod fragment_test;
#[cfg(test)]
mod fsck_test;
#[cfg(test)]
mod guard_test;
#[cfg(test)]
mod harness_test;
#[cfg(test)]
mod intent_test;
#[cfg(test)]
mod interim_test;
#[cfg(test)]
mod kept_files_test;
#[cfg(test)]
mod level_test;
#[cfg(test)]
mod logged_test;
#[cfg(test)]
mod merge_test;
#[cfg(test)]
mod names_test;
#[cfg(test)]
mod project_test;
#[cfg(test)]
mod publish_test;
#[cfg(test)]
mod recorded_logs_test;
#[cfg(test)]
mod removed_trees_test;
#[cfg(test)]
mod repack_test;
#[cfg(test)]
mod session_test;
#[cfg(test)]
mod snapshots_test;
#[cfg(test)]
mod time_test;
#[cfg(test)]
mod uses_test;
