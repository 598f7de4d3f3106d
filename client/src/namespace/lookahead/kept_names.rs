//! Keeps the files that batches have looked up, so that the next epoch of a dataset needs no
//! request for each directory of each batch.
//!
//! Invariants: an entry of a live directory is used on the same terms as one that was fetched
//! ahead. An entry of a snapshot never changes. Memory is bounded.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use pando_types::request::{NamedInode, ReadNames};
use pando_types::{FileName, FsError, InodeId, XattrName};

use super::{ENTRY_BYTES, Validity, bytes_of};
use crate::namespace::Namespace;

/// About 100,000 files. A full table takes no more: each epoch reads all files, so a new entry is
/// worth no more than an old one.
const BYTES_MAX: usize = 64 << 20;
/// A directory that is not used for this long is dropped.
const IDLE_TIME_MAX: Duration = Duration::from_secs(600);
/// The old content map of a repacked file still leads to its bytes, but with further requests.
const AGE_MAX: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct KeptNames {
    directories: HashMap<InodeId, KeptDirectory>,
    bytes: usize,
}

struct KeptDirectory {
    begun: Instant,
    used: Instant,
    bytes: usize,
    names: HashMap<FileName, KeptName>,
}

#[derive(Clone)]
struct KeptName {
    found: NamedInode,
    /// The extended attribute that was asked for.
    xattr: Option<XattrName>,
    source: NameSource,
}

/// What must still hold for an entry to be used.
#[derive(Clone, Copy)]
enum NameSource {
    Leased(Validity),
    /// The inode number of a directory in a snapshot can later stand for another snapshot.
    Snapshot {
        generation: u64,
    },
}

impl KeptName {
    fn bytes(&self) -> usize {
        let content_bytes = self.found.content.as_ref().map_or(0, bytes_of);
        ENTRY_BYTES + content_bytes + self.found.xattr.as_ref().map_or(0, Vec::len)
    }
}

impl KeptNames {
    pub(super) fn remove(&mut self, directory: InodeId) {
        self.bytes -= self.directories.remove(&directory).map_or(0, |kept| kept.bytes);
    }

    /// Drops the directories that are idle or old, or all of them.
    pub(super) fn shrink(&mut self, drops_all: bool) {
        self.directories
            .retain(|_, kept| !drops_all && kept.used.elapsed() < IDLE_TIME_MAX && kept.begun.elapsed() < AGE_MAX);
        self.bytes = self.directories.values().map(|kept| kept.bytes).sum();
    }

    fn find(&mut self, directory: InodeId, names: &[FileName]) -> Vec<Option<KeptName>> {
        let Some(kept) = self.directories.get_mut(&directory) else { return vec![None; names.len()] };
        kept.used = Instant::now();
        names.iter().map(|name| kept.names.get(name).cloned()).collect()
    }

    fn insert(&mut self, directory: InodeId, name: &FileName, entry: KeptName) {
        let old = self.directories.get(&directory).and_then(|kept| kept.names.get(name));
        let old_bytes = old.map_or(0, KeptName::bytes);
        let bytes = self.bytes - old_bytes + entry.bytes();
        if bytes > BYTES_MAX {
            return;
        }
        self.bytes = bytes;
        let now = Instant::now();
        let empty = KeptDirectory { begun: now, used: now, bytes: 0, names: HashMap::new() };
        let kept = self.directories.entry(directory).or_insert(empty);
        kept.bytes = kept.bytes - old_bytes + entry.bytes();
        kept.names.insert(name.clone(), entry);
        debug_assert!(kept.bytes <= self.bytes);
    }
}

impl Namespace {
    /// Like [`Namespace::read_names`], but asks only for the names that are not kept.
    pub(crate) async fn read_kept_names(
        &self,
        parent: InodeId,
        query: ReadNames,
    ) -> Result<Vec<Option<NamedInode>>, FsError> {
        debug_assert!(query.content, "an entry without content would not serve a read");
        let since = self.meta.leases().now();
        let mark = self.changes().mark();
        let generation = self.meta.generation(parent);
        let is_live = generation == 0;
        if is_live && !self.is_leased(parent) {
            return self.read_names(parent, query).await;
        }
        let mut all = self.find_kept(parent, &query);
        let missing: Vec<usize> = (0..all.len()).filter(|at| all[*at].is_none()).collect();
        if missing.is_empty() {
            return Ok(all);
        }
        let names = missing.iter().map(|at| query.names[*at].clone()).collect();
        let read = self.read_names(parent, ReadNames { names, content: true, xattr: query.xattr.clone() }).await?;
        for (at, found) in missing.into_iter().zip(read) {
            let Some(found) = found else { continue };
            let name = &query.names[at];
            if !is_live || self.is_covered_by(parent, &found.attr) {
                let source = if is_live {
                    NameSource::Leased(Validity { parent, since, mark, name: self.changes().name(parent, name) })
                } else {
                    NameSource::Snapshot { generation }
                };
                let entry = KeptName { found: found.clone(), xattr: query.xattr.clone(), source };
                self.lookahead().kept.lock().insert(parent, name, entry);
            }
            all[at] = Some(found);
        }
        Ok(all)
    }

    fn find_kept(&self, parent: InodeId, query: &ReadNames) -> Vec<Option<NamedInode>> {
        let entries = self.lookahead().kept.lock().find(parent, &query.names);
        let usable = |entry: Option<KeptName>| {
            let entry = entry?;
            let is_current = match entry.source {
                NameSource::Leased(validity) => self.is_valid(entry.found.attr.inode, validity),
                NameSource::Snapshot { generation } => generation == self.meta.generation(parent),
            };
            (is_current && entry.xattr == query.xattr).then_some(entry.found)
        };
        entries.into_iter().map(usable).collect()
    }
}
