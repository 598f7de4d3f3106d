//! A set of files that forgets them after a day or two, or when it is full. This module is pure.

use std::collections::BTreeSet;
use std::time::Duration;

use pando_types::InodeId;
use tokio::time::Instant;

/// A file is remembered for at least this long, which covers the longest outages,
const HALF_TIME_MAX: Duration = Duration::from_secs(24 * 3600);
/// or until this many others have followed it. They take about a MiB.
const HALF_FILES_MAX: usize = 64 << 10;

/// A young and an old half. When the young half is full or aged, it replaces the old half.
#[derive(Default)]
pub(super) struct RecentFiles {
    young: BTreeSet<InodeId>,
    old: BTreeSet<InodeId>,
    young_since: Option<Instant>,
}

impl RecentFiles {
    pub fn insert(&mut self, file: InodeId, now: Instant) {
        self.age(now);
        self.young.insert(file);
    }

    pub fn contains(&self, file: InodeId) -> bool {
        self.young.contains(&file) || self.old.contains(&file)
    }

    pub fn age(&mut self, now: Instant) {
        if self.young.len() >= HALF_FILES_MAX || self.young_since.is_none_or(|since| now >= since + HALF_TIME_MAX) {
            self.old = std::mem::take(&mut self.young);
            self.young_since = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_forgotten_after_two_days_or_after_many_others() {
        let now = Instant::now();
        let mut files = RecentFiles::default();
        let last = 2 * HALF_FILES_MAX as u64;
        (0..=last).for_each(|file| files.insert(InodeId(file), now));
        assert!(!files.contains(InodeId(0)) && files.contains(InodeId(last / 2)));
        files.age(now + HALF_TIME_MAX);
        assert!(files.contains(InodeId(last)));
        files.age(now + 2 * HALF_TIME_MAX);
        assert!(!files.contains(InodeId(last)));
    }
}
