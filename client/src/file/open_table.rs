//! The table of open inodes, and of inodes that must stay closed during an unlink.
//!
//! Invariant: no inode is in both sets. An open waits for the unlink, and an unlink of an open
//! inode makes it an orphan.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use ahash::RandomState;
use pando_types::InodeId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::file::open_file::OpenFile;

/// Counts the opens of each inode.
#[derive(Default)]
pub(crate) struct OpenTable {
    entries: Mutex<TableState>,
}

#[derive(Default)]
struct TableState {
    open: HashMap<InodeId, OpenInode, RandomState>,
    /// The open inodes whose `closing` is not 0.
    closing: BTreeSet<InodeId>,
    /// The inodes that are being unlinked. Dropping a sender wakes the waiting opens.
    blocked: HashMap<InodeId, watch::Sender<()>>,
}

#[derive(Default)]
struct OpenInode {
    /// Handles, and opens in progress.
    opens: usize,
    file: Option<Arc<OpenFile>>,
    /// How many of `opens` are closes that wait for a background commit.
    closing: usize,
    /// The last name is gone; the metadata server keeps the inode for this client.
    orphan: bool,
}

/// The status of an inode after one of its handles was closed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AfterClose {
    /// Other handles remain.
    Open,
    /// No handle remains.
    Closed,
    /// No handle and no name remains, so the inode can be released.
    Orphan,
}

impl OpenTable {
    /// Counts an open. Waits first if the inode is being unlinked.
    pub(crate) async fn enter(&self, inode: InodeId) {
        loop {
            let mut end = {
                let mut entries = self.lock();
                match entries.blocked.get(&inode) {
                    None => {
                        entries.open.entry(inode).or_default().opens += 1;
                        return;
                    }
                    Some(sender) => sender.subscribe(),
                }
            };
            // The channel closes when the unlink ends, and an unlink has a deadline.
            while end.changed().await.is_ok() {}
        }
    }

    /// The file of a counted open, and whether `make` was called to create it.
    pub(crate) fn file(&self, inode: InodeId, make: impl FnOnce() -> OpenFile) -> (Arc<OpenFile>, bool) {
        let mut entries = self.lock();
        let entry = entries.open.entry(inode).or_default();
        match &entry.file {
            Some(file) => (file.clone(), false),
            None => (entry.file.insert(Arc::new(make())).clone(), true),
        }
    }

    /// Keeps a file open for a background commit, until [`OpenTable::finish_close`]. Returns false
    /// if it is not open.
    pub(crate) fn begin_close(&self, inode: InodeId) -> bool {
        let mut entries = self.lock();
        let Some(entry) = entries.open.get_mut(&inode) else { return false };
        entry.opens += 1;
        entry.closing += 1;
        entries.closing.insert(inode);
        true
    }

    /// Whether the file waits for a background commit after a close.
    pub(crate) fn is_closing(&self, inode: InodeId) -> bool {
        self.lock().open.get(&inode).is_some_and(|entry| entry.closing > 0)
    }

    /// Ends a [`OpenTable::begin_close`]. Returns `None` if there are still changes to commit,
    /// unless `force` is set.
    pub(crate) fn finish_close(&self, inode: InodeId, force: bool) -> Option<AfterClose> {
        let mut entries = self.lock();
        let entry = entries.open.get_mut(&inode)?;
        if !force && !entry.orphan && entry.file.as_ref().is_some_and(|file| !file.is_clean()) {
            return None;
        }
        entry.closing -= 1;
        if entry.closing == 0 {
            entries.closing.remove(&inode);
        }
        Some(release_open(&mut entries, inode))
    }

    /// Undoes the count of one open.
    pub(crate) fn leave(&self, inode: InodeId) -> AfterClose {
        release_open(&mut self.lock(), inode)
    }

    /// Runs `act` on an open file, which cannot be closed meanwhile. Returns `None` if it is not
    /// open.
    pub(crate) fn with<T>(&self, inode: InodeId, act: impl FnOnce(&OpenFile) -> T) -> Option<T> {
        let entries = self.lock();
        entries.open.get(&inode)?.file.as_deref().map(act)
    }

    /// Returns the result of `act` if the inode has one open, to which none is added meanwhile.
    pub(crate) fn if_last_open(&self, inode: InodeId, act: impl FnOnce() -> bool) -> bool {
        let entries = self.lock();
        entries.open.get(&inode).is_some_and(|entry| entry.opens == 1) && act()
    }

    pub(crate) fn find(&self, inode: InodeId) -> Option<Arc<OpenFile>> {
        self.lock().open.get(&inode).and_then(|e| e.file.clone())
    }

    /// Whether the inode has no name any more.
    pub(crate) fn is_orphan(&self, inode: InodeId) -> bool {
        self.lock().open.get(&inode).is_some_and(|e| e.orphan)
    }

    /// In no particular order.
    pub(crate) fn all(&self) -> Vec<Arc<OpenFile>> {
        self.lock().open.values().filter_map(|e| e.file.clone()).collect()
    }

    /// The files that are not clean, in the order of their inodes, so that a simulation repeats.
    pub(crate) fn uncommitted(&self) -> Vec<Arc<OpenFile>> {
        let mut files = self.all();
        files.retain(|file| !file.is_clean());
        files.sort_unstable_by_key(|file| file.inode);
        files
    }

    pub(crate) fn is_open(&self, inode: InodeId) -> bool {
        self.lock().open.contains_key(&inode)
    }

    pub(crate) fn inodes(&self) -> Vec<InodeId> {
        self.lock().open.keys().copied().collect()
    }

    /// The closed files that wait for a background commit.
    pub(crate) fn closing(&self) -> Vec<Arc<OpenFile>> {
        let entries = self.lock();
        entries.closing.iter().filter_map(|inode| entries.open.get(inode)?.file.clone()).collect()
    }

    /// The number of open inodes.
    pub(crate) fn len(&self) -> usize {
        self.lock().open.len()
    }

    /// Marks an open inode as an orphan. Returns false if it is not open.
    pub(crate) fn orphan(&self, inode: InodeId) -> bool {
        match self.lock().open.get_mut(&inode) {
            Some(entry) => {
                entry.orphan = true;
                true
            }
            None => false,
        }
    }

    /// Blocks opens of an inode until the guard is dropped. The guard is empty if the inode is
    /// unknown, open, or blocked already.
    pub(crate) fn block_opens(self: &Arc<Self>, inode: Option<InodeId>) -> UnlinkGuard {
        let inode = inode.filter(|inode| {
            let mut entries = self.lock();
            let free = !entries.open.contains_key(inode) && !entries.blocked.contains_key(inode);
            if free {
                entries.blocked.insert(*inode, watch::Sender::new(()));
            }
            free
        });
        UnlinkGuard { table: self.clone(), inode }
    }

    fn lock(&self) -> MutexGuard<'_, TableState> {
        self.entries.lock()
    }
}

fn release_open(entries: &mut TableState, inode: InodeId) -> AfterClose {
    let Some(entry) = entries.open.get_mut(&inode) else { return AfterClose::Closed };
    entry.opens -= 1;
    if entry.opens > 0 {
        return AfterClose::Open;
    }
    let is_orphan = entry.orphan;
    // The table is locked, so a rename finds either the open file or its loss.
    if let Some(file) = &entry.file {
        file.close(!is_orphan);
    }
    entries.open.remove(&inode);
    if is_orphan { AfterClose::Orphan } else { AfterClose::Closed }
}

/// See [`OpenTable::block_opens`].
pub(crate) struct UnlinkGuard {
    table: Arc<OpenTable>,
    inode: Option<InodeId>,
}

impl UnlinkGuard {
    /// The inode, if its opens are blocked.
    pub(crate) fn inode(&self) -> Option<InodeId> {
        self.inode
    }
}

impl Drop for UnlinkGuard {
    fn drop(&mut self) {
        if let Some(inode) = self.inode {
            self.table.lock().blocked.remove(&inode);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test]
    async fn open_waits_for_unlink_and_unlink_keeps_an_open_inode() {
        let table = Arc::new(OpenTable::default());
        let inode = InodeId(5);
        let guard = table.block_opens(Some(inode));
        assert_eq!(guard.inode(), Some(inode));
        let opening = tokio::spawn({
            let table = table.clone();
            async move { table.enter(inode).await }
        });
        tokio::task::yield_now().await;
        assert!(!opening.is_finished());
        drop(guard);
        tokio::time::timeout(Duration::from_secs(20), opening).await.unwrap().unwrap();
        assert_eq!(table.block_opens(Some(inode)).inode(), None, "it is open");
        assert!(table.orphan(inode));
        assert_eq!(table.leave(inode), AfterClose::Orphan);
        assert!(!table.orphan(inode));
        assert_eq!(table.len(), 0);
    }
}
