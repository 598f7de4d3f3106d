//! A map from the ranges of a file to where their earlier content is. This module is pure.
//!
//! Invariant: a range that finds no room has no base. It never keeps an outdated one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pando_types::{Extent, FileRange, SegmentId};
use serde::{Deserialize, Serialize};

use crate::file::state::page_copies::PageCopy;

/// The most ranges of one map, at about 100 bytes each.
pub(crate) const BASES_MAX: usize = 256 << 10;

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

/// What a base is the earlier content of.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum BaseRole {
    KernelPages,
    UncommittedBytes,
}

#[derive(Default)]
pub(super) struct BaseMap {
    /// The end and the base of each range, by its start.
    ranges: BTreeMap<u64, (u64, PageBase)>,
    /// How many of these ranges lie in each segment.
    segments: BTreeMap<SegmentId, usize>,
    /// The starts of the ranges that have changed, if records follow the map.
    changed: Option<BTreeSet<u64>>,
}

impl PageBase {
    pub(crate) fn segment(&self) -> Option<SegmentId> {
        if let PageBase::Stored(extent) = self { Some(extent.segment) } else { None }
    }

    /// Whether both take each byte of a file from the same place.
    pub(crate) fn has_same_source(&self, other: &PageBase) -> bool {
        match (self, other) {
            (PageBase::Zeros, PageBase::Zeros) | (PageBase::Current, PageBase::Current) => true,
            (PageBase::Stored(one), PageBase::Stored(other)) => {
                let position = |extent: &Extent| extent.segment_offset.wrapping_sub(extent.offset);
                one.segment == other.segment && position(one) == position(other)
            }
            _ => false,
        }
    }
}

impl BaseMap {
    pub(super) fn with_change_list() -> BaseMap {
        BaseMap { changed: Some(BTreeSet::new()), ..BaseMap::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.ranges.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    pub(super) fn segments(&self) -> impl Iterator<Item = SegmentId> {
        self.segments.keys().copied()
    }

    /// The starts that have changed since the last call, each with its present end and base.
    pub(super) fn take_changes(&mut self) -> Vec<(u64, Option<(u64, PageBase)>)> {
        let starts = self.changed.as_mut().map(std::mem::take).unwrap_or_default();
        starts.into_iter().map(|start| (start, self.ranges.get(&start).cloned())).collect()
    }

    fn note_change(&mut self, start: u64) {
        if let Some(changed) = &mut self.changed {
            changed.insert(start);
        }
    }

    fn insert(&mut self, start: u64, end: u64, base: PageBase) {
        if let Some(segment) = base.segment() {
            *self.segments.entry(segment).or_default() += 1;
        }
        self.ranges.insert(start, (end, base));
        self.note_change(start);
    }

    fn take(&mut self, start: u64) -> (u64, PageBase) {
        let (end, base) = self.ranges.remove(&start).expect("the range was just found");
        if let Some(segment) = base.segment() {
            let count = self.segments.get_mut(&segment).expect("each stored range is counted");
            *count -= 1;
            if *count == 0 {
                self.segments.remove(&segment);
            }
        }
        self.note_change(start);
        (end, base)
    }

    /// The known bases in a range, ascending.
    pub(super) fn within(&self, range: FileRange) -> Vec<(FileRange, PageBase)> {
        let below = self.ranges.range(..range.end()).rev().take_while(|(_, (end, _))| *end > range.offset);
        let clip = |start: u64, end: u64| FileRange::between(start.max(range.offset), end.min(range.end()));
        let mut bases: Vec<_> = below.map(|(start, (end, base))| (clip(*start, *end), base.clone())).collect();
        bases.reverse();
        bases
    }

    pub(super) fn ranges_where(&self, range: FileRange, selects: impl Fn(&PageBase) -> bool) -> Vec<FileRange> {
        self.within(range).into_iter().filter(|(_, base)| selects(base)).map(|(range, _)| range).collect()
    }

    pub(super) fn remove(&mut self, range: FileRange) {
        while let Some((&start, (end, _))) = self.ranges.range(..range.end()).next_back()
            && *end > range.offset
            && range.length > 0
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

    /// Removes the bases that lie in a copy.
    pub(super) fn remove_copy(&mut self, copy: &Arc<PageCopy>) {
        let is_in_copy = |base: &PageBase| matches!(base, PageBase::Copied(other) if Arc::ptr_eq(other, copy));
        self.ranges_where(copy.range(), is_in_copy).into_iter().for_each(|range| self.remove(range));
    }

    pub(super) fn set(&mut self, range: FileRange, base: PageBase) {
        if range.length == 0 {
            return;
        }
        self.remove(range);
        let has_room = self.ranges.len() < BASES_MAX;
        match self.ranges.range_mut(..range.offset).next_back() {
            Some((&start, (end, last))) if *end == range.offset && last.has_same_source(&base) => {
                *end = range.end();
                self.note_change(start);
            }
            _ if has_room => self.insert(range.offset, range.end(), base),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_list_names_each_range_that_is_split_extended_or_removed() {
        let mut map = BaseMap::with_change_list();
        let mut change = |start, end, base| {
            map.set(FileRange::between(start, end), base);
            Vec::from_iter(map.take_changes().into_iter().map(|(start, now)| (start, now.map(|(end, _)| end))))
        };
        assert_eq!(change(0, 30, PageBase::Zeros), [(0, Some(30))]);
        assert_eq!(change(10, 20, PageBase::Current), [(0, Some(10)), (10, Some(20)), (20, Some(30))]);
        assert_eq!(change(20, 30, PageBase::Current), [(10, Some(30)), (20, None)]);
    }
}
