//! A set of byte offsets, stored as ranges.
//!
//! Invariant: ranges are not empty, do not overlap and do not touch, so equal sets have equal
//! ranges.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::extent::FileRange;

/// Maps the start of each range to its end (exclusive).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeSet {
    ranges: BTreeMap<u64, u64>,
    bytes: u64,
}

impl RangeSet {
    /// Adds `[from, to)`.
    pub fn insert(&mut self, from: u64, to: u64) {
        if from >= to {
            return;
        }
        // Most insertions continue a range, or touch none.
        match self.ranges.range_mut(..=to).next_back() {
            Some((_, end)) if *end > from => return self.join(from, to),
            Some((_, end)) if *end == from => *end = to,
            _ => drop(self.ranges.insert(from, to)),
        }
        self.bytes += to - from;
    }

    /// Replaces the ranges that `[start, end)` touches by one.
    fn join(&mut self, mut start: u64, mut end: u64) {
        while let Some((&s, &e)) = self.ranges.range(..=end).next_back() {
            if e < start {
                break;
            }
            if s <= start && e >= end {
                return;
            }
            self.ranges.remove(&s);
            self.bytes -= e - s;
            start = start.min(s);
            end = end.max(e);
        }
        self.ranges.insert(start, end);
        self.bytes += end - start;
    }

    /// Removes `[from, to)`.
    pub fn remove(&mut self, from: u64, to: u64) {
        if from >= to {
            return;
        }
        let mut last_end = 0;
        if let Some((_, end)) = self.ranges.range_mut(..from).next_back().filter(|(_, end)| **end > from) {
            last_end = std::mem::replace(end, from);
            self.bytes -= last_end - from;
        }
        for (start, end) in self.ranges.extract_if(from..to, |_, _| true) {
            last_end = end;
            self.bytes -= end - start;
        }
        if last_end > to {
            self.ranges.insert(to, last_end);
            self.bytes += last_end - to;
        }
    }

    /// Adds all bytes of another set.
    pub fn merge(&mut self, other: &RangeSet) {
        other.iter().for_each(|(from, to)| self.insert(from, to));
    }

    /// Fills all gaps if there are more than `count_max` ranges.
    pub fn coarsen(&mut self, count_max: usize) {
        if self.len() > count_max
            && let Some(first) = self.first()
        {
            self.insert(first, self.end());
        }
    }

    pub fn to_file_ranges(&self) -> Vec<FileRange> {
        self.iter().map(|(from, to)| FileRange { offset: from, length: to - from }).collect()
    }

    /// The end of the range that contains `at`.
    pub fn end_of(&self, at: u64) -> Option<u64> {
        self.ranges.range(..=at).next_back().map(|(_, &e)| e).filter(|&e| e > at)
    }

    /// The start of the range that contains `at`.
    pub fn start_of(&self, at: u64) -> Option<u64> {
        self.ranges.range(..=at).next_back().filter(|(_, end)| **end > at).map(|(start, _)| *start)
    }

    /// The start of the first range that starts after `at`.
    pub fn next_start(&self, at: u64) -> Option<u64> {
        self.ranges.range(at + 1..).next().map(|(&s, _)| s)
    }

    /// The end of the last range that starts before `at`.
    pub fn previous_end(&self, at: u64) -> Option<u64> {
        self.ranges.range(..at).next_back().map(|(_, &end)| end)
    }

    /// Whether all of `[from, to)` is in the set.
    pub fn contains(&self, from: u64, to: u64) -> bool {
        from >= to || (to - from <= self.bytes && self.end_of(from).is_some_and(|end| end >= to))
    }

    /// Whether any byte of `[from, to)` is in the set.
    pub fn overlaps(&self, from: u64, to: u64) -> bool {
        from < to && self.previous_end(to).is_some_and(|end| end > from)
    }

    /// The parts of the ranges that lie in `[from, to)`, ascending.
    pub fn within(&self, from: u64, to: u64) -> impl Iterator<Item = (u64, u64)> + '_ {
        let first = self.start_of(from).unwrap_or(from).min(to);
        self.ranges.range(first..to).map(move |(&start, &end)| (start.max(from), end.min(to)))
    }

    /// All ranges, ascending.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.ranges.iter().map(|(&s, &e)| (s, e))
    }

    /// The first byte in the set.
    pub fn first(&self) -> Option<u64> {
        self.ranges.keys().next().copied()
    }

    /// Where the last range ends, or 0.
    pub fn end(&self) -> u64 {
        self.ranges.last_key_value().map_or(0, |(_, end)| *end)
    }

    /// Number of ranges.
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Bytes in the set.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl FromIterator<(u64, u64)> for RangeSet {
    fn from_iter<I: IntoIterator<Item = (u64, u64)>>(ranges: I) -> RangeSet {
        let mut set = RangeSet::default();
        ranges.into_iter().for_each(|(from, to)| set.insert(from, to));
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_set_matches_a_bitmap() {
        let mut seed = 7u64;
        let mut random_below = |limit: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) % limit
        };
        for _ in 0..200 {
            let mut set = RangeSet::default();
            let mut reference = [false; 64];
            for _ in 0..60 {
                let from = random_below(64) as usize;
                let to = from + random_below(65 - from as u64) as usize;
                let add = random_below(2) == 0;
                reference[from..to].fill(add);
                match add {
                    true => set.insert(from as u64, to as u64),
                    false => set.remove(from as u64, to as u64),
                }
                let ranges: Vec<_> = set.iter().collect();
                assert!(ranges.windows(2).all(|w| w[0].1 < w[1].0), "{ranges:?}");
                assert_eq!(set.bytes(), reference.iter().filter(|b| **b).count() as u64);
                for (at, is_member) in reference.iter().enumerate() {
                    assert_eq!(set.end_of(at as u64).is_some(), *is_member, "{at} in {ranges:?}");
                }
                assert_eq!(set.contains(20, 30), reference[20..30].iter().all(|is_member| *is_member));
                let next = (from + 1..64).find(|&i| reference[i] && !reference[i - 1]);
                assert_eq!(set.next_start(from as u64), next.map(|n| n as u64));
                let within = Vec::from_iter(set.within(20, 40).flat_map(|(start, end)| start..end));
                assert_eq!(within, Vec::from_iter((20..40).filter(|at| reference[*at as usize])));
            }
        }
    }
}
