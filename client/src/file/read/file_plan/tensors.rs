//! The places of the tensors in a safetensors file, and the slices of them that a rank reads. Pure.
//!
//! Invariant: the tensors are sorted, lie in the file, and do not overlap.

use std::collections::HashMap;
use std::ops::Range;

use pando_types::RangeSet;
use serde::Deserialize;

use super::formats::HEADER_OFFSET;
use crate::file::read::prefetch::KERNEL_READ_BYTES;

/// The kernel reads this much on each side of the page of a fault.
const MARGIN: u64 = KERNEL_READ_BYTES / 2;

/// The tensors of one file.
#[derive(Debug)]
pub(crate) struct Tensors(Vec<Range<u64>>);

/// An entry of the header. The one with the file's metadata has no offsets.
#[derive(Deserialize)]
struct HeaderEntry {
    data_offsets: Option<(u64, u64)>,
}

/// A part of a tensor, in fractions of its length.
#[derive(Debug, Clone, Copy)]
struct TensorPart {
    start: f64,
    end: f64,
}

impl Tensors {
    /// Returns `None` if the header does not describe such a file.
    pub(crate) fn parse(header: &[u8], file_bytes: u64) -> Option<Tensors> {
        let entries: HashMap<String, Option<HeaderEntry>> = serde_json::from_slice(header).ok()?;
        let base = HEADER_OFFSET + header.len() as u64;
        let mut tensors = Vec::new();
        for (start, end) in entries.into_values().filter_map(|entry| entry?.data_offsets) {
            if start < end {
                tensors.push(base.checked_add(start)?..base.checked_add(end)?);
            }
        }
        tensors.sort_unstable_by_key(|tensor| tensor.start);
        let are_apart = tensors.windows(2).all(|pair| pair[0].end <= pair[1].start);
        (are_apart && tensors.last()?.end <= file_bytes).then_some(Tensors(tensors))
    }

    pub(super) fn starts(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(|tensor| tensor.start)
    }

    pub(super) fn end(&self) -> u64 {
        self.0.last().expect("a model has tensors").end
    }

    pub(super) fn has_start_in(&self, range: Range<u64>) -> bool {
        let first = self.0.partition_point(|tensor| tensor.start < range.start);
        self.0.get(first).is_some_and(|tensor| tensor.start < range.end)
    }

    /// The bytes of the tensors of which a run has at least three quarters.
    pub(super) fn bytes_within(&self, run: &Range<u64>) -> u64 {
        let first = self.0.partition_point(|tensor| tensor.end <= run.start);
        let mut bytes = 0;
        for tensor in self.0[first..].iter().take_while(|tensor| tensor.start < run.end) {
            let length = tensor.end - tensor.start;
            if tensor.end.min(run.end) - tensor.start.max(run.start) >= length / 4 * 3 {
                bytes += length;
            }
        }
        bytes
    }

    /// If `read` lies in the same part of its tensor as `earlier_run` did in another, returns that
    /// part of all tensors.
    pub(super) fn slices(&self, earlier_run: &Range<u64>, read: &Range<u64>) -> Option<RangeSet> {
        let is_new_run = read.end < earlier_run.start || earlier_run.end < read.start;
        // The run at the start of the file is that of the header.
        if !is_new_run || earlier_run.start == 0 {
            return None;
        }
        let earlier_tensor = self.at(earlier_run.start.midpoint(earlier_run.end))?;
        let fault = read.start.midpoint(read.end);
        let tensor = self.at(fault)?;
        let part = TensorPart::of(earlier_run, earlier_tensor);
        let is_slice = tensor != earlier_tensor && part.end - part.start <= 0.5 && part.within(tensor).contains(&fault);
        if !is_slice {
            return None;
        }
        let slices = self.0.iter().map(|tensor| part.within(tensor));
        Some(slices.map(|slice| (slice.start, slice.end.min(self.end()))).collect())
    }

    fn at(&self, offset: u64) -> Option<&Range<u64>> {
        let index = self.0.partition_point(|tensor| tensor.end <= offset);
        self.0.get(index).filter(|tensor| tensor.contains(&offset))
    }
}

impl TensorPart {
    /// The part that a program has touched, if the kernel has read `run` for it.
    fn of(run: &Range<u64>, tensor: &Range<u64>) -> TensorPart {
        let length = (tensor.end - tensor.start) as f64;
        let fraction = |offset: u64| (offset.saturating_sub(tensor.start) as f64 / length).min(1.0);
        let start = (run.start + MARGIN).min(run.start.midpoint(run.end));
        let end = run.end.saturating_sub(MARGIN).max(start);
        TensorPart { start: fraction(start), end: fraction(end) }
    }

    /// The range that the kernel reads for this part of a tensor.
    fn within(self, tensor: &Range<u64>) -> Range<u64> {
        let length = (tensor.end - tensor.start) as f64;
        let offset = |fraction: f64| tensor.start + (fraction * length) as u64;
        offset(self.start).saturating_sub(MARGIN)..offset(self.end) + MARGIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_gives_sorted_tensors_without_metadata_and_empty_ones() {
        let header = br#"{"b": {"dtype": "U8", "data_offsets": [10, 30]}, "__metadata__": {"format": "pt"},
            "a": {"data_offsets": [0, 10]}, "c": {"data_offsets": [30, 30]}}  "#;
        let base = HEADER_OFFSET + header.len() as u64;
        let tensors = Tensors::parse(header, base + 30).unwrap();
        assert_eq!(tensors.0, [base..base + 10, base + 10..base + 30]);
    }

    #[test]
    fn header_that_does_not_fit_its_file_is_refused() {
        for header in [
            "",
            "{}",
            r#"{"a": 1}"#,
            r#"{"a": {"data_offsets": [0, 1000]}}"#,
            r#"{"a": {"data_offsets": [-1, 10]}}"#,
            r#"{"a": {"data_offsets": [0, 18446744073709551615]}}"#,
            r#"{"a": {"data_offsets": [0, 10]}, "b": {"data_offsets": [5, 20]}}"#,
        ] {
            assert!(Tensors::parse(header.as_bytes(), 1000).is_none(), "{header}");
        }
    }
}
