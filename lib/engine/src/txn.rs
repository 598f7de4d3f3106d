//! The transaction of one batch: writes are staged over a view, and reads see them.
//!
//! Inodes, counters, sessions and totals are cached decoded and written once, by [`Txn::finish`].
//! There is no rollback, so commands check everything before they stage anything.
//! Invariant: the result does not depend on how entries are batched. So a record's `birth` is set
//! when it changes, not when it is written.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use pando_types::project::{Amount, Balance, QuotaLeft};
use pando_types::reach::SlotLink;
use pando_types::{
    FeatureLevel, Generation, InodeId, MapEpoch, ProjectId, Projects, SessionId, ShardId, SlotId, Snapshots, Timestamp,
};

use crate::effect::Effect;
use crate::error::{Corrupt, EngineError};
use crate::intent_locks::IntentLocks;
use crate::keys::account::Account;
use crate::keys::inode::{self, Head, Inode};
use crate::keys::shard::{self, ShardState};
use crate::keys::slots::{self, Slots};
use crate::keys::usage::{self, SlotUsage};
use crate::keys::{after, counter, damage, damage_mark, level, note, slot_link};
use crate::kv::{Batch, View};

mod accounts;
mod history;
mod remote_facts;
mod sessions;
mod view;

pub(crate) use remote_facts::RemoteFacts;
pub(crate) use sessions::Dedup;

/// The staged writes and caches of one batch.
pub(crate) struct Txn<'v, V: View> {
    view: &'v V,
    shard: ShardId,
    fresh: bool,
    state: ShardState,
    level: FeatureLevel,
    now: Timestamp,
    staged: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    inodes: BTreeMap<InodeId, CachedInode>,
    counters: BTreeMap<SlotId, Counter>,
    usages: BTreeMap<SlotId, SlotUsage>,
    /// The usage that only snapshots hold.
    snapshot_usages: BTreeMap<SlotId, SlotUsage>,
    slots: Slots,
    locks: Arc<IntentLocks>,
    snapshots: Arc<Snapshots>,
    changed: Vec<history::PendingVersion>,
    projects: Arc<Projects>,
    accounts: BTreeMap<ProjectId, Account>,
    /// What the current command knows about quotas that are too small for it.
    pub quotas_left: Vec<QuotaLeft>,
    /// The entry has a newer generation than the shard. The shard cannot enter it while a
    /// cross-shard change is prepared here.
    pub is_behind: bool,
    /// The other shards' part of the current command.
    pub remote: RemoteFacts,
    /// The session of the current command.
    pub client: SessionId,
    /// The current command does not tell which files its sender has open, so all clients are asked.
    pub keeps_orphans: bool,
    /// Segments that die now are held like those of a restore point, for the mappings of clients.
    pub holds_segments: bool,
    /// At least the number of the shard's detached directories. It only saves walks up the tree.
    pub detached_count: u64,
    /// The map under which the shard was frozen for a merge.
    pub frozen: Option<MapEpoch>,
    sessions: sessions::Cache,
    effects: Vec<Effect>,
}

/// A cached inode; `None` if it does not exist.
struct CachedInode {
    inode: Option<Inode>,
    dirty: bool,
}

struct Counter {
    next: u64,
    dirty: bool,
}

/// The result of [`Txn::finish`].
pub(crate) struct FinishedBatch {
    pub batch: Batch,
    pub state: Option<ShardState>,
    pub level: FeatureLevel,
    pub slots: Slots,
    pub locks: Arc<IntentLocks>,
    pub snapshots: Arc<Snapshots>,
    pub projects: Arc<Projects>,
    pub detached_count: u64,
    pub frozen: Option<MapEpoch>,
    pub effects: Vec<Effect>,
}

impl<'v, V: View> Txn<'v, V> {
    /// Begins a batch; `state` is `None` before the shard's first entry.
    pub fn new(
        view: &'v V,
        shard: ShardId,
        state: Option<ShardState>,
        slots: Slots,
        locks: Arc<IntentLocks>,
    ) -> Txn<'v, V> {
        Txn {
            view,
            shard,
            fresh: state.is_none(),
            state: state.unwrap_or(ShardState::EMPTY),
            level: FeatureLevel::FIRST,
            now: Timestamp::default(),
            staged: BTreeMap::new(),
            inodes: BTreeMap::new(),
            counters: BTreeMap::new(),
            usages: BTreeMap::new(),
            snapshot_usages: BTreeMap::new(),
            slots,
            locks,
            snapshots: Arc::default(),
            changed: Vec::new(),
            projects: Arc::default(),
            accounts: BTreeMap::new(),
            quotas_left: Vec::new(),
            is_behind: false,
            remote: RemoteFacts::default(),
            client: SessionId::LEADER,
            keeps_orphans: false,
            holds_segments: false,
            detached_count: 0,
            frozen: None,
            sessions: sessions::Cache::default(),
            effects: Vec::new(),
        }
    }

    /// Sets the list of snapshots that the batch starts with.
    pub fn with_snapshots(self, snapshots: Arc<Snapshots>) -> Self {
        Txn { snapshots, ..self }
    }

    /// Sets the feature level that the batch starts with.
    pub fn with_level(self, level: FeatureLevel) -> Self {
        Txn { level, ..self }
    }

    /// The feature level by which commands are applied. A new rule must depend on it.
    pub fn level(&self) -> FeatureLevel {
        self.level
    }

    /// Raises the shard to an entry's level.
    pub fn raise_level(&mut self, level: FeatureLevel) {
        if level > self.level {
            self.level = level;
            self.staged.insert(level::key(self.shard), Some(level::encode(level)));
        }
    }

    /// Advances time and generation to an entry's stamps. Returns whether it is the shard's first
    /// entry.
    pub fn begin_entry(&mut self, time: Timestamp, generation: Generation) -> bool {
        self.state.time = self.state.time.max(time);
        self.is_behind = !self.advance_generation(generation);
        self.now = self.state.time;
        std::mem::take(&mut self.fresh)
    }

    /// Sets the shard's time back. Only a command does this, never an entry's stamp: logs without
    /// that command must replay to the state that other replicas already have.
    pub fn rewind_time(&mut self, time: Timestamp) {
        self.state.time = self.state.time.min(time);
        self.now = self.state.time;
    }

    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Whether the shard owns a slot.
    pub fn owns(&self, slot: SlotId) -> bool {
        self.slots.has(slot)
    }

    /// The locks of cross-shard changes.
    pub fn locks(&self) -> &IntentLocks {
        &self.locks
    }

    pub fn locks_mut(&mut self) -> &mut IntentLocks {
        Arc::make_mut(&mut self.locks)
    }

    /// The slots that the shard owns.
    pub fn slots(&self) -> &Slots {
        &self.slots
    }

    /// Replaces the shard's slots.
    pub fn set_slots(&mut self, slots: Slots) {
        self.staged.insert(slots::key(self.shard), Some(slots.encode()));
        self.slots = slots;
    }

    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// Overrides the time, for a change that a client has made earlier.
    pub fn set_now(&mut self, now: Timestamp) {
        self.now = now;
    }

    pub fn generation(&self) -> Generation {
        self.state.generation
    }

    pub fn effect(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    /// A record's value.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        match self.staged.get(key) {
            Some(staged) => Ok(staged.clone()),
            None => Ok(self.view.get(key)?),
        }
    }

    pub fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.save_before_change(&key);
        self.staged.insert(key, Some(value));
    }

    pub fn delete(&mut self, key: Vec<u8>) {
        self.save_before_change(&key);
        self.staged.insert(key, None);
    }

    /// Up to `limit` records of `[from, to)`, parsed in key order. Not for inodes, counters and
    /// sessions.
    pub fn scan<T>(
        &self,
        from: &[u8],
        to: &[u8],
        limit: usize,
        parse: impl Fn(&[u8], &[u8]) -> Result<T, Corrupt>,
    ) -> Result<Vec<T>, EngineError> {
        let (mut found, mut damage) = (Vec::new(), None);
        if limit > 0 {
            View::scan(self, from, to, &mut |key, value| {
                match parse(key, value) {
                    Ok(item) => found.push(item),
                    Err(error) => damage = Some(error),
                }
                let has_ended = damage.is_some() || found.len() >= limit;
                if has_ended { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
        }
        damage.map_or(Ok(found), |error| Err(error.into()))
    }

    /// An inode, if it exists.
    pub fn inode(&mut self, id: InodeId) -> Result<Option<&Inode>, EngineError> {
        self.load(id).map(|cached| cached.inode.as_ref())
    }

    /// The fixed part of an inode, if it exists.
    pub fn head(&mut self, id: InodeId) -> Result<Option<Head>, EngineError> {
        self.inode(id).map(|inode| inode.map(|inode| inode.head))
    }

    /// Marks an existing inode as changed and returns it. Only [`Txn::allocate`] may change
    /// `allocated`.
    pub fn inode_mut(&mut self, id: InodeId) -> Result<&mut Inode, EngineError> {
        if self.needs_history() {
            self.save_inode(id)?;
        }
        let birth = self.generation();
        let cached = self.load(id)?;
        cached.dirty = true;
        let inode =
            cached.inode.as_mut().ok_or_else(|| Corrupt(format!("inode {id} is referred to and does not exist")))?;
        inode.head.birth = birth;
        Ok(inode)
    }

    /// Changes the bytes that a file occupies.
    pub fn allocate(&mut self, id: InodeId, more: u64, less: u64) -> Result<(), EngineError> {
        let wrong = || Corrupt(format!("inode {id} occupies less than the extents it loses"));
        let head = &mut self.inode_mut(id)?.head;
        head.allocated = (head.allocated + more).checked_sub(less).ok_or_else(wrong)?;
        let project = head.project;
        self.book(project, id, Amount::bytes(more).into())?;
        self.book(project, id, -Balance::from(Amount::bytes(less)))?;
        self.state.bytes = (self.state.bytes + more).checked_sub(less).ok_or_else(wrong)?;
        let usage = self.usage(id.slot())?;
        usage.bytes = (usage.bytes + more).checked_sub(less).ok_or_else(wrong)?;
        Ok(())
    }

    /// Adds a new inode, which occupies nothing yet.
    pub fn insert(&mut self, id: InodeId, inode: Inode) -> Result<(), EngineError> {
        self.book(inode.head.project, id, inode.head.charge().into())?;
        self.state.inodes += 1;
        self.usage(id.slot())?.inodes += 1;
        self.inodes.insert(id, CachedInode { inode: Some(inode), dirty: true });
        Ok(())
    }

    /// Removes an inode, whose extents, xattrs and names are gone.
    pub fn remove(&mut self, id: InodeId) -> Result<(), EngineError> {
        let head = self.inode_mut(id)?.head;
        self.allocate(id, 0, head.allocated)?;
        self.book(head.project, id, -Balance::from(Amount::inodes(head.charge().inodes)))?;
        self.count_removed_inode(id)?;
        if self.level >= FeatureLevel::NOTES && self.get(&note::key(id))?.is_some() {
            self.delete(note::key(id));
        }
        if head.is_damaged() {
            let prefix = if head.is_dir() { damage_mark::prefix(id) } else { damage::key(id) };
            for key in self.scan(&prefix, &after(&prefix), usize::MAX, |key, _| Ok(key.to_vec()))? {
                self.delete(key);
            }
        }
        let wrong = || Corrupt("there are more inodes than the total".into());
        self.state.inodes = self.state.inodes.checked_sub(1).ok_or_else(wrong)?;
        let usage = self.usage(id.slot())?;
        usage.inodes = usage.inodes.checked_sub(1).ok_or_else(wrong)?;
        self.inodes.insert(id, CachedInode { inode: None, dirty: true });
        Ok(())
    }

    fn load(&mut self, id: InodeId) -> Result<&mut CachedInode, EngineError> {
        use std::collections::btree_map::Entry;
        match self.inodes.entry(id) {
            Entry::Occupied(entry) => Ok(entry.into_mut()),
            Entry::Vacant(entry) => {
                let inode = self.view.get(&inode::key(id))?.map(|value| Inode::decode(&value)).transpose()?;
                Ok(entry.insert(CachedInode { inode, dirty: false }))
            }
        }
    }

    /// The first slot in `first..=last` that has records.
    pub fn next_slot(&self, first: SlotId, last: SlotId) -> Result<Option<SlotId>, EngineError> {
        let mut found = self.usages.range(first..=last).next().map(|(slot, _)| *slot);
        self.view.scan(&first.0.to_be_bytes(), &(last.0 + 1).to_be_bytes(), &mut |key, _| {
            let stored = key.first_chunk().map(|slot| SlotId(u32::from_be_bytes(*slot)));
            found = found.into_iter().chain(stored).min();
            ControlFlow::Break(())
        })?;
        Ok(found)
    }

    /// Subtracts a slot's usage from the shard's totals, and returns that usage.
    pub fn subtract_usage(&mut self, slot: SlotId) -> Result<SlotUsage, EngineError> {
        let was_changed = self.usages.contains_key(&slot);
        let usage = *self.usage(slot)?;
        // Whether a slot without inodes gets here depends on the batch, so it must get no record.
        if !was_changed && self.level >= FeatureLevel::ELASTICITY {
            self.usages.remove(&slot);
        }
        let wrong = || Corrupt(format!("slot {slot} has a higher usage than its shard"));
        self.state.inodes = self.state.inodes.checked_sub(usage.inodes).ok_or_else(wrong)?;
        self.state.bytes = self.state.bytes.checked_sub(usage.bytes).ok_or_else(wrong)?;
        Ok(usage)
    }

    /// Clocks and totals.
    pub fn state(&self) -> ShardState {
        self.state
    }

    /// A slot's usage, to be changed.
    fn usage(&mut self, slot: SlotId) -> Result<&mut SlotUsage, EngineError> {
        use std::collections::btree_map::Entry;
        match self.usages.entry(slot) {
            Entry::Occupied(entry) => Ok(entry.into_mut()),
            Entry::Vacant(entry) => {
                let stored = self.view.get(&usage::key(slot))?.map(|value| SlotUsage::decode(&value)).transpose()?;
                Ok(entry.insert(stored.unwrap_or_default()))
            }
        }
    }

    /// Records that a slot without inodes lacks no link.
    pub fn begin_slot(&mut self, slot: SlotId) {
        if self.level >= FeatureLevel::REACH {
            self.put(slot_link::complete_key(slot), slot_link::encode());
        }
    }

    /// Records where a directory leads, if that is another slot.
    pub fn link_slots(&mut self, directory: InodeId, link: SlotLink) {
        if directory.slot() != link.slot && self.level >= FeatureLevel::REACH {
            self.put(slot_link::key(directory.slot(), link), slot_link::encode());
        }
    }

    /// The next inode id of a slot, or `None` when the slot has given out all.
    pub fn next_inode(&mut self, slot: SlotId) -> Result<Option<InodeId>, EngineError> {
        self.next_inodes(slot, 1)
    }

    /// Allocates `count` consecutive ids and returns the first.
    pub fn next_inodes(&mut self, slot: SlotId, count: u32) -> Result<Option<InodeId>, EngineError> {
        if !self.counters.contains_key(&slot) {
            let stored = self.view.get(&counter::key(slot))?;
            // The root has no id from the counter, so its slot may have entries already.
            if stored.is_none() && slot != InodeId::ROOT.slot() {
                self.begin_slot(slot);
            }
            let next = stored.map_or(Ok(counter::first(slot)), |value| counter::decode(&value))?;
            self.counters.insert(slot, Counter { next, dirty: false });
        }
        let counter = self.counters.get_mut(&slot).expect("it was just inserted");
        let end = counter.next + u64::from(count);
        if (end - 1) >> InodeId::SEQUENCE_BITS != 0 {
            return Ok(None);
        }
        let id = InodeId::new(slot, counter.next);
        *counter = Counter { next: end, dirty: true };
        Ok(Some(id))
    }

    /// Everything staged as one batch in key order.
    pub fn finish(mut self) -> Result<FinishedBatch, EngineError> {
        self.stage_sessions();
        self.stage_accounts();
        self.save_pending_versions()?;
        let mut staged = std::mem::take(&mut self.staged);
        for (id, cached) in std::mem::take(&mut self.inodes).into_iter().filter(|(_, cached)| cached.dirty) {
            staged.insert(inode::key(id), cached.inode.map(|inode| inode.encode()));
        }
        for (slot, counter) in std::mem::take(&mut self.counters).into_iter().filter(|(_, counter)| counter.dirty) {
            staged.insert(counter::key(slot), Some(counter::encode(counter.next)));
        }
        for (slot, usage) in std::mem::take(&mut self.usages) {
            staged.insert(usage::key(slot), Some(usage.encode()));
        }
        for (slot, usage) in std::mem::take(&mut self.snapshot_usages) {
            staged.insert(usage::snapshot_usage_key(slot), (usage != SlotUsage::default()).then(|| usage.encode()));
        }
        let state = (!self.fresh).then_some(self.state);
        if let Some(state) = &state {
            staged.insert(shard::state_key(self.shard), Some(state.encode()));
        }
        let mut batch = Batch::default();
        for (key, value) in staged {
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        let Txn { level, slots, locks, snapshots, projects, detached_count, frozen, effects, .. } = self;
        Ok(FinishedBatch { batch, state, level, slots, locks, snapshots, projects, detached_count, frozen, effects })
    }
}

#[cfg(test)]
#[path = "txn/txn_test.rs"]
mod tests;
