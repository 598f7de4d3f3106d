//! Changes that were made in delegated directories and never reached their shard: whoever syncs what they concern is told, once.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use pando_types::delegation::LocalChange;
use pando_types::{FsError, InodeId};

/// Inodes that are remembered: several times what one directory leaves undelivered. Those told by a sync of everything make room; further
/// ones are only in the log.
const INODES_MAX: usize = 64 << 10;

/// See the module. By inode: why, and whether who syncs everything knows it.
#[derive(Default)]
pub(crate) struct Lost(Mutex<HashMap<InodeId, (FsError, bool)>>);

impl Lost {
    fn lock(&self) -> MutexGuard<'_, HashMap<InodeId, (FsError, bool)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What concerns these inodes is lost.
    pub(super) fn note(&self, inodes: impl IntoIterator<Item = InodeId>, error: &FsError) {
        let mut lost = self.lock();
        let mut is_swept = false;
        for inode in inodes {
            if lost.len() >= INODES_MAX && !std::mem::replace(&mut is_swept, true) {
                lost.retain(|_, (_, known)| !*known);
            }
            if lost.len() < INODES_MAX {
                lost.insert(inode, (error.clone(), false));
            }
        }
    }

    /// Fails if something of this inode is lost that nobody has been told of.
    pub(crate) fn tell(&self, inode: InodeId) -> Result<(), FsError> {
        self.lock().remove(&inode).map_or(Ok(()), |(error, _)| Err(error))
    }

    /// The same of all. Fails if anything is lost that no earlier sync of everything has told of.
    pub(super) fn tell_all(&self) -> Result<(), FsError> {
        let mut told = Ok(());
        for (error, known) in self.lock().values_mut().filter(|(_, known)| !known) {
            (told, *known) = (Err(error.clone()), true);
        }
        told
    }
}

/// Whose fsync has to vouch for a change: the inode's, and that of the directory with its name. A commit tells who waits for it.
pub(super) fn concerned(change: &LocalChange) -> [Option<InodeId>; 2] {
    match change {
        LocalChange::Create { create, inode } => [Some(*inode), Some(create.parent)],
        LocalChange::SetAttr { inode, .. } => [Some(*inode), None],
        LocalChange::Commit(_) => [None, None],
    }
}
