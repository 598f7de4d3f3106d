//! Write history: who has last changed which ranges of a file that several clients write.
//!
//! Key: inode. Value: version, first and last content version u64, then start, end, content version
//! and session u64 of each range. Only a commit whose write lease was interrupted reads it.
//! Invariant: the ranges ascend without overlap, and cover every change between the two versions.

use pando_types::{Format, FormatVersion, InodeId, RangeSet, SessionId};

use super::layout::Fields;
use super::{KeyKind, of_inode};
use crate::error::Corrupt;

const VERSION: &FormatVersion = Format::WriteHistory.only();
/// Each shared commit rewrites the record, which has 32 KiB with this many ranges.
const RANGES_MAX: usize = 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteHistory {
    /// The file's version before the first recorded change.
    first: u64,
    /// Its version after the last one. Any other change of the file leaves the history behind.
    last: u64,
    ranges: Vec<WrittenRange>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct WrittenRange {
    start: u64,
    end: u64,
    version: u64,
    /// The leader's id if the ranges of several sessions were merged.
    session: SessionId,
}

pub fn key(file: InodeId) -> Vec<u8> {
    of_inode(KeyKind::WriteHistory, file, 0)
}

impl WriteHistory {
    pub fn starting_at(version: u64) -> WriteHistory {
        WriteHistory { first: version, last: version, ranges: Vec::new() }
    }

    pub fn last_version(&self) -> u64 {
        self.last
    }

    /// Whether only `session` has changed these ranges after version `since`.
    pub fn spares(&self, ranges: &RangeSet, since: u64, session: SessionId) -> bool {
        let mut by_others = self.ranges.iter().filter(|range| range.version > since && range.session != session);
        self.first <= since && !by_others.any(|range| ranges.overlaps(range.start, range.end))
    }

    /// Records the commit that has made `version`.
    pub fn record(&mut self, ranges: &RangeSet, version: u64, session: SessionId) {
        let mut all = Vec::new();
        for old in &self.ranges {
            let mut start = old.start;
            while start < old.end {
                if let Some(end) = ranges.end_of(start) {
                    start = end;
                    continue;
                }
                let end = ranges.next_start(start).map_or(old.end, |next| next.min(old.end));
                all.push(WrittenRange { start, end, ..*old });
                start = end;
            }
        }
        all.extend(ranges.iter().map(|(start, end)| WrittenRange { start, end, version, session }));
        all.sort_unstable_by_key(|range| range.start);
        self.ranges = all;
        self.last = version;
        if self.ranges.len() > RANGES_MAX {
            self.merge_closest();
        }
    }

    /// Merges the ranges with the smallest gaps. That can only make a late commit fail needlessly.
    fn merge_closest(&mut self) {
        let mut gaps: Vec<u64> = self.ranges.windows(2).map(|pair| pair[1].start - pair[0].end).collect();
        let mut surplus = self.ranges.len() - RANGES_MAX;
        let (smaller, &mut gap_max, _) = gaps.select_nth_unstable(surplus - 1);
        surplus -= smaller.iter().filter(|gap| **gap < gap_max).count();
        self.ranges.dedup_by(|next, kept| {
            let gap = next.start - kept.end;
            if gap > gap_max || gap == gap_max && surplus == 0 {
                return false;
            }
            surplus -= usize::from(gap == gap_max);
            kept.end = next.end;
            kept.version = kept.version.max(next.version);
            if kept.session != next.session {
                kept.session = SessionId::LEADER;
            }
            true
        });
        assert_eq!(self.ranges.len(), RANGES_MAX);
    }

    pub fn encode(&self) -> Vec<u8> {
        let ranges = self.ranges.iter().flat_map(|range| [range.start, range.end, range.version, range.session.0]);
        let words = [self.first, self.last].into_iter().chain(ranges);
        [VERSION.number].into_iter().chain(words.flat_map(u64::to_le_bytes)).collect()
    }

    pub fn decode(bytes: &[u8]) -> Result<WriteHistory, Corrupt> {
        let mut fields = Fields::value(Format::WriteHistory, bytes)?;
        let mut history = WriteHistory { first: fields.u64()?, last: fields.u64()?, ranges: Vec::new() };
        while !fields.is_empty() {
            let start = fields.u64()?;
            let end = fields.u64()?;
            if start >= end || history.ranges.last().is_some_and(|last| last.end > start) {
                return Err(Corrupt("the ranges of a write history overlap".into()));
            }
            history.ranges.push(WrittenRange { start, end, version: fields.u64()?, session: SessionId(fields.u64()?) });
        }
        Ok(history)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: SessionId = SessionId(1);
    const OTHER: SessionId = SessionId(2);

    fn range(start: u64, end: u64) -> RangeSet {
        RangeSet::from_iter([(start, end)])
    }

    #[test]
    fn only_later_changes_of_others_in_the_same_bytes_count() {
        let mut history = WriteHistory::starting_at(5);
        history.record(&range(0, 100), 6, OTHER);
        history.record(&range(40, 60), 7, ONE);
        assert!(history.spares(&range(40, 60), 5, ONE));
        assert!(history.spares(&range(100, 200), 5, ONE));
        assert!(!history.spares(&range(59, 61), 5, ONE));
        assert!(history.spares(&range(0, 100), 6, ONE));
        assert!(!history.spares(&range(100, 200), 4, ONE), "nothing is known of version 5");
        assert_eq!(WriteHistory::decode(&history.encode()).unwrap(), history);
    }

    #[test]
    fn full_history_forgets_no_change_and_keeps_the_large_gaps() {
        let mut history = WriteHistory::starting_at(1);
        let start_of = |rank: u64| rank * 10 + rank / 100 * 1000;
        for rank in 0..3000 {
            history.record(&range(start_of(rank), start_of(rank) + 9), rank + 2, SessionId(rank + 10));
        }
        assert_eq!(history.ranges.len(), RANGES_MAX);
        assert!((0..3000).all(|rank| !history.spares(&range(start_of(rank), start_of(rank) + 1), rank + 1, ONE)));
        assert!(history.spares(&range(start_of(99) + 9, start_of(100)), 1, ONE));
    }
}
