//! What a mount saves of each inode that the kernel knows, and how a successor gets it back.
//!
//! There may be millions. A successor only sorts their records before it serves. It restores each
//! at its first use, and the rest in the background.
//! Invariant: an inherited inode is either in the table or unrestored, until the kernel forgets it.

use std::sync::atomic::{AtomicUsize, Ordering};

use nix::time::{ClockId, clock_gettime};
use pando_client::Moment;
use pando_client::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_types::limits::LEASE_MS;
use pando_types::{FileKind, FsError, InodeId};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use super::{Directory, InodeSummary, Inodes, KernelInode};

/// A TTL begins only when the calling thread runs again, which may be this much after the reply.
const REPLY_DELAY_MAX_S: u32 = 10;
/// The inodes that are restored in the background while a request waits: about 0.1 ms.
const RESTORE_BATCH: usize = 256;

/// A reading of the clock by which the kernel's TTLs end.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct KernelSecond(u32);

impl KernelSecond {
    fn now() -> KernelSecond {
        KernelSecond(clock_gettime(ClockId::CLOCK_MONOTONIC_COARSE).expect("Linux has this clock").tv_sec() as u32)
    }
}

#[derive(Serialize, Deserialize)]
struct SavedInode {
    inode: InodeId,
    lookups: u64,
    parent: Option<InodeId>,
    directory: Option<Box<Directory>>,
    cached_until: KernelSecond,
}

impl Saved for SavedInode {
    const KIND: StateKind = StateKind::Inode;
}

/// The inodes that the kernel has learned from earlier processes of the mount, in order.
#[derive(Default)]
pub struct InheritedInodes(Vec<InheritedInode>);

struct InheritedInode {
    inode: InodeId,
    /// It moves to the table when the inode is restored.
    record: StateRecord,
}

impl InheritedInodes {
    /// Passes those to `found_cached` whose attributes the kernel may still have under a lease.
    pub fn take(state: &MountState, found_cached: impl FnOnce(Vec<InodeId>)) -> Result<InheritedInodes, FsError> {
        let now = KernelSecond::now();
        let records = state.inherit_unread(SavedInode::KIND);
        let mut inodes = Vec::with_capacity(records.len());
        let mut cached = Vec::new();
        for record in records {
            let SavedInode { inode, cached_until, .. } = record.read()?;
            if now < cached_until {
                cached.push(inode);
            }
            inodes.push(InheritedInode { inode, record });
        }
        found_cached(cached);
        inodes.sort_unstable_by_key(|inherited| inherited.inode);
        Ok(InheritedInodes(inodes))
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = InodeId> {
        self.0.iter().map(|inherited| inherited.inode)
    }
}

/// The inherited inodes that are not in the table yet.
#[derive(Default)]
pub(super) struct UnrestoredInodes {
    inodes: Mutex<Vec<InheritedInode>>,
    count: AtomicUsize,
}

impl UnrestoredInodes {
    pub(super) fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }
}

impl KernelInode {
    pub(super) fn save(&mut self, state: &MountState, inode: InodeId) {
        state.save(&mut self.saved, || SavedInode {
            inode,
            lookups: self.lookups,
            parent: self.summary.parent.map(|(parent, _)| parent),
            directory: self.directory.clone(),
            cached_until: self.cached_until,
        });
    }

    /// Call it before the kernel is sent attributes under a lease.
    pub(super) fn save_as_cached(&mut self, state: &MountState, inode: InodeId) {
        let until = KernelSecond(KernelSecond::now().0 + LEASE_MS.div_ceil(1000) as u32 + REPLY_DELAY_MAX_S);
        if until > self.cached_until {
            self.cached_until = until;
            self.save(state, inode);
        }
    }
}

impl Inodes {
    /// Runs `drop_attributes`, and saves that a successor need not. Its notification would make the
    /// kernel ignore the reply with another mount's change.
    pub(crate) fn uncache(&self, inode: InodeId, drop_attributes: impl FnOnce()) {
        // Locked first, so that no cacheable reply comes between the two.
        let record = self.record_mut(inode);
        drop_attributes();
        if let Some(mut record) = record.filter(|record| record.cached_until != KernelSecond::default()) {
            record.cached_until = KernelSecond::default();
            record.save(&self.state, inode);
        }
    }

    /// False if the kernel was sent no cacheable attributes since they were last dropped.
    pub(crate) fn may_be_cached(&self, inode: InodeId) -> bool {
        self.record(inode).is_none_or(|record| record.cached_until != KernelSecond::default())
    }

    /// Takes the inodes of a predecessor. No lease covers them.
    pub(crate) fn inherit(&self, InheritedInodes(inodes): InheritedInodes) {
        self.unrestored.count.store(inodes.len(), Ordering::Release);
        *self.unrestored.inodes.lock() = inodes;
        // The table has a root from its start, which must not count twice.
        self.restore(self.root);
    }

    /// Call it before each use of the table, without holding one of its records.
    pub(super) fn restore(&self, inode: InodeId) {
        if self.unrestored.count() == 0 {
            return;
        }
        let mut inodes = self.unrestored.inodes.lock();
        if let Ok(at) = inodes.binary_search_by_key(&inode, |inherited| inherited.inode) {
            self.move_to_table(std::mem::take(&mut inodes[at].record));
        }
    }

    /// Blocks its thread, but lets requests restore their inodes in between.
    pub(crate) fn restore_all(&self) {
        let mut inodes = self.unrestored.inodes.lock();
        while let Some(inherited) = inodes.pop() {
            self.move_to_table(inherited.record);
            if inodes.len().is_multiple_of(RESTORE_BATCH) {
                MutexGuard::bump(&mut inodes);
            }
        }
        inodes.shrink_to_fit();
        debug_assert_eq!(self.unrestored.count(), 0, "each inode is restored once");
    }

    fn move_to_table(&self, saved: StateRecord) {
        if !saved.exists() {
            return;
        }
        let SavedInode { inode, lookups, parent, directory, .. } = saved.read().expect("it was read at the take-over");
        let kind = if directory.is_some() { FileKind::Directory } else { FileKind::File };
        let parent = parent.map(|parent| (parent, Moment::FIRST));
        let summary = InodeSummary { kind, nlink: 0, setgid: None, parent };
        self.table.insert(inode, KernelInode { summary, directory, saved, ..KernelInode::new(lookups) });
        // Last, because a thread that sees no unrestored inodes takes no lock.
        self.unrestored.count.fetch_sub(1, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use pando_types::FileName;

    use super::*;
    use crate::inodes::tests::file_attr;

    fn looked_up(numbers: &[u64]) -> Inodes {
        let inodes = Inodes::new(InodeId::ROOT, MountState::create().unwrap());
        let name = FileName::new(&b"f"[..]).unwrap();
        for number in numbers {
            inodes.count_lookup(&file_attr(*number), Some((InodeId(5), &name)), Moment::FIRST);
        }
        inodes
    }

    fn successor(inodes: &Inodes, found_cached: impl FnOnce(Vec<InodeId>)) -> Inodes {
        let state = MountState::open(inodes.state.file().unwrap().try_clone().unwrap()).unwrap();
        let next = Inodes::new(InodeId::ROOT, state.clone());
        next.inherit(InheritedInodes::take(&state, found_cached).unwrap());
        next
    }

    #[test]
    fn inherited_inode_is_restored_at_its_first_use_and_only_once() {
        let first = looked_up(&[30, 10, 20, 40, 40]);
        let next = successor(&first, drop);
        assert_eq!((next.table.len(), next.len()), (1, 5));
        assert_eq!(next.parent(InodeId(10)), Some(InodeId(5)));
        assert!(!next.count_lookup(&file_attr(20), None, Moment::FIRST));
        assert!(next.forget(InodeId(30), 1));
        next.restore_all();
        assert_eq!((next.table.len(), next.len()), (4, 4));
        assert_eq!([20, 20, 40, 40].map(|number| next.forget(InodeId(number), 1)), [false, true, false, true]);
    }

    #[test]
    fn only_attributes_with_a_running_ttl_need_a_notification() {
        let first = looked_up(&[10, 20, 30, 40]);
        assert!(first.allow_caching(InodeId(40), Moment::FIRST, None));
        first.uncache(InodeId(40), || {});
        assert!(first.allow_caching(InodeId(20), Moment::FIRST, None));
        first.record_mut(InodeId(30)).unwrap().cached_until = KernelSecond::now();
        first.note_unlinked(InodeId(30));
        let mut cached = Vec::new();
        successor(&first, |found| cached = found);
        assert_eq!(cached, [InodeId(20)]);
    }
}
