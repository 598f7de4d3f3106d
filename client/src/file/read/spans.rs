//! Fetches the small files of a batch by segment: files that lie near each other share a request.
//!
//! Not here: guessing the files that a program reads next (`neighbours.rs`).
//! Invariant: a span has at least two wanted extents, and no gap above [`GAP_BYTES_MAX`].

use std::ops::Range;
use std::sync::Arc;

use pando_types::limits::{CHECKSUM_BLOCK_BYTES, PACKED_FILE_BYTES_MAX};
use pando_types::request::Content;
use pando_types::{Extent, InodeId, SegmentId};

use super::prefetch::FETCH_BYTES;
use crate::file::Files;

/// Unwanted bytes between two files are fetched too, if that costs less than a request.
const GAP_BYTES_MAX: u64 = 256 << 10;

/// A range of a segment with several wanted extents.
#[derive(Debug, PartialEq, Eq)]
struct Span {
    /// The file whose limits the request counts against.
    inode: InodeId,
    segment: SegmentId,
    range: Range<u64>,
    extents: usize,
}

impl Files {
    /// Starts the shared requests for these ranges of files, as far as memory is free.
    pub(crate) fn prefetch_batch(self: &Arc<Self>, reads: &[(&Content, Range<u64>)]) {
        let mut wanted = Vec::new();
        for (content, range) in reads.iter().filter(|(content, _)| content.attr.size <= PACKED_FILE_BYTES_MAX as u64) {
            let parts = content.extents.iter().filter_map(|extent| extent.clip(range.start, range.end));
            let stored = parts.filter(|part| !part.segment.is_foreign() && !part.segment.is_logged());
            let missing = stored.filter(|part| !self.is_cached(content, *part));
            wanted.extend(missing.map(|part| (content.attr.inode, part)));
        }
        let block = CHECKSUM_BLOCK_BYTES as u64;
        for Span { inode, segment, range, .. } in spans(wanted) {
            let blocks = range.start - range.start % block..range.end.next_multiple_of(block);
            if blocks.end - blocks.start <= self.look_ahead_bytes(inode)
                && !self.prefetch_region(inode, segment, blocks)
            {
                return;
            }
        }
    }

    fn is_cached(&self, content: &Content, part: Extent) -> bool {
        let range = part.segment_offset..part.segment_offset + part.length;
        self.chunks.covers(part.segment, &range) || self.is_cached_locally(&content.attr, part)
    }
}

fn spans(mut wanted: Vec<(InodeId, Extent)>) -> Vec<Span> {
    wanted.sort_unstable_by_key(|(_, extent)| (extent.segment, extent.segment_offset));
    let mut spans: Vec<Span> = Vec::new();
    for (inode, extent) in wanted {
        let range = extent.segment_offset..extent.segment_offset + extent.length;
        match spans.last_mut() {
            Some(span)
                if span.segment == extent.segment
                    && range.start <= span.range.end + GAP_BYTES_MAX
                    && range.end - span.range.start <= FETCH_BYTES =>
            {
                span.range.end = span.range.end.max(range.end);
                span.extents += 1;
            }
            _ => spans.push(Span { inode, segment: extent.segment, range, extents: 1 }),
        }
    }
    spans.retain(|span| span.extents > 1);
    spans
}

#[cfg(test)]
mod tests {
    use pando_types::SessionId;

    use super::*;

    /// The ranges that are fetched for files of 100 KB, given by segment and place in it.
    fn ranges(files: impl IntoIterator<Item = (u64, u64)>) -> Vec<Range<u64>> {
        let wanted = files.into_iter().map(|(sequence, place)| {
            let segment = SegmentId { session: SessionId(1), sequence };
            (InodeId(1), Extent { offset: 0, length: 100_000, segment, segment_offset: place * 100_000 })
        });
        spans(wanted.collect()).into_iter().map(|span| span.range).collect()
    }

    #[test]
    fn near_files_share_a_request_in_any_order_and_others_do_not() {
        assert_eq!(ranges([(1, 5), (2, 3), (1, 2), (1, 9), (3, 1), (3, 0)]), [200_000..600_000, 0..200_000]);
    }

    #[test]
    fn whole_segment_takes_requests_of_a_bounded_size() {
        assert_eq!(ranges((0..80).map(|place| (1, place))), [0..4_100_000, 4_100_000..8_000_000]);
    }
}
