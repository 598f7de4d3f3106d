//! The files that other clients may be changing under write leases, as answers have said.
//!
//! Invariant: a file stays listed until its leader has said that nobody else writes it, or all
//! caches are dropped. So a cached answer about it is never used without asking.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};

use ahash::RandomState;
use pando_types::InodeId;
use parking_lot::Mutex;

use super::Moment;

/// The most files listed, at about 40 bytes each.
const FILES_MAX: usize = 64 << 10;

#[derive(Default)]
pub(super) struct WrittenFiles {
    files: Mutex<HashMap<InodeId, WrittenFile, RandomState>>,
    /// Spares a client that has never met another writer the lock.
    has_any: AtomicBool,
}

struct WrittenFile {
    is_written: bool,
    /// An answer to an earlier request may still be from a time when it was written.
    changed: Moment,
}

impl WrittenFiles {
    /// Returns false if the list was full, and has forgotten its files.
    pub(super) fn add(&self, inodes: &[InodeId], now: Moment) -> bool {
        let mut files = self.files.lock();
        self.has_any.store(true, Ordering::Release);
        let mut is_complete = true;
        if files.len() + inodes.len() > FILES_MAX {
            files.retain(|_, file| file.is_written);
            is_complete = files.len() + inodes.len() <= FILES_MAX / 2;
            files.retain(|_, _| is_complete);
        }
        files.extend(inodes.iter().map(|inode| (*inode, WrittenFile { is_written: true, changed: now })));
        is_complete
    }

    /// Takes the answer to a request of the moment `sent` that nobody else writes the file.
    pub(super) fn remove(&self, inode: InodeId, sent: Moment, now: impl FnOnce() -> Moment) {
        if let Some(file) = self.files.lock().get_mut(&inode).filter(|file| file.is_written && file.changed <= sent) {
            *file = WrittenFile { is_written: false, changed: now() };
        }
    }

    pub(super) fn contains(&self, inode: InodeId, since: Moment) -> bool {
        self.has_any.load(Ordering::Acquire)
            && self.files.lock().get(&inode).is_some_and(|file| file.is_written || file.changed > since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_answer_ends_a_listing_and_only_for_later_requests() {
        let written = WrittenFiles::default();
        let file = InodeId(7);
        written.add(&[file], Moment(5));
        written.remove(file, Moment(4), || Moment(6));
        assert!(written.contains(file, Moment(9)));
        written.remove(file, Moment(5), || Moment(7));
        assert!(written.contains(file, Moment(6)));
        assert!(!written.contains(file, Moment(7)));
    }
}
