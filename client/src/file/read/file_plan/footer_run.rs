//! Finds a program that reads the footers of numbered Parquet files one after the other, as when it
//! opens a dataset. Pure.
//!
//! Invariant: at most [`FILES_AHEAD`] footers of a directory are prefetched and not read.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use pando_types::InodeId;

const FILES_AHEAD: usize = 16;
/// Finding a file's name is slow. A program that waits for each footer never needs it more often.
const NAMING_INTERVAL: Duration = Duration::from_millis(10);

/// The footers that were read in one directory.
#[derive(Debug, Default)]
pub(crate) struct FooterRun {
    /// The last file that was not expected.
    last_name: String,
    /// Has that name. It is another directory if the name is a link.
    directory: Option<InodeId>,
    named_at: Option<Instant>,
    /// The files with prefetched footers, in their order.
    ahead: VecDeque<InodeId>,
    /// The last file that was asked for. `None` without a run, and after the directory's end.
    frontier: Option<NumberedName>,
}

#[derive(Debug)]
struct NumberedName {
    prefix: String,
    number: u64,
    /// With leading zeros.
    digits: usize,
    suffix: String,
}

impl FooterRun {
    /// Records the read of a footer, and returns the names of the files to prefetch.
    pub(crate) fn read(
        &mut self,
        inode: InodeId,
        name: impl FnOnce() -> Option<(InodeId, String)>,
        now: Instant,
    ) -> Vec<String> {
        if let Some(position) = self.ahead.iter().position(|expected| *expected == inode) {
            self.ahead.drain(..=position);
            return self.next_names();
        }
        if self.named_at.is_some_and(|at| now.saturating_duration_since(at) < NAMING_INTERVAL) {
            return Vec::new();
        }
        self.named_at = Some(now);
        let Some((directory, name)) = name() else { return Vec::new() };
        self.directory = Some(directory);
        let previous = std::mem::replace(&mut self.last_name, name);
        let Some(numbered) = NumberedName::following(&previous, &self.last_name) else { return Vec::new() };
        // Parallel readers reach files whose footers were fetched for an earlier one.
        if self.frontier.as_ref().is_some_and(|frontier| frontier.is_shortly_after(&numbered)) {
            return Vec::new();
        }
        self.ahead.clear();
        self.frontier = Some(numbered);
        self.next_names()
    }

    /// The directory of those names.
    pub(crate) fn directory(&self) -> Option<InodeId> {
        self.directory
    }

    /// Takes the files of the names that [`FooterRun::read`] has returned.
    pub(crate) fn found(&mut self, inodes: &[Option<InodeId>]) {
        self.ahead.extend(inodes.iter().flatten());
        if inodes.contains(&None) {
            self.frontier = None;
        }
        assert!(self.ahead.len() <= FILES_AHEAD);
    }

    fn next_names(&mut self) -> Vec<String> {
        let Some(frontier) = &mut self.frontier else { return Vec::new() };
        (self.ahead.len()..FILES_AHEAD).map(|_| frontier.advance()).collect()
    }
}

impl NumberedName {
    /// `None` unless the names differ only in one number, which has grown by one.
    fn following(previous: &str, name: &str) -> Option<NumberedName> {
        let (difference, _) = name.char_indices().zip(previous.chars()).find(|((_, new), old)| new != old)?.0;
        let prefix = name[..difference].trim_end_matches(|c: char| c.is_ascii_digit());
        let old = NumberedName::parse(previous, prefix)?;
        let new = NumberedName::parse(name, prefix)?;
        (old.suffix == new.suffix && old.number + 1 == new.number).then_some(new)
    }

    fn parse(name: &str, prefix: &str) -> Option<NumberedName> {
        let rest = name.strip_prefix(prefix)?;
        let suffix = rest.trim_start_matches(|c: char| c.is_ascii_digit());
        let digits = rest.len() - suffix.len();
        let number = rest[..digits].parse::<u32>().ok()?.into();
        Some(NumberedName { prefix: prefix.to_owned(), number, digits, suffix: suffix.to_owned() })
    }

    fn is_shortly_after(&self, other: &NumberedName) -> bool {
        self.prefix == other.prefix
            && self.suffix == other.suffix
            && (other.number + 1..=other.number + 2 * FILES_AHEAD as u64).contains(&self.number)
    }

    fn advance(&mut self) -> String {
        self.number += 1;
        format!("{}{:0digits$}{}", self.prefix, self.number, self.suffix, digits = self.digits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The numbers that are asked for while a program reads these of `count` files.
    fn asked(count: u64, reads: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let mut run = FooterRun::default();
        let mut now = Instant::now();
        let mut all = Vec::new();
        for number in reads {
            now += NAMING_INTERVAL;
            let names = run.read(InodeId(number), || Some((InodeId::ROOT, format!("p{number}"))), now);
            let numbers = Vec::from_iter(names.iter().map(|name| name[1..].parse::<u64>().unwrap()));
            run.found(&Vec::from_iter(numbers.iter().map(|&number| (number < count).then_some(InodeId(number)))));
            all.extend(numbers);
        }
        all
    }

    #[test]
    fn each_file_after_two_in_a_row_is_asked_for_once() {
        assert_eq!(asked(100, 0..100), Vec::from_iter(2..=100));
        assert_eq!(asked(100, [7, 8]), Vec::from_iter(9..=24));
        assert_eq!(asked(100, [0, 1, 5, 2, 3, 4, 6]), Vec::from_iter(2..=22));
        assert_eq!(asked(100, (0..100).chain(0..2))[99..], Vec::from_iter(2..=17));
    }

    #[test]
    fn other_orders_prefetch_nothing() {
        assert_eq!(asked(100, (0..100).map(|step| step * 37 % 100)), [0; 0]);
        assert_eq!(asked(100, (3..100).step_by(8)), [0; 0]);
        assert_eq!(asked(100, [5, 5, 4]), [0; 0]);
    }

    #[test]
    fn many_readers_cause_few_searches_for_names() {
        let mut run = FooterRun::default();
        let now = Instant::now();
        run.read(InodeId(1), || None, now);
        assert!(run.read(InodeId(9), || unreachable!(), now + NAMING_INTERVAL / 2).is_empty());
    }

    #[test]
    fn only_the_number_that_grows_is_continued() {
        let next = |previous, name| NumberedName::following(previous, name).map(|mut name| name.advance());
        assert_eq!(next("t-008-of-100.parquet", "t-009-of-100.parquet").unwrap(), "t-010-of-100.parquet");
        assert_eq!(next("2024-é9.parquet", "2024-é10.parquet").unwrap(), "2024-é11.parquet");
        assert_eq!(next("4294967294", "4294967295").unwrap(), "4294967296");
        for (previous, name) in [("", "p1"), ("p1", "p1"), ("p1-a", "p2-b"), ("é", "è"), ("a", "b"), ("p1", "p")] {
            assert_eq!(next(previous, name), None);
        }
    }
}
