//! An in-memory index of intent locks, decided cross-shard changes, and names that are frozen for a
//! move to fragments.
//!
//! Not here: taking locks (`ops/intent.rs`), and file locks (`ops/file_lock.rs`).
//! Invariant: after each batch it equals the records of `keys/intent.rs` and `keys/moving.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use pando_types::fragments::Cut;
use pando_types::intent::{IntentId, IntentLock};
use pando_types::{FileName, InodeId, OpId, ShardId, SlotId};

use crate::error::EngineError;
use crate::keys::{after, intent, moving};
use crate::kv::{KvError, Record, View};

/// The index for one shard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IntentLocks {
    names: BTreeMap<InodeId, BTreeMap<FileName, IntentId>>,
    inodes: BTreeMap<InodeId, IntentId>,
    positions: BTreeMap<InodeId, BTreeSet<IntentId>>,
    held: BTreeMap<IntentId, Vec<IntentLock>>,
    overdue: BTreeSet<IntentId>,
    decided: BTreeMap<IntentId, OpId>,
    frozen_names: BTreeMap<InodeId, Cut>,
}

impl IntentLocks {
    /// Builds the index from the records.
    pub(crate) fn open(view: &impl View, shard: ShardId) -> Result<IntentLocks, EngineError> {
        let mut locks = IntentLocks::default();
        for (key, value) in records(view, &intent::prefix(shard))? {
            let id = intent::parse(&key)?;
            locks.begin(id);
            intent::decode(&value)?.into_iter().for_each(|lock| locks.take(id, lock));
        }
        for (key, value) in records(view, &intent::decided_prefix(shard))? {
            locks.decide(intent::parse(&key)?, intent::decode_decided(&value)?.op);
        }
        for (key, value) in records(view, &moving::prefix(shard))? {
            locks.freeze(moving::parse(&key)?, Some(moving::decode(&value)?));
        }
        Ok(locks)
    }

    /// Whether no cross-shard change is prepared or decided in this shard.
    pub fn is_empty(&self) -> bool {
        self.held.is_empty() && self.decided.is_empty()
    }

    /// Whether a cross-shard change has locked this name.
    pub fn is_name_locked(&self, parent: InodeId, name: &FileName) -> bool {
        self.names.get(&parent).is_some_and(|names| names.contains_key(name))
    }

    /// Whether any name in a directory is locked.
    pub fn has_names_in(&self, parent: InodeId) -> bool {
        self.names.contains_key(&parent)
    }

    /// The locked names in a directory, in order.
    pub fn names_in(&self, parent: InodeId) -> impl Iterator<Item = &FileName> {
        self.names.get(&parent).into_iter().flat_map(BTreeMap::keys)
    }

    /// The directories whose names are moving to fragments, each with the end of its frozen batch.
    pub fn moving(&self) -> impl Iterator<Item = (InodeId, &Cut)> {
        self.frozen_names.iter().map(|(directory, held)| (*directory, held))
    }

    /// The end of a directory's frozen batch, if its names are moving to fragments.
    pub fn frozen_upto(&self, directory: InodeId) -> Option<&Cut> {
        self.frozen_names.get(&directory)
    }

    /// Whether a cross-shard change has locked this inode.
    pub fn is_inode_locked(&self, inode: InodeId) -> bool {
        self.inodes.contains_key(&inode)
    }

    /// The inodes for which [`IntentLocks::is_inode_locked`] holds.
    pub fn locked_inodes(&self) -> impl Iterator<Item = InodeId> {
        self.inodes.keys().copied()
    }

    /// Whether a directory must not be moved or removed.
    pub fn is_position_locked(&self, directory: InodeId) -> bool {
        self.positions.contains_key(&directory)
    }

    /// The attempts that are prepared in this shard.
    pub fn intents(&self) -> impl Iterator<Item = IntentId> {
        self.held.keys().copied()
    }

    /// The prepared attempts that keep the shard in its generation: all but the overdue ones.
    pub fn holding_generation(&self) -> impl Iterator<Item = IntentId> {
        self.intents().filter(|id| !self.overdue.contains(id))
    }

    /// For each coordinator of overdue attempts, the slots of the records that they may change.
    pub(crate) fn overdue_slots(&self) -> BTreeMap<ShardId, BTreeSet<SlotId>> {
        let mut slots: BTreeMap<ShardId, BTreeSet<SlotId>> = BTreeMap::new();
        for id in &self.overdue {
            slots.entry(id.shard).or_default().extend(self.held[id].iter().filter_map(|lock| match lock {
                IntentLock::Name(inode, _) | IntentLock::Inode(inode) => Some(inode.slot()),
                IntentLock::Position(_) | IntentLock::Overdue => None,
            }));
        }
        slots
    }

    /// The attempts that this shard has decided and not yet forgotten, each with its operation. An
    /// aborted attempt has `Decided::ABORTED`.
    pub fn decided(&self) -> impl Iterator<Item = (IntentId, OpId)> {
        self.decided.iter().map(|(id, op)| (*id, *op))
    }

    /// The locks of an attempt; `None` if it is not prepared here.
    pub(crate) fn held_by(&self, id: IntentId) -> Option<&[IntentLock]> {
        self.held.get(&id).map(Vec::as_slice)
    }

    /// Whether another attempt holds a conflicting lock.
    pub(crate) fn conflicts(&self, id: IntentId, lock: &IntentLock) -> bool {
        let other = |holder: Option<&IntentId>| holder.is_some_and(|holder| *holder != id);
        match lock {
            IntentLock::Name(parent, name) => {
                other(self.names.get(parent).and_then(|names| names.get(name))) || other(self.inodes.get(parent))
            }
            IntentLock::Inode(inode) => {
                let is_position_locked =
                    self.positions.get(inode).is_some_and(|holders| holders.iter().any(|holder| *holder != id));
                other(self.inodes.get(inode)) || is_position_locked
            }
            IntentLock::Position(inode) => other(self.inodes.get(inode)),
            IntentLock::Overdue => false,
        }
    }

    /// Registers an attempt as prepared, even if it takes no lock.
    pub(crate) fn begin(&mut self, id: IntentId) {
        self.held.entry(id).or_default();
    }

    /// Takes a lock; the caller has checked for conflicts. Taking it again does nothing.
    pub(crate) fn take(&mut self, id: IntentId, lock: IntentLock) {
        let new = match &lock {
            IntentLock::Name(parent, name) => self.names.entry(*parent).or_default().insert(name.clone(), id).is_none(),
            IntentLock::Inode(inode) => self.inodes.insert(*inode, id).is_none(),
            IntentLock::Position(inode) => self.positions.entry(*inode).or_default().insert(id),
            IntentLock::Overdue => self.overdue.insert(id),
        };
        let held = self.held.entry(id).or_default();
        if new {
            held.push(lock);
        }
    }

    /// Releases all locks of an attempt.
    pub(crate) fn release(&mut self, id: IntentId) {
        for lock in self.held.remove(&id).unwrap_or_default() {
            match lock {
                IntentLock::Name(parent, name) => {
                    let names = self.names.entry(parent).or_default();
                    names.remove(&name);
                    if names.is_empty() {
                        self.names.remove(&parent);
                    }
                }
                IntentLock::Inode(inode) => drop(self.inodes.remove(&inode)),
                IntentLock::Overdue => drop(self.overdue.remove(&id)),
                IntentLock::Position(inode) => {
                    let holders = self.positions.entry(inode).or_default();
                    holders.remove(&id);
                    if holders.is_empty() {
                        self.positions.remove(&inode);
                    }
                }
            }
        }
    }

    pub(crate) fn decide(&mut self, id: IntentId, op: OpId) {
        self.decided.insert(id, op);
    }

    /// Freezes the names before a cut. `None` ends the move.
    pub(crate) fn freeze(&mut self, directory: InodeId, held: Option<Cut>) {
        match held {
            Some(cut) => self.frozen_names.insert(directory, cut),
            None => self.frozen_names.remove(&directory),
        };
    }

    pub(crate) fn forget(&mut self, id: IntentId) {
        self.decided.remove(&id);
    }
}

/// All records with a prefix. There are few: one for each change in progress.
fn records(view: &impl View, prefix: &[u8]) -> Result<Vec<Record>, KvError> {
    let mut records = Vec::new();
    view.scan(prefix, &after(prefix), &mut |key, value| {
        records.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    })?;
    Ok(records)
}
