//! The pure policy that decides which entries of a full local cache make room for a file.
//!
//! An epoch reads every file once, so replacing the least recently used entry would drop each file
//! just before it is needed again. A full cache therefore keeps its entries, unless a missed file
//! proves to be used more. Times are the counts of a clock that each use advances.
//!
//! Invariant: repeated passes over the same files, in any order, replace nothing.

use std::hash::Hash;
use std::time::Duration;

use pando_types::InodeId;

use crate::cache::recent::Recent;

/// An entry that was not used for this long makes room for any file.
const IDLE_TIME_MAX: Duration = Duration::from_secs(24 * 3600);
/// The files whose misses are remembered. Twice as many take 13 MB.
const MISSES_MAX: usize = 128 << 10;

/// The entries that one file may replace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Admission {
    used_before: u64,
}

impl Admission {
    pub(crate) const ALWAYS: Admission = Admission { used_before: u64::MAX };
    pub(crate) const IF_FREE: Admission = Admission { used_before: 0 };

    /// Whether an entry makes room that was last used at `used`, and `idle` ago.
    pub(crate) fn evicts(self, used: u64, idle: Duration) -> bool {
        used < self.used_before || idle > IDLE_TIME_MAX
    }
}

/// The recent misses of a cache.
pub(crate) struct MissHistory<K = InodeId> {
    misses: Recent<K, Misses>,
    last_hit: u64,
}

/// The times of a file's last two misses, or 0.
#[derive(Clone, Copy, Default)]
struct Misses {
    last: u64,
    before_last: u64,
}

impl<K: Hash + Eq> Default for MissHistory<K> {
    fn default() -> MissHistory<K> {
        MissHistory { misses: Recent::new(MISSES_MAX), last_hit: 0 }
    }
}

impl<K: Hash + Eq> MissHistory<K> {
    pub(crate) fn was_missed_twice(&self, key: &K) -> bool {
        self.misses.find(key).is_some_and(|misses| misses.before_last > 0)
    }

    pub(crate) fn note_hit(&mut self, now: u64) {
        self.last_hit = now;
    }

    /// A file replaces the entries that were not used while it was missed twice. Once is enough if
    /// the whole cache has been useless since, as after a change to another dataset.
    pub(crate) fn note_miss(&mut self, key: K, now: u64) -> Admission {
        let earlier = self.misses.find(&key).unwrap_or_default();
        self.misses.insert(key, Misses { last: now, before_last: earlier.last });
        Admission { used_before: if self.last_hit < earlier.last { earlier.last } else { earlier.before_last } }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

    use super::*;

    const CACHED_FILES: usize = 200;

    #[derive(Default)]
    struct Cache {
        history: MissHistory,
        used: HashMap<u64, u64>,
        now: u64,
    }

    impl Cache {
        /// Returns the number of hits.
        fn epoch(&mut self, files: impl IntoIterator<Item = u64>) -> usize {
            files.into_iter().filter(|file| self.read(*file)).count()
        }

        fn read(&mut self, file: u64) -> bool {
            self.now += 1;
            if let Some(used) = self.used.get_mut(&file) {
                *used = self.now;
                self.history.note_hit(self.now);
                return true;
            }
            let admission = self.history.note_miss(InodeId(file), self.now);
            if self.used.len() == CACHED_FILES {
                let (&oldest, &used) = self.used.iter().min_by_key(|(_, used)| **used).unwrap();
                if !admission.evicts(used, Duration::ZERO) {
                    return false;
                }
                self.used.remove(&oldest);
            }
            self.used.insert(file, self.now);
            false
        }
    }

    fn shuffled(first: u64, seed: u64) -> Vec<u64> {
        let mut files = Vec::from_iter(first..first + 2 * CACHED_FILES as u64);
        files.sort_by_key(|file| BuildHasherDefault::<DefaultHasher>::default().hash_one((seed, file)));
        files
    }

    #[test]
    fn cache_of_half_the_dataset_serves_half_of_each_epoch_in_any_order() {
        let mut cache = Cache::default();
        assert_eq!(cache.epoch(0..400), 0);
        assert_eq!(cache.epoch(0..400), CACHED_FILES);
        for seed in 0..5 {
            assert_eq!(cache.epoch(shuffled(0, seed)), CACHED_FILES);
        }
    }

    #[test]
    fn another_dataset_enters_in_its_second_epoch() {
        let mut cache = Cache::default();
        (0..3).for_each(|seed| _ = cache.epoch(shuffled(0, seed)));
        let hits = Vec::from_iter((0..4).map(|seed| cache.epoch(shuffled(1000, seed))));
        assert!(hits[2] >= CACHED_FILES * 9 / 10 && hits[3] == CACHED_FILES, "{hits:?}");
    }

    #[test]
    fn file_that_is_read_often_enters_beside_an_epoch() {
        let mut cache = Cache::default();
        cache.epoch(0..400);
        assert_eq!(cache.epoch([999, 0, 999, 1, 999, 0, 999]), 4);
    }

    #[test]
    fn entry_of_yesterday_makes_room_for_any_file() {
        assert!(!Admission::IF_FREE.evicts(1, IDLE_TIME_MAX) && Admission::IF_FREE.evicts(1, 2 * IDLE_TIME_MAX));
    }
}
