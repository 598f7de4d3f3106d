//! Delegated changes that their shard never applied.
//!
//! Invariants: the next sync of an affected inode fails, and every sync of an inode that has not
//! got its name. A flush of the whole mount fails for a loss that nobody has been told of yet.

use std::collections::HashMap;

use pando_metaclient::mount_state::{MountState, Saved, StateKind, StateRecord};
use pando_types::delegation::LocalChange;
use pando_types::{Errno, FsError, InodeId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The most inodes recorded: several times the size of one outbox. When the table is full, errors
/// that were reported are dropped. Further losses are only logged.
const INODES_MAX: usize = 64 << 10;

/// How the loss of a change affects an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Affected {
    /// The inode does not exist, or not under its name.
    Created(InodeId),
    /// The directory lacks the name of such an inode, whose record stands for the loss.
    ParentOfCreated(InodeId),
    Changed(InodeId),
}

struct LostChange {
    error: FsError,
    is_reported: bool,
    is_missing: bool,
    record: StateRecord,
}

#[derive(Serialize, Deserialize)]
struct SavedLostChange {
    inode: InodeId,
    error: FsError,
    is_reported: bool,
    is_missing: bool,
}

impl Saved for SavedLostChange {
    const KIND: StateKind = StateKind::LostChange;
}

impl LostChange {
    fn save(&mut self, state: &MountState, inode: InodeId) {
        let LostChange { is_reported, is_missing, .. } = *self;
        state.save(&mut self.record, || SavedLostChange { inode, error: self.error.clone(), is_reported, is_missing });
    }
}

#[derive(Default)]
pub(crate) struct LostChanges {
    inodes: Mutex<HashMap<InodeId, LostChange>>,
    state: MountState,
}

impl LostChanges {
    pub(super) fn new(state: MountState) -> LostChanges {
        LostChanges { inodes: Mutex::default(), state }
    }

    /// Takes the lost changes of a predecessor.
    pub(super) fn inherit(&self) -> Result<(), FsError> {
        for (SavedLostChange { inode, error, is_reported, is_missing }, record) in self.state.inherit()? {
            self.inodes.lock().insert(inode, LostChange { error, is_reported, is_missing, record });
        }
        Ok(())
    }

    /// Records that changes to these inodes are lost.
    pub(super) fn record(&self, inodes: impl IntoIterator<Item = Affected>, error: &FsError) {
        // Programs take EINVAL from `fsync` to mean that a directory cannot be synced, and go on.
        let errno = if error.errno == Errno::EINVAL { Errno::EIO } else { error.errno };
        let error = FsError { errno, ..error.clone() };
        let mut lost = self.inodes.lock();
        let mut is_swept = false;
        for affected in inodes {
            if lost.len() >= INODES_MAX && !std::mem::replace(&mut is_swept, true) {
                lost.retain(|_, change| !change.is_reported);
            }
            if lost.len() >= INODES_MAX {
                continue;
            }
            let (Affected::Created(inode) | Affected::ParentOfCreated(inode) | Affected::Changed(inode)) = affected;
            let first = LostChange {
                error: error.clone(),
                is_reported: true,
                is_missing: false,
                record: StateRecord::default(),
            };
            let change = lost.entry(inode).or_insert(first);
            change.error = error.clone();
            change.is_reported &= affected == Affected::ParentOfCreated(inode);
            change.is_missing |= affected == Affected::Created(inode);
            change.save(&self.state, inode);
        }
    }

    pub(super) fn record_refusal(&self, change: &LocalChange, errno: Errno) {
        self.record(affected_inodes(change).into_iter().flatten(), &FsError::user(errno));
        // The file keeps its old name, so no reader of the new one gets its bytes.
        if let (LocalChange::Rename { inode, .. }, Errno::EEXIST | Errno::ESTALE) = (change, errno) {
            self.record([Affected::Created(*inode)], &Errno::EIO.into());
        }
    }

    /// Fails if a change of the inode was lost since the last call, or its create at any time.
    pub(crate) fn report(&self, inode: InodeId) -> Result<(), FsError> {
        let mut lost = self.inodes.lock();
        let Some(change) = lost.get_mut(&inode) else { return Ok(()) };
        change.is_reported = true;
        change.save(&self.state, inode);
        let error = change.error.clone();
        if !change.is_missing {
            lost.remove(&inode);
        }
        Err(error)
    }

    /// Whether an inode does not exist, or not under the name of its create.
    pub(crate) fn is_missing(&self, inode: InodeId) -> bool {
        self.inodes.lock().get(&inode).is_some_and(|change| change.is_missing)
    }

    /// Call it when no program can still know an inode by the name that it has not got. A loss that
    /// nobody was told of stays for the next sync.
    pub(crate) fn end_missing(&self, inode: InodeId) {
        let mut lost = self.inodes.lock();
        let Some(change) = lost.get_mut(&inode).filter(|change| change.is_missing) else { return };
        change.is_missing = false;
        change.save(&self.state, inode);
        if change.is_reported {
            lost.remove(&inode);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.inodes.lock().is_empty()
    }

    /// Fails if a loss is not reported yet. The errors stay recorded for their inodes.
    pub(super) fn report_all(&self) -> Result<(), FsError> {
        let mut result = Ok(());
        for (inode, change) in self.inodes.lock().iter_mut().filter(|(_, change)| !change.is_reported) {
            change.is_reported = true;
            change.save(&self.state, *inode);
            result = Err(change.error.clone());
        }
        result
    }
}

/// The inodes whose fsync must report the loss of a change: the inode and, for a new name, its
/// parent. A commit has none, because its caller receives the error.
pub(super) fn affected_inodes(change: &LocalChange) -> [Option<Affected>; 2] {
    let changed = |inode: &InodeId| Some(Affected::Changed(*inode));
    match change {
        LocalChange::Create { create, inode } | LocalChange::CreateGuarded { create, inode } => {
            [Some(Affected::Created(*inode)), Some(Affected::ParentOfCreated(create.parent))]
        }
        LocalChange::SetAttr { inode, .. } => [changed(inode), None],
        LocalChange::Remove { parent, .. } | LocalChange::RemoveGuarded { parent, .. } => [changed(parent), None],
        LocalChange::Rename { rename, .. } => [changed(&rename.parent), changed(&rename.new_parent)],
        LocalChange::Commit(_) | LocalChange::CommitLogged(..) | LocalChange::CommitGuarded(..) => [None, None],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECTORY: InodeId = InodeId(7);
    const FILE: InodeId = InodeId(8);

    fn lost_create() -> LostChanges {
        let lost = LostChanges::default();
        lost.record([Affected::Created(FILE), Affected::ParentOfCreated(DIRECTORY)], &Errno::ENOENT.into());
        lost
    }

    #[test]
    fn lost_create_fails_every_sync_of_its_file_and_one_of_its_directory() {
        let lost = lost_create();
        assert!(lost.report(FILE).is_err());
        assert!(lost.report(FILE).is_err());
        assert!(lost.report(DIRECTORY).is_err());
        assert!(lost.report(DIRECTORY).is_ok());
    }

    #[test]
    fn flush_fails_only_for_a_loss_that_nobody_was_told_of() {
        let untold = lost_create();
        assert!(untold.report_all().is_err());
        assert!(untold.report_all().is_ok());
        assert!(untold.report(FILE).is_err());

        let told = lost_create();
        assert!(told.report(FILE).is_err());
        assert!(told.report_all().is_ok());
    }

    #[test]
    fn loss_is_never_reported_as_einval() {
        let lost = LostChanges::default();
        lost.record([Affected::Changed(DIRECTORY)], &Errno::EINVAL.into());
        assert_eq!(lost.report(DIRECTORY).unwrap_err().errno, Errno::EIO);
    }

    #[test]
    fn lost_create_does_not_hide_an_earlier_loss_in_its_directory() {
        let lost = LostChanges::default();
        lost.record([Affected::Changed(DIRECTORY)], &Errno::EIO.into());
        lost.record([Affected::Created(FILE), Affected::ParentOfCreated(DIRECTORY)], &Errno::EIO.into());
        assert!(lost.report(FILE).is_err());
        assert!(lost.report_all().is_err());
    }
}
