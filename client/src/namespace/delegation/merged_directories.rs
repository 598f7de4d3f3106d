//! The directories that were merged into those of another client, and then removed.
//!
//! A waiting call, a descriptor or a working directory can still name one of them.
//! Not here: the merge (`conflicts.rs`). Invariant: a successor has the same table.

use std::collections::BTreeMap;

use pando_metaclient::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_types::{FsError, InodeId};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

/// The directories of two full outboxes. A call that names a forgotten one gets ENOENT.
const DIRECTORIES_MAX: usize = 16 << 10;

#[derive(Serialize, Deserialize)]
struct SavedMergedDirectory {
    removed: InodeId,
    target: InodeId,
}

impl Saved for SavedMergedDirectory {
    const KIND: StateKind = StateKind::MergedDirectory;
}

struct MergedDirectory {
    target: InodeId,
    _record: StateRecord,
}

pub(crate) struct MergedDirectories {
    by_removed: RwLock<BTreeMap<InodeId, MergedDirectory>>,
    state: MountState,
}

impl MergedDirectories {
    pub(super) fn new(state: MountState) -> MergedDirectories {
        MergedDirectories { by_removed: RwLock::default(), state }
    }

    /// Takes the table of a predecessor.
    pub(super) fn inherit(&self) -> Result<(), FsError> {
        for (SavedMergedDirectory { removed, target }, _record) in self.state.inherit()? {
            self.by_removed.write().insert(removed, MergedDirectory { target, _record });
        }
        Ok(())
    }

    pub(super) fn insert(&self, removed: InodeId, target: InodeId) {
        assert_ne!(removed, target, "a directory has one name");
        let mut by_removed = self.by_removed.write();
        if by_removed.len() >= DIRECTORIES_MAX {
            by_removed.pop_first();
        }
        let _record = self.state.add(|| SavedMergedDirectory { removed, target });
        by_removed.insert(removed, MergedDirectory { target, _record });
    }

    pub(super) fn remove(&self, directory: InodeId) {
        self.by_removed.write().remove(&directory);
    }

    /// The directory that has got the entries of this one.
    pub(crate) fn target_of(&self, directory: InodeId) -> Option<InodeId> {
        self.by_removed.read().get(&directory).map(|merged| merged.target)
    }
}
