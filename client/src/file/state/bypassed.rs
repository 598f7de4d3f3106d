//! The bytes that direct writes have changed behind the kernel's pages.
//!
//! Linux drops the pages of a range before it sends a direct write, but a page fault can read them
//! again before the write is accepted. Such a page must be merged when it is written back.
//! Not here: the merge (`file/mapped.rs`).
//!
//! Invariant: a direct write does not change the content of a page's base.

use pando_types::FileRange;

use crate::file::state::base_map::PageBase;
use crate::file::state::page_bases::MappedPages;
use crate::file::state::{ByteSource, FileState};

/// More are joined into one, which only causes needless merges.
const RANGES_MAX: usize = 16 << 10;

impl FileState {
    /// Call it before a write is buffered that does not change the kernel's pages.
    pub(crate) fn note_direct_write(&mut self, range: FileRange) {
        let mut may_have_pages = self.bypassed.reads > 0;
        if let Some(mut mapped) = self.mapped.take() {
            may_have_pages |= !mapped.bases.within(range).is_empty();
            for current in mapped.current_ranges(range).to_file_ranges() {
                self.keep_present_bytes(&mut mapped, current);
            }
            mapped.replaced.remove(range);
            mapped.own_changes += 1;
            self.mapped = Some(mapped);
        }
        if may_have_pages {
            self.mark_bypassed(range);
        }
    }

    /// Gives a range whose base is the uncommitted content a base that a write does not change.
    fn keep_present_bytes(&self, mapped: &mut MappedPages, range: FileRange) {
        let mut at = range.offset;
        while at < range.end()
            && let Ok((source, to)) = self.source(at, range.end())
        {
            let base = match source {
                ByteSource::Dirty => {
                    let mut bytes = Vec::new();
                    self.dirty.copy(at, to, &mut bytes);
                    PageBase::Copied(mapped.copies.copy(self.inode, at, &bytes))
                }
                ByteSource::Sealed(piece) => self.base_of(&piece, &mapped.copies),
                ByteSource::Stored(extent) => PageBase::Stored(extent),
                ByteSource::Hole => PageBase::Zeros,
                // Pages with such bytes have got a copy as their base.
                ByteSource::Inline => PageBase::Current,
            };
            mapped.replace_current(FileRange::between(at, to), &base);
            at = to;
        }
    }

    pub(crate) fn mark_bypassed(&mut self, range: FileRange) {
        self.bypassed.ranges.insert(range.offset, range.end());
        self.bypassed.ranges.coarsen(RANGES_MAX);
        let span = self.bypassed.span.unwrap_or(range);
        self.bypassed.span = Some(FileRange::between(span.offset.min(range.offset), span.end().max(range.end())));
    }

    /// What a successor must mark. It never shrinks: the kernel repeats an unanswered page write.
    pub(crate) fn bypassed_span(&self) -> Option<FileRange> {
        self.bypassed.span
    }

    pub(crate) fn is_bypassed(&self, range: FileRange) -> bool {
        self.bypassed.ranges.overlaps(range.offset, range.end())
    }

    /// Whether a range is bypassed. From now on, only later writes count.
    pub(crate) fn take_bypassed(&mut self, range: FileRange) -> bool {
        let is_bypassed = self.is_bypassed(range);
        self.bypassed.ranges.remove(range.offset, range.end());
        self.bypassed.ranges.coarsen(RANGES_MAX);
        is_bypassed
    }

    /// The kernel has no pages in this range, and the new ones include all earlier writes.
    pub(crate) fn begin_page_read(&mut self, range: FileRange) {
        self.bypassed.reads += 1;
        self.take_bypassed(range);
    }

    pub(crate) fn end_page_read(&mut self) {
        self.bypassed.reads -= 1;
    }
}
