//! Recognizes a program that touches the first byte of each tensor, as `from_pretrained` does with
//! all shards before it copies any. Pure.

use std::ops::Range;

use pando_types::RangeSet;

use super::tensors::Tensors;
use crate::file::read::prefetch::KERNEL_READ_BYTES;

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
    is_continued: bool,
}

impl Touches {
    /// Records a read. Returns what the kernel will read for all touches, once they are certain.
    pub(super) fn read(&mut self, tensors: &Tensors, read: &Range<u64>) -> Option<RangeSet> {
        let starts_tensor = |page: u64| tensors.has_start_in(page..page + PAGE_BYTES);
        let length = read.end - read.start;
        // The pages before a fault may be cached, so only the first read shows the margin. After
        // `POSIX_FADV_SEQUENTIAL` it is doubled, and each side of the fault takes a request.
        let margins = [Some(self.margin.max(length / 2)), (length == KERNEL_READ_BYTES).then_some(length)];
        let margin = margins.into_iter().flatten().find(|margin| starts_tensor(read.end.saturating_sub(*margin)));
        self.is_continued = self.count > 0;
        match margin {
            Some(margin) => {
                self.count += 1;
                self.margin = margin;
            }
            None if starts_tensor(read.end) => return None,
            None => *self = Touches::default(),
        }
        (self.count == TOUCHES_MIN).then(|| self.all_reads(tensors))
    }

    /// Whether the last read was for a touch, and so was the one before it.
    pub(super) fn is_continued(&self) -> bool {
        self.is_continued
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
