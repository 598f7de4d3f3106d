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
        (self.count == TOUCHES_MIN).then(|| all_reads(tensors, self.margin))
    }

    /// Whether the last read was for a touch, and so was the one before it.
    pub(super) fn is_continued(&self) -> bool {
        self.is_continued
    }
}

/// Whether a run can be all that the kernel reads for a touch, or the part before it.
pub(super) fn is_touch(tensors: &Tensors, run: &Range<u64>) -> bool {
    run.end - run.start <= 2 * KERNEL_READ_BYTES && tensors.has_start_in(run.start..run.end + PAGE_BYTES)
}

/// What the kernel reads for the touches of all tensors, with `margin` on each side of a fault.
pub(super) fn all_reads(tensors: &Tensors, margin: u64) -> RangeSet {
    let mut reads = RangeSet::default();
    let mut cached_end = 0;
    for page in tensors.starts().map(|start| start - start % PAGE_BYTES) {
        if page >= cached_end {
            cached_end = tensors.end().min(page + margin);
            reads.insert(page.saturating_sub(margin), cached_end);
        }
    }
    reads
}
