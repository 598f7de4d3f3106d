//! The names that this client's programs have created, and that lead to another client's entries.
//!
//! Such a program must not remove or publish the other entry in the belief that it is its own.
//! Not here: finding the conflicts (`conflicts.rs`). Invariant: a successor has the same table.

use std::collections::BTreeMap;

use pando_metaclient::Meta;
use pando_metaclient::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_types::delegation::conflict_name;
use pando_types::{Errno, FileName, FsError, InodeId};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

/// The names of two full outboxes. A forgotten name is treated like any other.
const NAMES_MAX: usize = 16 << 10;

#[derive(Serialize, Deserialize)]
struct SavedTakenName {
    parent: InodeId,
    name: FileName,
    kept: InodeId,
}

impl Saved for SavedTakenName {
    const KIND: StateKind = StateKind::TakenName;
}

struct TakenName {
    /// This client's inode, which has its conflict name in the same directory.
    kept: InodeId,
    _record: StateRecord,
}

pub(crate) struct TakenNames {
    names: RwLock<BTreeMap<(InodeId, FileName), TakenName>>,
    meta: Meta,
}

impl TakenNames {
    pub(super) fn new(meta: Meta) -> TakenNames {
        TakenNames { names: RwLock::default(), meta }
    }

    fn state(&self) -> &MountState {
        self.meta.mount_state()
    }

    /// Takes the table of a predecessor.
    pub(super) fn inherit(&self) -> Result<(), FsError> {
        for (SavedTakenName { parent, name, kept }, _record) in self.state().inherit()? {
            self.names.write().insert((parent, name), TakenName { kept, _record });
        }
        Ok(())
    }

    pub(super) fn insert(&self, parent: InodeId, name: &FileName, kept: InodeId) {
        let mut names = self.names.write();
        if names.len() >= NAMES_MAX {
            names.pop_first();
        }
        let _record = self.state().add(|| SavedTakenName { parent, name: name.clone(), kept });
        names.insert((parent, name.clone()), TakenName { kept, _record });
    }

    /// The inode that was created under this name, if it may still have its conflict name.
    pub(crate) fn kept_for(&self, parent: InodeId, name: &FileName) -> Option<InodeId> {
        let names = self.names.read();
        if names.is_empty() {
            return None;
        }
        names.get(&(parent, name.clone())).map(|taken| taken.kept)
    }

    /// Call it when a program has given the name to an inode, so that it is this client's again.
    pub(crate) fn remove(&self, parent: InodeId, name: &FileName) {
        if self.kept_for(parent, name).is_some() {
            self.names.write().remove(&(parent, name.clone()));
        }
    }

    /// EIO until somebody has renamed or removed the entry that this client has created.
    pub(crate) async fn refuse(&self, parent: InodeId, name: &FileName) -> Result<(), FsError> {
        let Some(kept) = self.kept_for(parent, name) else { return Ok(()) };
        let kept_as = conflict_name(name, kept);
        match Box::pin(self.meta.lookup(parent, &kept_as)).await {
            Ok(_) => {
                let detail = format!("{name} is another client's entry; first rename or remove {kept_as}");
                tracing::warn!("a call fails because {detail}");
                Err(FsError { detail, ..FsError::user(Errno::EIO) })
            }
            Err(error) if error.errno == Errno::ENOENT => {
                self.remove(parent, name);
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}
