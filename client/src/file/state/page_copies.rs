//! The copies that a client keeps of mapped pages, as their bases.
//!
//! Invariant: the copies take at most two shares of the budget, apart from those whose pages the
//! kernel has yet to drop.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use pando_types::{FileRange, InodeId};
use parking_lot::Mutex;

use crate::memory::budget::{Budget, MemoryGrant, Purpose};

/// The budget divided by this is one share.
const SHARES: u64 = 8;
/// What the records of a copy cost.
const RECORD_BYTES: u64 = 256;
/// The most that the bases of all files take of the mount's saved state, which has 2 GiB.
const SAVED_BYTES_MAX: u64 = 128 << 20;

/// The bytes of some pages, from `offset` on.
pub(crate) struct PageCopy {
    pub(crate) inode: InodeId,
    pub(crate) offset: u64,
    bytes: Vec<u8>,
    /// Set if the copy counts in the first share.
    owner: Option<Arc<PageCopies>>,
    _grant: Option<MemoryGrant>,
}

pub(crate) struct PageCopies {
    budget: Arc<Budget>,
    /// The bytes in the first share, whose copies last as long as their pages.
    lasting_bytes: AtomicU64,
    /// The second share, with the oldest copy first.
    evictable: Mutex<VecDeque<(u64, Weak<PageCopy>)>>,
    evictable_bytes: AtomicU64,
    saved_bytes: Arc<AtomicU64>,
}

/// Counts the record of a base until it is dropped.
pub(crate) struct SavedRoom {
    bytes: u64,
    total: Arc<AtomicU64>,
}

impl Drop for SavedRoom {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

fn weight(bytes: &[u8]) -> u64 {
    bytes.len() as u64 + RECORD_BYTES
}

impl PageCopy {
    pub(crate) fn range(&self) -> FileRange {
        FileRange { offset: self.offset, length: self.bytes.len() as u64 }
    }

    pub(crate) fn bytes_of(&self, range: FileRange) -> &[u8] {
        &self.bytes[(range.offset - self.offset) as usize..][..range.length as usize]
    }
}

impl Drop for PageCopy {
    fn drop(&mut self) {
        if let Some(owner) = &self.owner {
            owner.lasting_bytes.fetch_sub(weight(&self.bytes), Ordering::Relaxed);
        }
    }
}

impl PageCopies {
    pub(crate) fn new(budget: Arc<Budget>) -> Arc<PageCopies> {
        Arc::new(PageCopies {
            budget,
            lasting_bytes: 0.into(),
            evictable: Mutex::default(),
            evictable_bytes: 0.into(),
            saved_bytes: Arc::default(),
        })
    }

    /// Room for the record of a base with this many copied bytes.
    pub(super) fn take_room_to_save(&self, copied_bytes: u64) -> Option<SavedRoom> {
        let room = SavedRoom { bytes: copied_bytes + RECORD_BYTES, total: self.saved_bytes.clone() };
        let before = self.saved_bytes.fetch_add(room.bytes, Ordering::Relaxed);
        // Copies leave half to the other bases, of which each record covers far more pages.
        let limit = if copied_bytes > 0 { SAVED_BYTES_MAX / 2 } else { SAVED_BYTES_MAX };
        (before + room.bytes <= limit).then_some(room)
    }

    fn share(&self) -> u64 {
        self.budget.limit() / SHARES
    }

    /// A copy that only saves reading a segment, if there is room.
    pub(crate) fn try_copy(self: &Arc<Self>, inode: InodeId, offset: u64, bytes: &[u8]) -> Option<Arc<PageCopy>> {
        if self.lasting_bytes.load(Ordering::Relaxed) + weight(bytes) > self.share() {
            return None;
        }
        let grant = self.budget.try_take(Purpose::Buffer, weight(bytes))?;
        self.lasting_bytes.fetch_add(weight(bytes), Ordering::Relaxed);
        let owner = Some(self.clone());
        Some(Arc::new(PageCopy { inode, offset, bytes: bytes.to_vec(), owner, _grant: Some(grant) }))
    }

    /// A copy of bytes that no segment keeps. It may push out earlier ones.
    pub(crate) fn copy(self: &Arc<Self>, inode: InodeId, offset: u64, bytes: &[u8]) -> Arc<PageCopy> {
        self.try_copy(inode, offset, bytes).unwrap_or_else(|| {
            let grant = self.budget.try_take(Purpose::Buffer, weight(bytes));
            let copy = Arc::new(PageCopy { inode, offset, bytes: bytes.to_vec(), owner: None, _grant: grant });
            self.evictable_bytes.fetch_add(weight(bytes), Ordering::Relaxed);
            self.evictable.lock().push_back((weight(bytes), Arc::downgrade(&copy)));
            copy
        })
    }

    /// The copies that are pushed out. Each is needed until the kernel has dropped its pages.
    pub(crate) fn evict(&self) -> Vec<Arc<PageCopy>> {
        let is_over = |bytes: u64| bytes > 0 && bytes > self.share();
        let mut evicted = Vec::new();
        while is_over(self.evictable_bytes.load(Ordering::Relaxed))
            && let Some((weight, copy)) = self.evictable.lock().pop_front()
        {
            self.evictable_bytes.fetch_sub(weight, Ordering::Relaxed);
            evicted.extend(copy.upgrade());
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_beyond_two_shares_push_out_the_oldest_of_the_second() {
        let page = [0; 4096];
        let copies = PageCopies::new(Budget::new(SHARES * 2 * weight(&page), 0));
        let kept = Vec::from_iter((0..5).map(|offset| copies.copy(InodeId(7), offset, &page)));
        assert_eq!(Vec::from_iter(copies.evict().iter().map(|copy| copy.offset)), [2]);
        assert!(copies.try_copy(InodeId(7), 0, &page).is_none());
        drop(kept);
        assert!(copies.try_copy(InodeId(7), 0, &page).is_some());
    }
}
