//! What the kernel's pages of a writable file held before a program could change them.
//!
//! The kernel writes a mapped page back whole. Only the bytes that differ from its base were stored
//! by the program; the others may have been changed by other clients since.
//! Not here: following the file (`mapped.rs`), reading and merging pages (`file/mapped.rs`).

use std::sync::Arc;

use pando_types::{FileRange, RangeSet};

use crate::file::state::base_map::{BASES_MAX, BaseMap, PageBase};
use crate::file::state::page_copies::{PageCopies, PageCopy};

/// A purge begins with this many, which cover 8 GiB of random page faults. Its writes add more.
const PURGED_BASES_MIN: usize = BASES_MAX / 4;
/// A copy is saved in pieces, because a change of a piece saves its rest again.
const SAVED_COPY_BYTES_MAX: u64 = 15 << 10;

pub(super) struct MappedPages {
    pub(super) bases: BaseMap,
    /// The same for a successor, without the copies that only save a read.
    pub(super) saved: BaseMap,
    /// The committed content beneath the uncommitted bytes of pages (`rebase.rs`).
    pub(super) replaced: BaseMap,
    /// Counts the changes of the content by programs on this client.
    pub(super) own_changes: u64,
    /// The shard has refused the uncommitted bytes, because another client has written among them.
    pub(super) needs_rebase: bool,
    /// The present step has given pages a base that outlasts the uncommitted bytes.
    pub(super) has_settled_bases: bool,
    /// While the kernel drops all pages: the ranges that have got a base since it began.
    renewed: Option<RangeSet>,
    pub(super) copies: Arc<PageCopies>,
    /// While the file has this version, only this client has changed it since the first page.
    pub(super) own_version: u64,
    /// The same, since the kernel has last dropped all pages.
    pub(super) shown_version: u64,
    /// This client was running and in contact during all changes up to this version.
    pub(super) witnessed_version: u64,
}

/// The ranges whose pages may lack a direct write (`bypassed.rs`).
#[derive(Default)]
pub(super) struct BypassedPages {
    pub(super) ranges: RangeSet,
    /// The reads of pages in progress. Their pages have no bases yet.
    pub(super) reads: u32,
    /// For a successor: it includes all ranges that have ever been marked.
    pub(super) span: Option<FileRange>,
}

impl MappedPages {
    pub(super) fn new(version: u64, copies: Arc<PageCopies>) -> MappedPages {
        MappedPages {
            bases: BaseMap::default(),
            saved: BaseMap::with_change_list(),
            replaced: BaseMap::with_change_list(),
            own_changes: 0,
            needs_rebase: false,
            has_settled_bases: false,
            renewed: None,
            copies,
            own_version: version,
            shown_version: version,
            witnessed_version: version,
        }
    }

    pub(super) fn begin_purge(&mut self) -> bool {
        let is_due = self.renewed.is_none() && self.bases.len() >= PURGED_BASES_MIN;
        if is_due {
            self.renewed = Some(RangeSet::default());
        }
        is_due
    }

    pub(super) fn end_purge(&mut self) {
        let renewed = self.renewed.take().expect("the purge has begun");
        let mut at = 0;
        for (start, end) in renewed.iter().chain([(u64::MAX, u64::MAX)]) {
            self.bases.remove(FileRange::between(at, start));
            self.saved.remove(FileRange::between(at, start));
            at = end;
        }
    }

    fn note_renewed(&mut self, range: FileRange) {
        if let Some(renewed) = self.renewed.as_mut().filter(|renewed| renewed.len() < BASES_MAX) {
            renewed.insert(range.offset, range.end());
        }
    }

    pub(super) fn set(&mut self, range: FileRange, base: PageBase) {
        self.note_renewed(range);
        self.save(range, &base);
        self.bases.set(range, base);
    }

    /// Takes a copy of what the bases of its range have.
    pub(super) fn cache(&mut self, copy: Arc<PageCopy>) {
        self.note_renewed(copy.range());
        self.bases.set(copy.range(), PageBase::Copied(copy));
    }

    fn save(&mut self, range: FileRange, base: &PageBase) {
        if !matches!(base, PageBase::Copied(_)) {
            return self.saved.set(range, base.clone());
        }
        for start in (range.offset..range.end()).step_by(SAVED_COPY_BYTES_MAX as usize) {
            self.saved.set(FileRange::between(start, range.end().min(start + SAVED_COPY_BYTES_MAX)), base.clone());
        }
    }

    /// The parts of a range whose base is the uncommitted content, here or for a successor.
    pub(super) fn current_ranges(&self, range: FileRange) -> RangeSet {
        let ranges = [&self.bases, &self.saved].into_iter().flat_map(|map| map.ranges_where(range, is_current));
        ranges.map(|range| (range.offset, range.end())).collect()
    }

    /// Gives those parts a base that has the same bytes, and lasts.
    pub(super) fn replace_current(&mut self, range: FileRange, base: &PageBase) {
        for range in self.saved.ranges_where(range, is_current) {
            self.save(range, base);
            self.has_settled_bases = true;
        }
        for range in self.bases.ranges_where(range, is_current) {
            self.note_renewed(range);
            self.bases.set(range, base.clone());
        }
    }
}

fn is_current(base: &PageBase) -> bool {
    matches!(base, PageBase::Current)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::budget::Budget;

    #[test]
    fn purge_keeps_only_the_bases_of_pages_that_were_read_during_it() {
        let page = |number: usize| FileRange { offset: number as u64 * 8192, length: 4096 };
        let mut mapped = MappedPages::new(1, PageCopies::new(Budget::new(1 << 20, 0)));
        for number in 0..PURGED_BASES_MIN {
            assert!(!mapped.begin_purge());
            mapped.set(page(number), PageBase::Zeros);
        }
        assert!(mapped.begin_purge() && !mapped.begin_purge());
        mapped.set(page(7), PageBase::Zeros);
        mapped.end_purge();
        for map in [mapped.bases, mapped.saved] {
            assert_eq!(map.ranges_where(FileRange::ALL, |_| true), [page(7)]);
        }
    }
}
