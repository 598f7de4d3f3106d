//! Knows which names are absent in the directories to which this client adds names.
//!
//! The kernel looks each new name up before it creates it or renames to it. A copy cannot answer
//! that, because each change ends it. A filter has the hashes of all names that the directory may
//! have, so this client's own changes only add to it.
//!
//! Invariant: while its lease lasts, a loaded filter has every name of its directory.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Instant;

use pando_types::{Command, FileName, InodeId};

use super::plan::ENTRIES_PER_READ;
use super::{CopyContext, CopyKey, CopyTable, Fetched};

/// The directories that are followed. The one that was changed longest ago makes room.
const DIRECTORIES_MAX: usize = 64;
/// The names of one filter. Each takes at most 10 bytes.
const NAMES_MAX: usize = 32 << 10;
/// A filter is loaded after this many lookups of absent names.
const MISSES_MIN: u64 = 4;
/// After a load that has saved fewer requests than it has waited for, the next one waits longer.
const BACKOFF_FACTOR: u64 = 4;
const MISSES_MAX: u64 = 1024;

#[derive(Default)]
pub(super) struct NameFilters(HashMap<InodeId, FollowedDirectory>);

struct FollowedDirectory {
    changed: Instant,
    misses: u64,
    misses_needed: u64,
    filter: Option<NameFilter>,
}

struct NameFilter {
    /// Taken before its first page was asked for. It also tells one load from the next.
    fetched: Fetched,
    is_loaded: bool,
    hashes: HashSet<u32>,
    saved_requests: u64,
}

fn hash(name: &FileName) -> u32 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(name) as u32
}

impl FollowedDirectory {
    fn drop_filter(&mut self) {
        let Some(filter) = self.filter.take() else { return };
        let has_paid = filter.saved_requests >= self.misses_needed;
        self.misses_needed = if has_paid { MISSES_MIN } else { MISSES_MAX.min(self.misses_needed * BACKOFF_FACTOR) };
    }

    /// Returns false if there is no filter, or it has become too large.
    fn add<'a>(&mut self, names: impl IntoIterator<Item = &'a FileName>) -> bool {
        let Some(filter) = &mut self.filter else { return false };
        filter.hashes.extend(names.into_iter().map(hash));
        if filter.hashes.len() > NAMES_MAX {
            self.drop_filter();
        }
        self.filter.is_some()
    }
}

impl NameFilters {
    /// Call it before a command is sent. `changed` are the inodes that it touches.
    pub(super) fn note_command(&mut self, command: &Command, changed: &[InodeId]) {
        match command {
            Command::Create(new) | Command::CreateDelegated(new) => self.add_name(new.parent, &new.name),
            Command::Rename(rename) => self.add_name(rename.new_parent, &rename.new_name),
            Command::Link { parent, name, .. } => self.add_name(*parent, name),
            Command::Unlink { .. } | Command::Rmdir { .. } | Command::SetAttr { .. } => {}
            _ => changed.iter().for_each(|inode| self.drop_filter(*inode)),
        }
    }

    pub(super) fn drop_filter(&mut self, directory: InodeId) {
        if let Some(followed) = self.0.get_mut(&directory) {
            followed.drop_filter();
        }
    }

    fn add_name(&mut self, directory: InodeId, name: &FileName) {
        if self.0.len() >= DIRECTORIES_MAX && !self.0.contains_key(&directory) {
            let oldest = self.0.iter().map(|(inode, followed)| (followed.changed, *inode)).min();
            self.0.remove(&oldest.expect("the table is full").1);
        }
        let changed = Instant::now();
        let new = FollowedDirectory { changed, misses: 0, misses_needed: MISSES_MIN, filter: None };
        let followed = self.0.entry(directory).or_insert(new);
        followed.changed = changed;
        followed.add([name]);
    }
}

impl CopyTable {
    pub(crate) fn is_absent(&mut self, context: &CopyContext<'_>, directory: InodeId, name: &FileName) -> bool {
        let Some(filter) = self.filters.0.get_mut(&directory).and_then(|followed| followed.filter.as_mut()) else {
            return false;
        };
        let is_absent = filter.is_loaded
            && !filter.hashes.contains(&hash(name))
            && context.holds(CopyKey::live(directory), filter.fetched);
        filter.saved_requests += u64::from(is_absent);
        is_absent
    }

    /// Counts a name that a server has not found. Returns true if the caller must load a filter.
    pub(crate) fn begin_filter(&mut self, context: &CopyContext<'_>, directory: InodeId, fetched: Fetched) -> bool {
        let key = CopyKey::live(directory);
        let Some(followed) = self.filters.0.get_mut(&directory) else { return false };
        if followed.filter.as_ref().is_some_and(|filter| context.holds(key, filter.fetched)) {
            return false;
        }
        followed.drop_filter();
        followed.misses += 1;
        let names = self.inodes.get(&key).and_then(|known| known.attr.as_ref()).map_or(u64::MAX, |attr| attr.size);
        let is_paid = followed.misses >= followed.misses_needed.max(names / ENTRIES_PER_READ);
        // The name of a change that has begun already might be missing from the pages.
        let is_possible = !self.changes.is_running(directory) && !self.is_suspended && context.holds(key, fetched);
        if !is_paid || !is_possible || names > NAMES_MAX as u64 {
            return false;
        }
        followed.misses = 0;
        followed.filter = Some(NameFilter { fetched, is_loaded: false, hashes: HashSet::new(), saved_requests: 0 });
        true
    }

    /// Adds a page to the filter that has begun with `fetched`. Returns whether it wants another.
    pub(crate) fn extend_filter<'a>(
        &mut self,
        directory: InodeId,
        fetched: Fetched,
        names: impl IntoIterator<Item = &'a FileName>,
        is_last: bool,
    ) -> bool {
        let Some(followed) = self.filters.0.get_mut(&directory) else { return false };
        let Some(filter) = followed.filter.as_mut().filter(|filter| filter.fetched == fetched) else { return false };
        filter.is_loaded = is_last;
        followed.add(names) && !is_last
    }
}

#[cfg(test)]
#[path = "name_filters_test.rs"]
mod tests;
