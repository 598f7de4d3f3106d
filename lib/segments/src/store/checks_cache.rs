//! The checksums of the most recently used segments. Its shards have a lock each.
//!
//! Invariant: each shard stays within its part of the limit.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use pando_types::SegmentId;
use pando_types::limits::FOOTER_CACHE_BYTES;
use parking_lot::{Mutex, MutexGuard};

use crate::format::Checks;

const SHARDS: usize = 16;

#[derive(Debug)]
pub(crate) struct ChecksCache {
    shards: [Mutex<CacheShard>; SHARDS],
    limit_bytes: AtomicUsize,
}

impl Default for ChecksCache {
    fn default() -> ChecksCache {
        ChecksCache { shards: Default::default(), limit_bytes: AtomicUsize::new(FOOTER_CACHE_BYTES) }
    }
}

impl ChecksCache {
    pub(crate) fn set_limit(&self, bytes: usize) {
        self.limit_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(super) fn find(&self, id: SegmentId) -> Option<Arc<Checks>> {
        self.shard(id).find(id)
    }

    pub(super) fn insert(&self, id: SegmentId, checks: Arc<Checks>) {
        self.shard(id).insert(id, checks, self.limit_bytes.load(Ordering::Relaxed) / SHARDS);
    }

    pub(super) fn remove(&self, id: SegmentId) {
        self.shard(id).remove(id);
    }

    fn shard(&self, id: SegmentId) -> MutexGuard<'_, CacheShard> {
        self.shards[id.session.0.wrapping_add(id.sequence) as usize % SHARDS].lock()
    }
}

#[derive(Debug, Default)]
struct CacheShard {
    entries: HashMap<SegmentId, (Arc<Checks>, u64)>,
    /// The segments by their last use, oldest first.
    order: BTreeMap<u64, SegmentId>,
    uses: u64,
    bytes: usize,
}

/// The approximate memory for one entry in both maps.
const ENTRY_BYTES: usize = 96;

impl CacheShard {
    fn find(&mut self, id: SegmentId) -> Option<Arc<Checks>> {
        let (checks, used) = self.entries.get_mut(&id)?;
        self.order.remove(used);
        self.uses += 1;
        *used = self.uses;
        self.order.insert(self.uses, id);
        Some(Arc::clone(checks))
    }

    fn insert(&mut self, id: SegmentId, checks: Arc<Checks>, limit_bytes: usize) {
        self.remove(id);
        self.uses += 1;
        self.bytes += checks.memory_bytes() + ENTRY_BYTES;
        self.entries.insert(id, (checks, self.uses));
        self.order.insert(self.uses, id);
        while self.bytes > limit_bytes {
            let Some((_, oldest)) = self.order.first_key_value() else { break };
            self.remove(*oldest);
        }
    }

    fn remove(&mut self, id: SegmentId) {
        if let Some((checks, used)) = self.entries.remove(&id) {
            self.order.remove(&used);
            self.bytes -= checks.memory_bytes() + ENTRY_BYTES;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pando_types::SessionId;

    fn checks(blocks: usize) -> Arc<Checks> {
        Arc::new(Checks { data_length: 0, owner_count: 0, owners_crc: 0, crcs: vec![0; blocks].into() })
    }

    #[test]
    fn the_cache_is_bounded_and_forgets_the_oldest() {
        let id = |sequence| SegmentId { session: SessionId(1), sequence };
        let one = checks(256).memory_bytes() + ENTRY_BYTES;
        let mut cache = CacheShard::default();
        for sequence in 0..3 {
            cache.insert(id(sequence), checks(256), 3 * one);
        }
        assert!(cache.find(id(0)).is_some(), "all three fit");
        cache.insert(id(3), checks(256), 3 * one);
        assert!(cache.find(id(1)).is_none(), "the least recently used entry is evicted");
        assert!(cache.find(id(0)).is_some() && cache.find(id(2)).is_some() && cache.find(id(3)).is_some());
        cache.insert(id(3), checks(0), 3 * one);
        assert_eq!(cache.bytes, 2 * one + checks(0).memory_bytes() + ENTRY_BYTES);
        for sequence in 0..4 {
            cache.remove(id(sequence));
        }
        assert_eq!((cache.bytes, cache.entries.len(), cache.order.len()), (0, 0, 0));
    }
}
