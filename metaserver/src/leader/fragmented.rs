//! The fragmented directories that clients have used, as candidates for a merge.
//!
//! The list is bounded and in memory only. The fragments of an unused directory cost no requests.

use std::collections::BTreeMap;
use std::time::Duration;

use pando_types::InodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

const DIRECTORIES_MAX: usize = 1024;

#[derive(Default)]
pub(crate) struct FragmentedDirectories(Mutex<BTreeMap<InodeId, Instant>>);

impl FragmentedDirectories {
    pub fn note(&self, directory: InodeId) {
        let mut noted = self.0.lock();
        if noted.len() < DIRECTORIES_MAX {
            noted.entry(directory).or_insert_with(Instant::now);
        }
    }

    /// Removes and returns a directory that was noted at least `age` ago.
    pub fn take(&self, age: Duration) -> Option<InodeId> {
        self.0.lock().extract_if(.., |_, noted| noted.elapsed() >= age).next().map(|(directory, _)| directory)
    }
}
