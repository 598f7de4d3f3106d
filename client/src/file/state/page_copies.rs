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

/// The bytes of some pages, from `offset` on.
pub(crate) struct PageCopy {
    pub(crate) inode: InodeId,
    pub(crate) offset: u64,
    pub(crate) bytes: Vec<u8>,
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
}

fn weight(bytes: &[u8]) -> u64 {
    bytes.len() as u64 + RECORD_BYTES
}

impl PageCopy {
    pub(crate) fn range(&self) -> FileRange {
        FileRange { offset: self.offset, length: self.bytes.len() as u64 }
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
        Arc::new(PageCopies { budget, lasting_bytes: 0.into(), evictable: Mutex::default(), evictable_bytes: 0.into() })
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
