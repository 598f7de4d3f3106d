//! The mapped pages that the kernel should write back and drop, so that their bases can go.
//!
//! Invariant: a base is forgotten only after its page was dropped, and has not been read again.

use std::sync::Arc;

use pando_types::{FileRange, InodeId};

use crate::file::Files;
use crate::file::open_file::OpenFile;
use crate::file::state::FileState;
use crate::file::state::page_copies::PageCopy;

pub struct UnwantedPages {
    pub(super) file: Arc<OpenFile>,
    pub(super) pages: Unwanted,
}

pub(super) enum Unwanted {
    /// They differ from the file. Their base stays, because another write may be on its way.
    Merged(Arc<PageCopy>),
    /// Their copy is evicted.
    Copied(Arc<PageCopy>),
    /// All pages, because the file has too many bases.
    Scattered,
    /// All pages, so that a successor meets none from before this version.
    Before(u64),
}

impl UnwantedPages {
    pub fn inode(&self) -> InodeId {
        self.file.inode
    }

    /// The directory in which the file was opened, if it is known.
    pub(crate) fn directory(&self) -> Option<InodeId> {
        self.file.query(|state| state.directory)
    }

    /// `None` for the whole file.
    pub fn range(&self) -> Option<FileRange> {
        match &self.pages {
            Unwanted::Merged(copy) | Unwanted::Copied(copy) => Some(copy.range()),
            Unwanted::Scattered | Unwanted::Before(_) => None,
        }
    }

    /// Call it when the kernel has dropped the pages.
    pub fn forget(self) {
        self.file.with(|state| match &self.pages {
            Unwanted::Merged(copy) => state.unsave_page_copy(copy),
            Unwanted::Copied(copy) => state.forget_page_copy(copy),
            Unwanted::Scattered => state.end_purge_of_bases(),
            Unwanted::Before(version) => state.note_pages_dropped(*version),
        });
    }
}

impl Files {
    /// See [`crate::Client::evict_pages`].
    pub(crate) fn evict_pages(&self) -> Vec<UnwantedPages> {
        let unwanted = |copy: Arc<PageCopy>| {
            Some(UnwantedPages { file: self.table.find(copy.inode)?, pages: Unwanted::Copied(copy) })
        };
        self.page_copies.evict().into_iter().filter_map(unwanted).collect()
    }

    /// See [`crate::Client::scattered_pages`].
    pub(crate) fn scattered_pages(&self, inode: InodeId) -> Option<UnwantedPages> {
        let file = self.table.find(inode)?;
        let is_due = file.query(FileState::may_have_stale_pages) && file.with(FileState::begin_purge_of_bases);
        is_due.then_some(UnwantedPages { file, pages: Unwanted::Scattered })
    }

    /// See [`crate::Client::mapped_pages`].
    pub(crate) fn mapped_pages(&self) -> Vec<UnwantedPages> {
        self.table.all().into_iter().filter_map(all_mapped_pages).collect()
    }

    /// See [`crate::Client::mapped_pages_of`].
    pub(crate) fn mapped_pages_of(&self, inode: InodeId) -> Option<UnwantedPages> {
        all_mapped_pages(self.table.find(inode)?)
    }
}

fn all_mapped_pages(file: Arc<OpenFile>) -> Option<UnwantedPages> {
    let version = file.query(|state| state.has_mapped_pages().then(|| state.version()))?;
    Some(UnwantedPages { file, pages: Unwanted::Before(version) })
}
