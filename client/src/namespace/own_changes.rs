//! Tells whether this client has changed a name or an inode since some moment.
//!
//! A client's own changes recall none of its leases, so whatever it has fetched ahead is checked
//! here. Invariant: a change is never missed. Keys share stripes, so one may be reported wrongly.

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU32, AtomicU64};

use pando_types::{FileName, InodeId};

/// Enough that removing a page of names makes few of its other names look changed.
const STRIPES: usize = 32 << 10;

/// Stands for a name or an inode.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ChangeKey(usize);

/// A moment between this client's changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ChangeMark(u64);

pub(crate) struct OwnChanges {
    clock: AtomicU64,
    hash: RandomState,
    /// For each stripe: the changes in progress, and the clock at the end of the last one.
    stripes: Box<[(AtomicU32, AtomicU64)]>,
}

impl OwnChanges {
    pub(crate) fn new() -> OwnChanges {
        let stripes = (0..STRIPES).map(|_| Default::default()).collect();
        OwnChanges { clock: AtomicU64::new(0), hash: RandomState::new(), stripes }
    }

    /// An inode's attributes and content. For a directory, any of its names too.
    pub(crate) fn inode(&self, inode: InodeId) -> ChangeKey {
        ChangeKey(self.hash.hash_one(inode) as usize % STRIPES)
    }

    pub(crate) fn name(&self, parent: InodeId, name: &FileName) -> ChangeKey {
        ChangeKey(self.hash.hash_one((parent, name)) as usize % STRIPES)
    }

    /// Read it before the request whose answer is to be kept.
    pub(crate) fn mark(&self) -> ChangeMark {
        ChangeMark(self.clock.load(SeqCst))
    }

    pub(crate) fn is_unchanged(&self, key: ChangeKey, since: ChangeMark) -> bool {
        let (running, ended) = &self.stripes[key.0];
        running.load(SeqCst) == 0 && ended.load(SeqCst) <= since.0
    }

    /// The change lasts as long as the result lives.
    pub(crate) fn begin<K: AsRef<[ChangeKey]>>(&self, keys: K) -> RunningChange<'_, K> {
        keys.as_ref().iter().for_each(|key| _ = self.stripes[key.0].0.fetch_add(1, SeqCst));
        RunningChange { changes: self, keys: Some(keys) }
    }

    fn tick(&self) -> ChangeMark {
        ChangeMark(self.clock.fetch_add(1, SeqCst) + 1)
    }

    fn end(&self, keys: &[ChangeKey], now: ChangeMark) {
        for (running, ended) in keys.iter().map(|key| &self.stripes[key.0]) {
            ended.fetch_max(now.0, SeqCst);
            running.fetch_sub(1, SeqCst);
        }
    }

    pub(crate) fn of_inode(&self, inode: InodeId) -> RunningChange<'_, [ChangeKey; 1]> {
        self.begin([self.inode(inode)])
    }

    pub(crate) fn of_name(&self, parent: InodeId, name: &FileName) -> RunningChange<'_, [ChangeKey; 2]> {
        self.begin([self.inode(parent), self.name(parent, name)])
    }
}

pub(crate) struct RunningChange<'a, K: AsRef<[ChangeKey]>> {
    changes: &'a OwnChanges,
    /// `None` after its end.
    keys: Option<K>,
}

impl<K: AsRef<[ChangeKey]>> RunningChange<'_, K> {
    /// Ends the change. Returns the mark of its end, unless another change of its keys has run
    /// since `since`.
    pub(crate) fn end_alone(mut self, since: ChangeMark) -> Option<ChangeMark> {
        let keys = self.keys.take().expect("a change ends once");
        // First, so that a change that the check misses ends at a later mark.
        let now = self.changes.tick();
        let mut stripes = keys.as_ref().iter().map(|key| &self.changes.stripes[key.0]);
        let is_alone = stripes.all(|(running, ended)| running.load(SeqCst) == 1 && ended.load(SeqCst) <= since.0);
        self.changes.end(keys.as_ref(), now);
        is_alone.then_some(now)
    }
}

impl<K: AsRef<[ChangeKey]>> Drop for RunningChange<'_, K> {
    fn drop(&mut self) {
        if let Some(keys) = self.keys.take() {
            self.changes.end(keys.as_ref(), self.changes.tick());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_that_overlaps_a_request_makes_its_answer_outdated() {
        let changes = OwnChanges::new();
        let (key, before) = (changes.inode(InodeId(5)), changes.mark());
        assert!(changes.is_unchanged(key, before));
        let running = changes.of_inode(InodeId(5));
        let during = changes.mark();
        assert!(!changes.is_unchanged(key, during));
        drop(running);
        assert!(!changes.is_unchanged(key, before) && !changes.is_unchanged(key, during));
        assert!(changes.is_unchanged(key, changes.mark()));
    }

    #[test]
    fn change_is_alone_unless_another_runs_or_has_ended_meanwhile() {
        let changes = OwnChanges::new();
        let (key, before) = (changes.inode(InodeId(5)), changes.mark());
        let [first, second] = [(); 2].map(|()| changes.of_inode(InodeId(5)));
        assert_eq!((first.end_alone(before), second.end_alone(before)), (None, None));
        let before = changes.mark();
        let end = changes.of_inode(InodeId(5)).end_alone(before).unwrap();
        assert!(changes.is_unchanged(key, end) && !changes.is_unchanged(key, before));
    }
}
