//! The stores into a mapping that may have waited while this client was frozen or cut off.
//!
//! The kernel reports a store only when it writes the page, so its time is unknown.
//! Invariant: such a store never replaces a byte that another client has changed meanwhile.

use std::sync::atomic::Ordering;

use pando_metaclient::BootInstant;
use pando_types::limits::FILE_BYTES_MAX;
use pando_types::request::{CheckUnchanged, FileIntent, ShareFile};
use pando_types::{FileRange, FsError, RangeSet};

use crate::file::Files;
use crate::file::handle::HandleId;
use crate::file::open_file::OpenFile;
use crate::file::state::FileState;
use crate::file::state::base_map::BASES_MAX;

fn note_stores_checked(file: &OpenFile, at: BootInstant) {
    *file.stores_checked.lock() = Some(at);
    file.has_inherited_stores.store(false, Ordering::Release);
    *file.fresh_pages.lock() = None;
}

impl Files {
    pub(super) fn may_have_late_stores_in(&self, file: &OpenFile, pages: FileRange) -> bool {
        let are_fresh = |(since, fresh): &(BootInstant, RangeSet)| {
            fresh.contains(pages.offset, pages.end()) && !self.metadata.was_cut_off(file.inode, *since)
        };
        self.may_have_late_stores(file) && !file.fresh_pages.lock().as_ref().is_some_and(are_fresh)
    }

    /// Records that the kernel gets these pages anew.
    pub(super) fn note_pages_read(&self, file: &OpenFile, pages: FileRange) {
        // Before the test, because a silence shows only afterwards.
        let (version, witnessed) = file.query(|state| (state.version(), state.witnessed_version()));
        if self.may_have_late_stores(file) {
            let mut fresh_pages = file.fresh_pages.lock();
            fresh_pages.take_if(|(since, _)| self.metadata.was_cut_off(file.inode, *since));
            let (_, fresh) = fresh_pages.get_or_insert_with(|| (BootInstant::now(), RangeSet::default()));
            if fresh.len() < BASES_MAX {
                fresh.insert(pages.offset, pages.end());
            }
        } else if witnessed < Some(version) {
            file.with(|state| state.witness(version));
        }
    }

    fn may_have_late_stores(&self, file: &OpenFile) -> bool {
        let checked = *file.stores_checked.lock();
        let was_cut_off = || checked.is_some_and(|since| self.metadata.was_cut_off(file.inode, since));
        self.metadata.has_write_leases() && (file.has_inherited_stores.load(Ordering::Acquire) || was_cut_off())
    }

    /// Whether another client has cut a range off, unseen by this one. That changes no byte of a
    /// hole, so only the write history shows it.
    pub(super) async fn was_truncated(&self, file: &OpenFile, range: FileRange) -> Result<bool, FsError> {
        if range.end() > file.query(FileState::size) {
            return Ok(true);
        }
        let Some(since) = file.query(FileState::witnessed_version) else { return Ok(false) };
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
