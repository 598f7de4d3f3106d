//! The stores into a mapping that may have waited while this client was frozen or cut off.
//!
//! The kernel reports a store only when it writes the page, so its time is unknown.
//! Invariant: such a store never replaces a byte that another client has changed meanwhile.

use std::sync::atomic::Ordering;

use pando_metaclient::BootInstant;
use pando_types::limits::FILE_BYTES_MAX;
use pando_types::request::{CheckUnchanged, FileIntent, ShareFile};
use pando_types::{FileRange, FsError};

use crate::file::Files;
use crate::file::handle::HandleId;
use crate::file::open_file::OpenFile;
use crate::file::state::FileState;

fn note_stores_checked(file: &OpenFile, at: BootInstant) {
    *file.stores_checked.lock() = Some(at);
    file.has_inherited_stores.store(false, Ordering::Release);
}

impl Files {
    pub(super) fn may_have_late_stores(&self, file: &OpenFile) -> bool {
        let checked = *file.stores_checked.lock();
        let was_cut_off = || checked.is_some_and(|since| self.metadata.was_cut_off(file.inode, since));
        self.metadata.has_write_leases() && (file.has_inherited_stores.load(Ordering::Acquire) || was_cut_off())
    }

    /// Whether another client has cut a range off since the kernel got its pages. That changes no
    /// byte of a hole, so only the write history shows it.
    pub(super) async fn was_truncated(&self, file: &OpenFile, range: FileRange) -> Result<bool, FsError> {
        if range.end() > file.query(FileState::size) {
            return Ok(true);
        }
        let Some(since) = file.query(FileState::version_of_pages) else { return Ok(false) };
        let beyond_any_file = FileRange { offset: FILE_BYTES_MAX, length: 1 };
        for range in [beyond_any_file, range] {
            let check = CheckUnchanged { inode: file.inode, ranges: vec![range], since, ignores_gaps: true };
            if self.metadata.is_unchanged(check).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Forgets a silence if no other client has changed the file.
    pub(super) async fn check_late_stores(&self, file: &OpenFile) {
        let is_unchanged = |state: &FileState| state.version_of_pages() == Some(state.version());
        if !self.may_have_late_stores(file) || !file.query(is_unchanged) {
            return;
        }
        let asked = BootInstant::now();
        let intent = FileIntent::Read { range: FileRange::ALL, is_writer: true };
        let Ok(answer) = self.metadata.share(ShareFile::new(file.inode, intent)).await else { return };
        file.with(|state| state.observe(&answer.access.attr));
        if file.query(|state| is_unchanged(state) && !state.is_behind()) {
            note_stores_checked(file, asked);
        }
    }

    /// See [`crate::Client::note_pages_synced`].
    pub(crate) fn note_pages_synced(&self, id: HandleId) {
        if let Ok(handle) = self.handle(id) {
            note_stores_checked(&handle.file, BootInstant::now());
        }
    }
}
