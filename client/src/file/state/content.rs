//! The content map: the known part of an open file's committed extents and inline bytes.
//!
//! Not here: uncommitted changes (`dirty.rs`, `sealed.rs`, `pending.rs`).
//!
//! Invariants:
//! - The whole map belongs to one version of the file.
//! - An unknown range is never treated as a hole.
//! - The map holds at most [`EXTENTS_KEPT_MAX`] extents plus one page.

use std::collections::BTreeMap;

use pando_types::command::CommitContent;
use pando_types::request::Content;
use pando_types::{Extent, RangeSet};

/// Enough for 1 TiB in large blocks. It takes about 5 MB of memory.
const EXTENTS_KEPT_MAX: usize = 64 << 10;

/// The committed content at an offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommittedRange {
    /// The page of the map at this offset must be fetched.
    Unknown,
    /// This extent, from the offset on.
    Stored(Extent),
    /// Inline bytes up to this offset (exclusive).
    Inline(u64),
    /// Zeros up to this offset (exclusive).
    Hole(u64),
}

/// The known committed content of one version of a file.
#[derive(Debug, Default)]
pub(crate) struct ContentMap {
    version: u64,
    inline: Vec<u8>,
    extents: BTreeMap<u64, Extent>,
    known: RangeSet,
}

impl ContentMap {
    /// The map of a file that is known to be empty.
    pub(crate) fn empty(version: u64) -> ContentMap {
        let mut map = ContentMap { version, ..ContentMap::default() };
        map.known.insert(0, u64::MAX);
        map
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn inline(&self) -> &[u8] {
        &self.inline
    }

    /// Makes all ranges unknown, and sets the version.
    pub(crate) fn forget(&mut self, version: u64) {
        *self = ContentMap { version, ..ContentMap::default() };
    }

    /// Adds the page that was fetched for offset `from`. A page of a newer version replaces the
    /// map, and a page of an older version is ignored.
    pub(crate) fn insert_page(&mut self, from: u64, page: &Content) {
        if page.attr.version < self.version {
            return;
        }
        if page.attr.version > self.version || self.extents.len() > EXTENTS_KEPT_MAX {
            self.forget(page.attr.version);
        }
        self.inline.clone_from(&page.inline);
        let to = match page.extents.last() {
            Some(last) if page.more => last.end(),
            _ => u64::MAX,
        };
        for extent in &page.extents {
            self.put(*extent);
        }
        self.known.insert(from, to);
    }

    pub(crate) fn find(&self, at: u64) -> CommittedRange {
        let Some(known_end) = self.known.end_of(at) else { return CommittedRange::Unknown };
        if let Some(extent) = self.extents.range(..=at).next_back().and_then(|(_, e)| e.clip(at, u64::MAX)) {
            return CommittedRange::Stored(extent);
        }
        let next = self.extents.range(at + 1..).next().map_or(u64::MAX, |(&start, _)| start).min(known_end);
        match self.inline.len() as u64 {
            inline if at < inline => CommittedRange::Inline(next.min(inline)),
            _ => CommittedRange::Hole(next),
        }
    }

    /// Applies a commit of this client in the same way as the server did. `version` and `size` are
    /// those after the commit.
    pub(crate) fn apply(
        &mut self,
        (version, size): (u64, u64),
        cut: Option<u64>,
        punched: &RangeSet,
        content: &CommitContent,
    ) {
        self.version = version;
        if let Some(cut) = cut {
            self.hide(cut, u64::MAX);
            self.inline.truncate(usize::try_from(cut).unwrap_or(usize::MAX));
            self.known.insert(cut, u64::MAX);
        }
        for (from, to) in punched.iter() {
            self.hide(from, to);
            self.known.insert(from, to);
        }
        match content {
            // The versions are consecutive, so no other client has moved the end of the file.
            CommitContent::Extents(extents) | CommitContent::Appended { extents, .. } => extents.iter().for_each(|e| {
                self.put(*e);
                self.known.insert(e.offset, e.end());
            }),
            CommitContent::AppendedInline(bytes) => {
                self.inline.resize(size as usize - bytes.len(), 0);
                self.inline.extend_from_slice(bytes);
            }
            CommitContent::Inline(bytes) => {
                *self = ContentMap { inline: bytes.clone(), ..ContentMap::empty(version) };
            }
        }
    }

    /// Makes a range read as zeros.
    fn hide(&mut self, from: u64, to: u64) {
        self.remove(from, to);
        let end = (self.inline.len() as u64).min(to);
        if from < end {
            self.inline[from as usize..end as usize].fill(0);
        }
    }

    fn put(&mut self, extent: Extent) {
        self.remove(extent.offset, extent.end());
        self.extents.insert(extent.offset, extent);
    }

    fn remove(&mut self, from: u64, to: u64) {
        while let Some((&start, &extent)) = self.extents.range(..to).next_back() {
            if extent.end() <= from || from >= to {
                return;
            }
            self.extents.remove(&start);
            for rest in [extent.clip(0, from), extent.clip(to, u64::MAX)].into_iter().flatten() {
                self.extents.insert(rest.offset, rest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::testing::attr;
    use pando_types::{InodeId, SegmentId, SessionId};

    fn extent(offset: u64, length: u64, segment: u64) -> Extent {
        Extent { offset, length, segment: SegmentId { session: SessionId(1), sequence: segment }, segment_offset: 0 }
    }

    #[test]
    fn a_page_that_is_not_loaded_is_unknown_and_not_a_hole() {
        let mut map = ContentMap::default();
        let mut page =
            Content { attr: attr(InodeId(9)), inline: Vec::new(), extents: vec![extent(0, 10, 1)], more: true };
        page.attr.version = 3;
        map.insert_page(0, &page);
        assert_eq!(map.find(4), CommittedRange::Stored(extent(0, 10, 1).clip(4, 10).unwrap()));
        assert_eq!(map.find(10), CommittedRange::Unknown);
        map.insert_page(10, &Content { extents: vec![extent(20, 5, 2)], more: false, ..page.clone() });
        assert_eq!(map.find(10), CommittedRange::Hole(20));
        assert_eq!(map.find(25), CommittedRange::Hole(u64::MAX));
        let old = Content { attr: attr(InodeId(9)), extents: vec![], ..page.clone() };
        map.insert_page(0, &old);
        assert!(matches!(map.find(0), CommittedRange::Stored(_)), "an older page is ignored");
        page.attr.version = 4;
        page.extents = vec![extent(5, 5, 7)];
        map.insert_page(0, &page);
        assert_eq!(map.find(0), CommittedRange::Hole(5));
        assert_eq!(map.find(20), CommittedRange::Unknown, "a newer version replaces all");
    }

    #[test]
    fn a_punched_hole_does_not_reveal_inline_bytes() {
        let mut map = ContentMap::empty(1);
        map.apply((2, 100), None, &RangeSet::default(), &CommitContent::Inline(vec![7; 100]));
        assert_eq!(map.find(0), CommittedRange::Inline(100));
        let mut punched = RangeSet::default();
        punched.insert(10, 20);
        map.apply((3, 5010), Some(50), &punched, &CommitContent::Extents(vec![extent(5000, 10, 1)]));
        assert_eq!(&map.inline()[..50], [&[7u8; 10][..], &[0; 10], &[7; 30]].concat());
        assert_eq!(map.find(50), CommittedRange::Hole(5000));
    }
}
