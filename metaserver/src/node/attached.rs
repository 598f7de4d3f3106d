//! Remembers for a moment that directories are outside of removed trees.
//!
//! Not here: finding that out (`cross_shard/removed.rs`).
//! Invariant: an answer is used for less than [`ANSWER_LIFETIME`] after the start of its search.

use std::collections::HashMap;
use std::time::Duration;

use pando_types::{InodeId, ShardId};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::leader::sweep;

/// The removal of a tree waits this long, and a busy directory costs a search at this interval.
pub(crate) const ANSWER_LIFETIME: Duration = Duration::from_millis(200);
/// A shard that has not answered is not asked again for this long, so that it delays few changes.
const SILENCE_LIFETIME: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct AttachedDirectories {
    /// When the search for each directory began.
    found: Mutex<HashMap<InodeId, Instant>>,
    /// When each shard last failed to answer.
    silent: Mutex<HashMap<ShardId, Instant>>,
}

impl AttachedDirectories {
    /// The time at which the directory was known to be attached, if that is recent enough.
    pub fn since(&self, directory: InodeId) -> Option<Instant> {
        self.found.lock().get(&directory).copied().filter(|since| since.elapsed() < ANSWER_LIFETIME)
    }

    pub fn remember(&self, directory: InodeId, since: Instant) {
        let mut found = self.found.lock();
        sweep::before_insert(&mut found, |since| since.elapsed() < ANSWER_LIFETIME);
        found.insert(directory, since);
    }

    pub fn is_silent(&self, shard: ShardId) -> bool {
        self.silent.lock().get(&shard).is_some_and(|since| since.elapsed() < SILENCE_LIFETIME)
    }

    pub fn note_silence(&self, shard: ShardId) {
        self.silent.lock().insert(shard, Instant::now());
    }
}
