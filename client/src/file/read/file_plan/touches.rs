//! Recognizes a program that touches the first byte of each tensor, as `from_pretrained` does with
//! all shards before it copies any. Pure.

use std::ops::Range;

use pando_types::RangeSet;

use super::tensors::Tensors;

/// The kernel's pages are at least this large. With larger ones no touch is recognized.
const PAGE_BYTES: u64 = 4096;
/// A program that copies tensors also begins each with a touch, but then reads on.
const TOUCHES_MIN: u32 = 3;

/// The latest reads, as far as each was for a fault at the start of a tensor.
#[derive(Debug, Default)]
pub(super) struct Touches {
    count: u32,
    /// The kernel reads this much on each side of a fault.
    margin: u64,
}

impl Touches {
    /// Records a read. Returns what the kernel will read for all touches, once they are certain.
    pub(super) fn read(&mut self, tensors: &Tensors, read: &Range<u64>) -> Option<RangeSet> {
        // The pages before a fault may be cached, so only the first read shows the margin.
        let margin = self.margin.max((read.end - read.start) / 2);
        let fault = read.end.saturating_sub(margin);
        if !tensors.has_start_in(fault..fault + PAGE_BYTES) {
            *self = Touches::default();
            return None;
        }
        *self = Touches { count: self.count + 1, margin };
        (self.count == TOUCHES_MIN).then(|| self.all_reads(tensors))
    }

    /// Whether the last two reads were touches.
    pub(super) fn is_continued(&self) -> bool {
        self.count >= 2
    }

    fn all_reads(&self, tensors: &Tensors) -> RangeSet {
        let mut reads = RangeSet::default();
        let mut cached_end = 0;
        for page in tensors.starts().map(|start| start - start % PAGE_BYTES) {
            if page >= cached_end {
                cached_end = tensors.end().min(page + self.margin);
                reads.insert(page.saturating_sub(self.margin), cached_end);
            }
        }
        reads
    }
}
