//! Copy-on-write for snapshots: saves the old version of a record before it changes.
//!
//! Creating a snapshot copies nothing. Afterwards each record is copied at its first change in a
//! generation.
//! Not here: reading history (`read/snapshot_view.rs`) and finding unneeded history
//! (`read/history.rs`).
//! Invariant: the saved versions do not depend on how entries are batched.

use std::sync::Arc;

use pando_types::{Generation, InodeId, SlotId, Snapshots};

use super::Txn;
use crate::error::EngineError;
use crate::keys::usage::{self, SlotUsage};
use crate::keys::{history, inode, snapshots};
use crate::kv::View;

/// A changed record whose old value is read later, together with the others.
pub(super) struct PendingVersion {
    key: Vec<u8>,
    /// The generation of the change.
    changed: Generation,
    /// The list of snapshots at the time of the change.
    snapshots: Arc<Snapshots>,
}

impl<V: View> Txn<'_, V> {
    /// The shard's copy of the list of snapshots.
    pub fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    pub fn set_snapshots(&mut self, snapshots: Snapshots) {
        self.staged.insert(snapshots::key(self.shard), Some(snapshots::encode(&snapshots)));
        self.snapshots = Arc::new(snapshots);
    }

    /// Advances to at least this generation. Returns false if a prepared cross-shard change
    /// prevents that: its steps must run in the reported generation, or a snapshot would show half
    /// of it.
    pub fn advance_generation(&mut self, generation: Generation) -> bool {
        let generation = generation.min(Generation::LAST);
        let may_rise = generation <= self.state.generation || self.locks.holding_generation().next().is_none();
        if may_rise {
            self.state.generation = self.state.generation.max(generation);
        }
        may_rise
    }

    /// Saves an old value if a snapshot may need it, and returns whether it did. `lost_bytes` are
    /// the bytes that live files lose by the change.
    pub fn save_version(&mut self, key: &[u8], value: &[u8], lost_bytes: u64) -> Result<bool, EngineError> {
        let (changed, snapshots) = (self.generation(), self.snapshots.clone());
        let is_kept = self.save_version_at(key, value, lost_bytes, changed, &snapshots);
        if is_kept && lost_bytes > 0 {
            let slot = key.first_chunk().map_or(SlotId(0), |slot| SlotId(u32::from_be_bytes(*slot)));
            self.snapshot_usage_mut(slot)?.bytes += lost_bytes;
        }
        Ok(is_kept)
    }

    /// A slot's snapshot-only usage, to be changed.
    pub fn snapshot_usage_mut(&mut self, slot: SlotId) -> Result<&mut SlotUsage, EngineError> {
        use std::collections::btree_map::Entry;
        match self.snapshot_usages.entry(slot) {
            Entry::Occupied(entry) => Ok(entry.into_mut()),
            Entry::Vacant(entry) => {
                let stored = self
                    .view
                    .get(&usage::snapshot_usage_key(slot))?
                    .map(|value| SlotUsage::decode(&value))
                    .transpose()?;
                Ok(entry.insert(stored.unwrap_or_default()))
            }
        }
    }

    /// Counts an inode that is being removed as snapshot-only if it has history.
    pub(super) fn count_removed_inode(&mut self, id: InodeId) -> Result<(), EngineError> {
        if self.generation() > Generation::FIRST && self.has_history(id)? {
            self.snapshot_usage_mut(id.slot())?.inodes += 1;
        }
        Ok(())
    }

    /// Whether an old version of the inode exists.
    pub fn has_history(&self, id: InodeId) -> Result<bool, EngineError> {
        let (from, to) = history::since(&inode::key(id), Generation(0));
        Ok(!self.scan(&from, &to, 1, |_, _| Ok(()))?.is_empty())
    }

    fn save_version_at(
        &mut self,
        key: &[u8],
        value: &[u8],
        lost: u64,
        changed: Generation,
        snapshots: &Snapshots,
    ) -> bool {
        let is_covered = snapshots.cover(history::birth(key, value), changed);
        if is_covered {
            let last = Generation(changed.0 - 1);
            self.staged.insert(history::key(key, last), Some(history::encode(value, lost)));
            self.staged.insert(history::index_key(key, last), Some(history::index_value()));
        }
        is_covered
    }

    /// Whether changes may need history at all.
    pub fn needs_history(&self) -> bool {
        !self.snapshots.need_no_history(self.state.generation)
    }

    /// Call before a record changes. Inodes and extents are saved by the code that changes them.
    pub(super) fn save_before_change(&mut self, key: &[u8]) {
        if !self.needs_history()
            || !history::is_versioned(key)
            || inode::is_key(key)
            || crate::keys::extent::is_key(key)
        {
            return;
        }
        match self.staged.get(key) {
            Some(None) => {}
            Some(Some(value)) => {
                let value = value.clone();
                let (changed, snapshots) = (self.generation(), self.snapshots.clone());
                self.save_version_at(key, &value, 0, changed, &snapshots);
            }
            None => {
                let (changed, snapshots) = (self.generation(), self.snapshots.clone());
                self.changed.push(PendingVersion { key: key.to_vec(), changed, snapshots });
            }
        }
    }

    /// Call before an inode changes.
    pub(super) fn save_inode(&mut self, id: InodeId) -> Result<(), EngineError> {
        let now = self.generation();
        let before = self.load(id)?.inode.as_ref().filter(|inode| inode.head.birth < now).map(|inode| inode.encode());
        if let Some(value) = before {
            self.save_version(&inode::key(id), &value, 0)?;
        }
        Ok(())
    }

    /// Reads and saves the old values of the records in `changed`.
    pub fn save_pending_versions(&mut self) -> Result<(), EngineError> {
        let changed = std::mem::take(&mut self.changed);
        let keys: Vec<Vec<u8>> = changed.iter().map(|record| record.key.clone()).collect();
        for (record, value) in changed.iter().zip(self.view.multi_get(&keys)?) {
            if let Some(value) = value {
                self.save_version_at(&record.key, &value, 0, record.changed, &record.snapshots);
            }
        }
        Ok(())
    }
}
