//! Delegated changes that their shard never applied. The next sync of an affected inode reports the
//! error, once.

use std::collections::HashMap;

use pando_types::delegation::LocalChange;
use pando_types::{FsError, InodeId};
use parking_lot::Mutex;

/// The most inodes recorded: several times the size of one outbox. When the table is full, errors
/// that a flush has reported are dropped. Further losses are only logged.
const INODES_MAX: usize = 64 << 10;

/// For each affected inode: the error, and whether a flush of all delegations has reported it.
#[derive(Default)]
pub(crate) struct LostChanges(Mutex<HashMap<InodeId, (FsError, bool)>>);

impl LostChanges {
    /// Records that changes to these inodes are lost.
    pub(super) fn record(&self, inodes: impl IntoIterator<Item = InodeId>, error: &FsError) {
        let mut lost = self.0.lock();
        let mut is_swept = false;
        for inode in inodes {
            if lost.len() >= INODES_MAX && !std::mem::replace(&mut is_swept, true) {
                lost.retain(|_, (_, is_reported)| !*is_reported);
            }
            if lost.len() < INODES_MAX {
                lost.insert(inode, (error.clone(), false));
            }
        }
    }

    /// Returns and removes the error recorded for an inode.
    pub(crate) fn report(&self, inode: InodeId) -> Result<(), FsError> {
        self.0.lock().remove(&inode).map_or(Ok(()), |(error, _)| Err(error))
    }

    /// Fails if a change was lost since the last call. The errors stay recorded for their inodes.
    pub(super) fn report_all(&self) -> Result<(), FsError> {
        let mut result = Ok(());
        for (error, is_reported) in self.0.lock().values_mut().filter(|(_, is_reported)| !is_reported) {
            (result, *is_reported) = (Err(error.clone()), true);
        }
        result
    }
}

/// The inodes whose fsync must report the loss of a change: the inode and, for a new name, its
/// parent. A commit has none, because its caller receives the error.
pub(super) fn affected_inodes(change: &LocalChange) -> [Option<InodeId>; 2] {
    match change {
        LocalChange::Create { create, inode } => [Some(*inode), Some(create.parent)],
        LocalChange::SetAttr { inode, .. } => [Some(*inode), None],
        LocalChange::Remove { parent, .. } => [Some(*parent), None],
        LocalChange::Rename { rename, .. } => [Some(rename.parent), Some(rename.new_parent)],
        LocalChange::Commit(_) => [None, None],
    }
}
