//! Who may enter `E/.snap/NAME` when the snapshot was made of a directory above E.
//!
//! That path skips the directories between the two, so the kernel does not check them; their
//! search permission at the time of the snapshot is checked here. Invariant: the kernel caches
//! such a name only if everybody may enter it; otherwise every path walk comes here.

use std::time::{Duration, Instant};

use dashmap::DashMap;
use pando_client::SnapshotAncestor;
use pando_types::limits::CACHED_SNAPSHOT_NAMES_MAX;
use pando_types::{Attr, Errno, FileName, FsError, InodeId};

use super::keep::SNAPSHOTS_TTL;
use super::{Caller, Entry, Fs};
use crate::thread::Thread;
use crate::volume::Volume;

/// Recent lookups in `.snap` directories, so that a check per path walk needs no server.
pub(super) type SnapshotNames = DashMap<(InodeId, FileName), SnapshotLookup>;

#[derive(Clone)]
pub(super) struct SnapshotLookup {
    attr: Attr,
    /// Detects that the inode number has gone to another snapshot.
    generation: u64,
    /// The skipped directories that not everybody could search.
    closed: Vec<SnapshotAncestor>,
    expires: Instant,
}

impl SnapshotLookup {
    fn admits(&self, caller: Caller) -> bool {
        if self.closed.is_empty() || caller.uid == 0 || caller.uid == self.attr.uid {
            return true;
        }
        let thread = Thread::asking().filter(|_| !caller.is_squashed);
        let mut gids = thread.and_then(Thread::supplementary_groups).unwrap_or_default();
        gids.push(caller.gid);
        self.closed.iter().all(|ancestor| ancestor.permits_search(caller.uid, &gids))
    }
}

impl<V: Volume> Fs<V> {
    /// [`Fs::lookup`] for a caller. EACCES for a snapshot of a directory that it could not reach.
    pub(crate) async fn lookup_as(&self, caller: Caller, parent: InodeId, name: &[u8]) -> Result<Entry, FsError> {
        if !self.volume.are_snapshots(parent) || matches!(name, b"." | b"..") {
            return self.lookup(parent, name).await;
        }
        let (since, name) = (self.volume.moment(), FileName::new(name)?);
        let found = Box::pin(self.lookup_snapshot(parent, &name)).await?;
        if !found.admits(caller) {
            return Err(Errno::EACCES.into());
        }
        let name_ttl = match self.caches && self.squash.is_none() && found.closed.is_empty() {
            true => found.expires.saturating_duration_since(Instant::now()),
            false => Duration::ZERO,
        };
        Ok(Entry { name_ttl, ..self.entry(parent, &name, found.attr, since) })
    }

    /// This mount has made or removed a name in `parent`, which may be a `.snap`.
    pub(super) fn snapshot_names_changed(&self, parent: InodeId) {
        if self.volume.are_snapshots(parent) {
            self.snapshot_names.clear();
        }
    }

    async fn lookup_snapshot(&self, parent: InodeId, name: &FileName) -> Result<SnapshotLookup, FsError> {
        let (key, now) = ((parent, name.clone()), Instant::now());
        if let Some(cached) = self.snapshot_names.get(&key)
            && now < cached.expires
            && cached.generation == self.generation(cached.attr.inode)
        {
            return Ok(cached.clone());
        }
        let attr = self.volume.lookup(parent, name).await?;
        let (generation, closed) = (self.generation(attr.inode), self.closed_ancestors(parent, attr.inode).await?);
        let found = SnapshotLookup { attr, generation, closed, expires: now + SNAPSHOTS_TTL };
        if self.snapshot_names.len() >= CACHED_SNAPSHOT_NAMES_MAX {
            self.snapshot_names.clear();
        }
        if self.caches && !found.closed.is_empty() {
            self.snapshot_names.insert(key, found.clone());
        }
        Ok(found)
    }

    /// Directories above the mount's root do not count, as in the live tree.
    async fn closed_ancestors(&self, parent: InodeId, shown: InodeId) -> Result<Vec<SnapshotAncestor>, FsError> {
        let root = self.inodes.root;
        if self.inodes.parent(parent) == Some(root) {
            return Ok(Vec::new());
        }
        let all = self.volume.snapshot_ancestors(shown).await?;
        let within = all.split_inclusive(|ancestor| ancestor.inode == root).next().unwrap_or_default();
        Ok(within.iter().filter(|ancestor| !ancestor.is_open_to_all()).cloned().collect())
    }
}
