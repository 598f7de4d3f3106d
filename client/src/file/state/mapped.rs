//! Keeps the bases of a file's mapped pages in step with its reads, writes and commits.

use std::sync::Arc;

use pando_types::FileRange;
use pando_types::command::CommitContent;

use crate::file::state::page_bases::{MappedPages, PageBase, PageCopy};
use crate::file::state::{ByteSource, FileState, MissingPage};

impl FileState {
    /// Where the bytes of a range are now. Beyond the end the kernel pads its pages with zeros.
    pub(crate) fn sources_as_bases(&self, range: FileRange) -> Result<Vec<(FileRange, PageBase)>, MissingPage> {
        let end = range.end().min(self.size());
        let mut bases = Vec::new();
        let mut at = range.offset;
        while at < end {
            let (source, to) = self.source(at, end)?;
            let base = match source {
                ByteSource::Hole => PageBase::Zeros,
                ByteSource::Stored(extent) => PageBase::Stored(extent),
                ByteSource::Dirty | ByteSource::Sealed(_) | ByteSource::Inline => PageBase::Current,
            };
            bases.push((FileRange::between(at, to), base));
            at = to;
        }
        bases.push((FileRange::between(at, range.end()), PageBase::Zeros));
        Ok(bases)
    }

    /// Records the base of pages that the kernel gets, from the file at `version`.
    pub(crate) fn set_page_base(&mut self, range: FileRange, base: PageBase, version: u64) {
        self.mapped.get_or_insert_with(|| Box::new(MappedPages::new(version))).set(range, base);
    }

    /// Records an own change, which the kernel's pages have or will get.
    pub(super) fn change_page_base(&mut self, range: FileRange, base: PageBase) {
        if let Some(mapped) = &mut self.mapped {
            mapped.set(range, base);
        }
    }

    /// The known bases in a range, ascending.
    pub(crate) fn page_bases(&self, range: FileRange) -> Vec<(FileRange, PageBase)> {
        self.mapped.as_ref().map(|mapped| mapped.within(range)).unwrap_or_default()
    }

    /// Frees a copy whose pages the kernel has dropped, except where it has read them again.
    pub(crate) fn forget_page_copy(&mut self, copy: &Arc<PageCopy>) {
        let Some(mapped) = &mut self.mapped else { return };
        for (range, base) in mapped.within(FileRange { offset: copy.offset, length: copy.bytes.len() as u64 }) {
            if matches!(&base, PageBase::Copied(other) if Arc::ptr_eq(other, copy)) {
                mapped.remove(range);
            }
        }
    }

    /// Whether another client may have changed the file since the kernel got a page of it.
    pub(crate) fn may_have_stale_pages(&self) -> bool {
        match &self.mapped {
            Some(mapped) => mapped.own_version != self.attr.version || self.is_behind(),
            // A predecessor of an older release has served the pages.
            None => self.is_shared(),
        }
    }

    /// The version of the file that the kernel's pages have, apart from this client's changes.
    pub(crate) fn version_of_pages(&self) -> Option<u64> {
        self.mapped.as_ref().map(|mapped| mapped.shown_version)
    }

    /// Records that a predecessor has served pages, whose bases are unknown.
    pub(crate) fn inherit_pages(&mut self, version: u64) {
        self.mapped = Some(Box::new(MappedPages::new(version)));
    }

    pub(crate) fn has_mapped_pages(&self) -> bool {
        self.mapped.is_some()
    }

    /// Whether another client has changed the file since this last returned true.
    pub(crate) fn take_unshown_change(&mut self) -> bool {
        let version = self.attr.version;
        self.mapped.as_mut().is_some_and(|mapped| std::mem::replace(&mut mapped.shown_version, version) != version)
    }

    /// After an own commit: others may overwrite its bytes now, so their bases move to its extents.
    pub(super) fn commit_page_bases(&mut self, version: u64, content: &CommitContent) {
        let Some(mut mapped) = self.mapped.take() else { return };
        for known in [&mut mapped.own_version, &mut mapped.shown_version] {
            if *known + 1 == version {
                *known = version;
            }
        }
        let rewritten = self.written_ranges();
        for extent in if content.appends() { &[] } else { content.extents() } {
            for (range, base) in mapped.within(extent.range()) {
                if matches!(base, PageBase::Current) && !rewritten.overlaps(range.offset, range.end()) {
                    mapped.set(range, PageBase::Stored(*extent));
                }
            }
        }
        self.mapped = Some(mapped);
    }
}
