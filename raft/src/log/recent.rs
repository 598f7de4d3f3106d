//! Keeps a group's newest entries in memory, because apply and replication read them right away.
//!
//! Invariants: the entries are consecutive, end with the log's last entry, and take at most
//! [`RECENT_BYTES_MAX`].

use std::collections::VecDeque;
use std::ops::Range;

use crate::limits::RECENT_BYTES_MAX;
use crate::raft_types::RaftEntry;

#[derive(Default)]
pub(crate) struct RecentEntries {
    /// Each entry with its size in the log.
    entries: VecDeque<(RaftEntry, usize)>,
    bytes: usize,
}

impl RecentEntries {
    /// Adds the log's new last entry.
    pub fn push(&mut self, entry: RaftEntry, bytes: usize) {
        if self.entries.back().is_some_and(|(last, _)| last.log_id.index + 1 != entry.log_id.index) {
            self.clear();
        }
        self.bytes += bytes;
        self.entries.push_back((entry, bytes));
        while self.bytes > RECENT_BYTES_MAX {
            self.pop();
        }
    }

    /// Removes the entries up to `index`.
    pub fn purge(&mut self, index: u64) {
        while self.entries.front().is_some_and(|(entry, _)| entry.log_id.index <= index) {
            self.pop();
        }
    }

    fn pop(&mut self) {
        self.bytes -= self.entries.pop_front().map_or(0, |(_, bytes)| bytes);
    }

    pub fn clear(&mut self) {
        self.entries.clear();
        self.bytes = 0;
    }

    /// The entries of `range` up to `bytes_max` in total, but at least the first. `None` if they
    /// must be read from the database.
    pub fn range(&self, range: &Range<u64>, bytes_max: usize) -> Option<Vec<RaftEntry>> {
        let first = self.entries.front()?.0.log_id.index;
        let skip = usize::try_from(range.start.checked_sub(first)?).ok()?;
        let mut found = Vec::new();
        let mut sum = 0;
        for (entry, bytes) in self.entries.range(skip.min(self.entries.len())..) {
            sum += bytes;
            if entry.log_id.index >= range.end || sum > bytes_max && !found.is_empty() {
                break;
            }
            found.push(entry.clone());
        }
        Some(found)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use openraft::entry::RaftEntry as _;

    use super::*;
    use crate::raft_types::{EntryPayload, LogId, Payload};

    fn entry(index: u64) -> RaftEntry {
        let id = LogId::new(crate::raft_types::LeaderId { term: 1, node_id: 1 }, index);
        RaftEntry::new(id, EntryPayload::Normal(Payload(Bytes::from_static(b"x"))))
    }

    fn indices(recent: &RecentEntries, range: Range<u64>, bytes_max: usize) -> Option<Vec<u64>> {
        Some(recent.range(&range, bytes_max)?.iter().map(|e| e.log_id.index).collect())
    }

    #[test]
    fn recent_entries_match_the_log() {
        let mut recent = RecentEntries::default();
        assert_eq!(indices(&recent, 1..9, 99), None, "only the log knows whether there is anything");
        (5..9).for_each(|index| recent.push(entry(index), 10));
        assert_eq!(indices(&recent, 4..9, 99), None);
        assert_eq!(indices(&recent, 5..7, 99), Some(vec![5, 6]));
        assert_eq!(indices(&recent, 6..99, 99), Some(vec![6, 7, 8]));
        assert_eq!(indices(&recent, 5..9, 25), Some(vec![5, 6]));
        assert_eq!(indices(&recent, 5..9, 1), Some(vec![5]), "the first one always fits");
        assert_eq!(indices(&recent, 9..12, 99), Some(vec![]));
        recent.purge(6);
        assert_eq!((indices(&recent, 6..9, 99), indices(&recent, 7..9, 99)), (None, Some(vec![7, 8])));
    }

    #[test]
    fn recent_entries_are_bounded_and_consecutive() {
        let mut recent = RecentEntries::default();
        (1..4).for_each(|index| recent.push(entry(index), RECENT_BYTES_MAX / 2));
        assert_eq!(indices(&recent, 1..4, usize::MAX), None, "the oldest has gone");
        assert_eq!(indices(&recent, 2..4, usize::MAX), Some(vec![2, 3]));
        recent.push(entry(4), RECENT_BYTES_MAX + 1);
        assert_eq!(indices(&recent, 4..5, usize::MAX), None);
        recent.push(entry(5), 1);
        recent.push(entry(3), 1);
        assert_eq!(indices(&recent, 3..6, usize::MAX), Some(vec![3]), "a truncated log goes on from there");
    }
}
