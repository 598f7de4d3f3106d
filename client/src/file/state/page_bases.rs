//! What the kernel's pages of a writable file held before a program could change them.
//!
//! The kernel writes a mapped page back whole. Only the bytes that differ from its base were stored
//! by the program; the others may have been changed by other clients since.
//! Not here: following the file (`mapped.rs`), reading and merging pages (`file/mapped.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pando_types::{Extent, FileRange, RangeSet, SegmentId};

use crate::file::state::page_copies::{PageCopies, PageCopy};

/// The most ranges with a base, at about 100 bytes each.
const BASES_MAX: usize = 256 << 10;
/// A purge begins with this many, which cover 8 GiB of random page faults. Its writes add more.
const PURGED_BASES_MIN: usize = BASES_MAX / 4;

/// Where the earlier content of some pages is.
#[derive(Clone)]
pub(crate) enum PageBase {
    Zeros,
    Copied(Arc<PageCopy>),
    /// In a pinned segment. The extent may be larger than the range.
    Stored(Extent),
    /// In this client's uncommitted changes, so the file still has it.
    Current,
}

pub(super) struct MappedPages {
    /// The end and the base of each range, by its start.
    bases: BTreeMap<u64, (u64, PageBase)>,
    /// How many of these ranges lie in each segment.
    segments: BTreeMap<SegmentId, usize>,
    /// While the kernel drops all pages: the ranges that have got a base since it began.
    renewed: Option<RangeSet>,
    pub(super) copies: Arc<PageCopies>,
    /// While the file has this version, only this client has changed it since the first page.
    pub(super) own_version: u64,
    /// The same, since the kernel has last dropped all pages.
    pub(super) shown_version: u64,
}

impl PageBase {
    pub(crate) fn segment(&self) -> Option<SegmentId> {
        if let PageBase::Stored(extent) = self { Some(extent.segment) } else { None }
    }

    fn continues(&self, next: &PageBase) -> bool {
        match (self, next) {
            (PageBase::Zeros, PageBase::Zeros) | (PageBase::Current, PageBase::Current) => true,
            (PageBase::Stored(one), PageBase::Stored(other)) => {
                let position = |extent: &Extent| extent.segment_offset.wrapping_sub(extent.offset);
                one.segment == other.segment && position(one) == position(other)
            }
            _ => false,
        }
    }
}

impl MappedPages {
    pub(super) fn new(version: u64, copies: Arc<PageCopies>) -> MappedPages {
        MappedPages {
            bases: BTreeMap::new(),
            segments: BTreeMap::new(),
            renewed: None,
            copies,
            own_version: version,
            shown_version: version,
        }
    }

    pub(super) fn segments(&self) -> BTreeSet<SegmentId> {
        self.segments.keys().copied().collect()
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
            if at < start {
                self.remove(FileRange::between(at, start));
            }
            at = end;
        }
    }

    fn insert(&mut self, start: u64, end: u64, base: PageBase) {
        if let Some(segment) = base.segment() {
            *self.segments.entry(segment).or_default() += 1;
        }
        self.bases.insert(start, (end, base));
    }

    fn take(&mut self, start: u64) -> (u64, PageBase) {
        let (end, base) = self.bases.remove(&start).expect("the range was just found");
        if let Some(segment) = base.segment() {
            let count = self.segments.get_mut(&segment).expect("each stored range is counted");
            *count -= 1;
            if *count == 0 {
                self.segments.remove(&segment);
            }
        }
        (end, base)
    }

    pub(super) fn within(&self, range: FileRange) -> Vec<(FileRange, PageBase)> {
        let below = self.bases.range(..range.end()).rev().take_while(|(_, (end, _))| *end > range.offset);
        let clip = |start: u64, end: u64| FileRange::between(start.max(range.offset), end.min(range.end()));
        let mut bases: Vec<_> = below.map(|(start, (end, base))| (clip(*start, *end), base.clone())).collect();
        bases.reverse();
        bases
    }

    pub(super) fn remove(&mut self, range: FileRange) {
        while let Some((&start, (end, _))) = self.bases.range(..range.end()).next_back()
            && *end > range.offset
        {
            let (end, base) = self.take(start);
            if end > range.end() {
                self.insert(range.end(), end, base.clone());
            }
            if start < range.offset {
                self.insert(start, range.offset, base);
            }
        }
    }

    pub(super) fn set(&mut self, range: FileRange, base: PageBase) {
        if range.length == 0 {
            return;
        }
        self.remove(range);
        let has_room = self.bases.len() < BASES_MAX;
        if let Some(renewed) = self.renewed.as_mut().filter(|renewed| renewed.len() < BASES_MAX) {
            renewed.insert(range.offset, range.end());
        }
        match self.bases.range_mut(..range.offset).next_back() {
            Some((_, (end, last))) if *end == range.offset && last.continues(&base) => *end = range.end(),
            _ if has_room => self.insert(range.offset, range.end(), base),
            _ => {}
        }
    }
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
        assert_eq!(Vec::from_iter(mapped.within(FileRange::ALL).into_iter().map(|(range, _)| range)), [page(7)]);
    }
}
