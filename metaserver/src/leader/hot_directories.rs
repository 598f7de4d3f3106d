//! Detects hot directories: very large ones, and those in which several clients create names at a
//! high rate.
//!
//! The counts are bounded and in memory only; a new leader detects the same load a second later.
//! Not here: spreading a hot directory over shards (`cross_shard/fragments.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pando_types::limits::DIR_CREATES_PER_SECOND_WHOLE_MAX;
use pando_types::{InodeId, SessionId};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// How many directories are counted at a time. A directory that gets more than one in this many
/// creates always stays in the table (the Misra-Gries algorithm).
const COUNTED_MAX: usize = 16;
/// How many large directories can wait to be fragmented.
const LARGE_MAX: usize = 64;
/// So many creates of a client in a period do not count. The ranks of a checkpoint make a few names
/// each, and fragments would only multiply their lookups and polls.
const FEW_CREATES: u32 = 4;
/// The length of one counting period.
const PERIOD: Duration = Duration::from_secs(1);

/// The create rates and large directories of one shard.
#[derive(Default)]
pub(crate) struct HotDirectories(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    since: Option<Instant>,
    directories: Vec<Count>,
    large: BTreeSet<InodeId>,
}

struct Count {
    directory: InodeId,
    creates: u32,
    by_session: BTreeMap<SessionId, u32>,
}

impl Count {
    fn beyond_few(&self) -> u32 {
        self.by_session.values().map(|creates| creates.saturating_sub(FEW_CREATES)).sum()
    }
}

impl HotDirectories {
    /// Counts one create.
    pub fn count_create(&self, directory: InodeId, session: SessionId) {
        let counts = &mut self.lock().directories;
        if let Some(count) = counts.iter_mut().find(|count| count.directory == directory) {
            count.creates += 1;
            *count.by_session.entry(session).or_default() += 1;
        } else if counts.len() < COUNTED_MAX {
            counts.push(Count { directory, creates: 1, by_session: BTreeMap::from([(session, 1)]) });
        } else {
            counts.iter_mut().for_each(|count| count.creates -= 1);
            counts.retain(|count| count.creates > 0);
        }
    }

    /// Marks a directory as hot regardless of its create rate.
    pub fn mark(&self, directory: InodeId) {
        let large = &mut self.lock().large;
        if large.len() < LARGE_MAX {
            large.insert(directory);
        }
    }

    /// Returns the directories that have become hot since the last call.
    pub fn take(&self, now: Instant) -> BTreeSet<InodeId> {
        let mut counts = self.lock();
        let mut found = std::mem::take(&mut counts.large);
        let since = *counts.since.get_or_insert(now);
        let time = now.saturating_duration_since(since);
        if time >= PERIOD {
            let hot = f64::from(DIR_CREATES_PER_SECOND_WHOLE_MAX) * time.as_secs_f64();
            let is_hot = |count: &Count| count.by_session.len() > 1 && f64::from(count.beyond_few()) > hot;
            found.extend(counts.directories.drain(..).filter(is_hot).map(|count| count.directory));
            counts.since = Some(now);
        }
        found
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARED: InodeId = InodeId(1000);

    #[test]
    fn shared_directory_with_high_create_rate_becomes_hot() {
        let hot_directories = HotDirectories::default();
        let start = Instant::now();
        assert!(hot_directories.take(start).is_empty());
        for n in 0..u64::from(DIR_CREATES_PER_SECOND_WHOLE_MAX) * 2 {
            hot_directories.count_create(SHARED, SessionId(n % 3));
            // This directory gets as many creates, but from one client only.
            hot_directories.count_create(InodeId(7), SessionId(9));
            // And this one gets two from each of many clients.
            hot_directories.count_create(InodeId(8), SessionId(n / 2));
            if n % 2 == 0 {
                hot_directories.count_create(InodeId(2000 + n), SessionId(n));
            }
        }
        assert!(hot_directories.take(start + PERIOD / 2).is_empty(), "the period has not ended");
        assert_eq!(hot_directories.take(start + PERIOD), BTreeSet::from([SHARED]));
        assert!(hot_directories.take(start + PERIOD * 2).is_empty(), "it is reported only once");
    }

    #[test]
    fn large_directories_are_bounded_and_reported_once() {
        let hot_directories = HotDirectories::default();
        (0..1000).for_each(|n| hot_directories.mark(InodeId(n)));
        assert_eq!(hot_directories.take(Instant::now()).len(), LARGE_MAX);
        assert!(hot_directories.take(Instant::now()).is_empty());
    }
}
