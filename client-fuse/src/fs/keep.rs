//! For how long the kernel may keep an answer: as long as a lease covers it, and never what a commit is about to change.
//!
//! Not here: what the kernel was told, and dropping it (`kept.rs`).

use std::time::{Duration, Instant};

use pando_client::Moment;
use pando_types::{Attr, Errno, FileKind, FileName, FsError, InodeId};

use super::Fs;
use crate::directory_names::CachedLookup;
use crate::kept::KEEP;
use crate::limits::{DIRECTORY_ATTR_AGE_MAX, OLD_PARENT_BLIND_WAIT_MAX, OLD_PARENT_WAIT_MAX, SIGNAL_POLL_INTERVAL};
use crate::thread::Thread;
use crate::volume::Volume;

/// Attributes of a directory that is spread over shards are gathered from all of them, and may be this old.
const GATHERED_TTL: Duration = Duration::from_secs(1);
/// A snapshot that is deleted elsewhere may be shown for so long. Every path into one passes here.
pub(super) const SNAPSHOTS_TTL: Duration = Duration::from_secs(1);

/// What a name means, and for how long the kernel may keep that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    /// None: there is no such name.
    pub(crate) attr: Option<Attr>,
    pub(crate) name_ttl: Duration,
    pub(crate) attr_ttl: Duration,
    /// See [`pando_client::Client::generation`].
    pub(crate) generation: u64,
}

impl Entry {
    /// Where the kernel takes one time for both.
    pub(crate) fn ttl(&self) -> Duration {
        self.name_ttl.min(self.attr_ttl)
    }
}

impl<V: Volume> Fs<V> {
    /// The answer to a question about a name that was asked since then. The kernel counts it as a lookup.
    pub(super) fn entry(&self, parent: InodeId, name: &FileName, attr: Attr, since: Moment) -> Entry {
        self.looked_up(&attr, Some((parent, name)), since);
        let has_room =
            attr.kind == FileKind::Directory || self.kept.has_room_for_files() || self.volume.is_frozen(parent);
        let name_ttl = if attr.kind == FileKind::Directory && self.caches_directory_names_in(parent) {
            let lookup = CachedLookup { attr: attr.clone(), since, at: Instant::now() };
            self.directory_names.insert((parent, name.clone()), attr.inode, Some(lookup));
            Duration::ZERO
        } else if has_room {
            self.name_ttl(parent, name, since)
        } else {
            Duration::ZERO
        };
        let attr_ttl = self.attr_ttl(attr.inode, since);
        let generation = self.volume.generation(attr.inode);
        Entry { attr: Some(attr), name_ttl, attr_ttl, generation }
    }

    /// Whether the mount caches the names of directories in the kernel's place.
    pub(super) fn caches_directory_names(&self) -> bool {
        !self.features().expire_only
    }

    /// Names in snapshots are never dropped, so the kernel may cache those.
    fn caches_directory_names_in(&self, parent: InodeId) -> bool {
        self.caches_directory_names() && !self.volume.is_frozen(parent) && !self.volume.are_snapshots(parent)
    }

    /// Answers a lookup from the mount's own cache, if a lease still covers the name.
    pub(super) async fn cached_directory(&self, parent: InodeId, name: &FileName) -> Result<Option<Entry>, FsError> {
        let now = self.volume.moment();
        let cached = self.directory_names.lookup(&(parent, name.clone()));
        let cached =
            cached.filter(|cached| self.caches && self.volume.covers_name(parent, name, cached.since).is_some());
        let Some(CachedLookup { attr, since, at }) = cached else { return Ok(None) };
        let attr_ttl =
            if self.kept.is_dropping(attr.inode) { Duration::ZERO } else { self.attr_ttl(attr.inode, since) };
        if attr_ttl == KEEP || !attr_ttl.is_zero() && at.elapsed() < DIRECTORY_ATTR_AGE_MAX {
            self.looked_up(&attr, Some((parent, name)), since);
            let generation = self.volume.generation(attr.inode);
            return Ok(Some(Entry { attr: Some(attr), name_ttl: Duration::ZERO, attr_ttl, generation }));
        }
        match self.volume.getattr(attr.inode).await {
            Ok(attr) => {
                self.kept.dropped(attr.inode).await;
                Ok(self.volume.covers_name(parent, name, since).map(|_| self.entry(parent, name, attr, now)))
            }
            Err(error) if error.errno == Errno::EIO => Err(error),
            Err(_) => Ok(None),
        }
    }

    /// This mount may have removed or replaced the name. Returns the directory that had it.
    pub(super) fn outdate_directory(&self, parent: InodeId, name: &FileName) -> Option<InodeId> {
        if !self.caches_directory_names() {
            return None;
        }
        let inode = self.directory_names.inode(&(parent, name.clone()))?;
        self.directory_names.outdate(inode, self.volume.next_moment());
        Some(inode)
    }

    /// See [`crate::inodes::Inodes::looked_up`].
    pub(super) fn looked_up(&self, attr: &Attr, place: Option<(InodeId, &FileName)>, since: Moment) {
        if self.inodes.looked_up(attr, place, since) {
            self.volume.hold(attr.inode, true);
        }
    }

    /// For how long the kernel may keep what it is told of a name, or that it is absent.
    pub(super) fn name_ttl(&self, parent: InodeId, name: &FileName, since: Moment) -> Duration {
        // It is not a directory's name any more, so a recall must drop it.
        if let Some(directory) = self.outdate_directory(parent, name) {
            self.directory_names.remove(directory);
        }
        // These names are checked for each caller.
        if self.squash.is_some() || self.volume.are_snapshots(parent) {
            return Duration::ZERO;
        }
        if self.caches && self.volume.is_frozen(parent) {
            return KEEP;
        }
        let lease = || self.volume.covers_name(parent, name, since);
        self.as_long_as(lease, |lease| self.kept.note_name(lease, parent, name.as_bytes()))
    }

    /// The same of attributes that it was told before, or is told now.
    pub(super) fn attr_ttl(&self, inode: InodeId, since: Moment) -> Duration {
        if !self.caches || self.volume.is_ahead(inode) {
            return Duration::ZERO;
        }
        if self.volume.is_frozen(inode) {
            return KEEP;
        }
        if self.volume.are_snapshots(inode) {
            return SNAPSHOTS_TTL;
        }
        let is_directory = || self.inodes.seen(inode).is_some_and(|seen| seen.kind == FileKind::Directory);
        let ttl = match self.volume.is_fragmented(inode) {
            true if self.kept.is_dropping(inode) => Duration::ZERO,
            true => GATHERED_TTL,
            false if !self.kept.has_room_for_files() && !is_directory() => Duration::ZERO,
            false => self.as_long_as(|| self.attr_lease(inode, since), |lease| self.kept.note_inode(lease, inode)),
        };
        if ttl.is_zero() || self.inodes.keeps(inode, since) { ttl } else { Duration::ZERO }
    }

    /// This mount has changed the attributes of these. Not for those that the kernel is told with the answer. It drops what it has by
    /// itself, but not an answer from before that another program waits for: only a notice makes it ignore that.
    pub(super) fn changed(&self, inodes: impl IntoIterator<Item = InodeId>) {
        let now = self.volume.next_moment();
        inodes
            .into_iter()
            .filter(|inode| self.inodes.changed(*inode, now))
            .for_each(|inode| self.kept.drop_attributes(inode));
    }

    /// Under which lease attributes are kept. Those of a file with several names are not: it may be changed through any.
    pub(super) fn attr_lease(&self, inode: InodeId, since: Moment) -> Option<InodeId> {
        let seen = self.inodes.seen(inode)?;
        match seen.kind {
            FileKind::Directory => self.volume.covers(inode, since),
            _ if seen.nlink != 1 => None,
            _ => {
                let (parent, at) = seen.parent.filter(|(parent, _)| self.volume.are_together(*parent, inode))?;
                self.volume.covers(parent, since.min(at))
            }
        }
    }

    /// In this order: a recall that comes after the second look finds what was noted.
    fn as_long_as(&self, lease: impl Fn() -> Option<InodeId>, note: impl FnOnce(InodeId) -> bool) -> Duration {
        let covered = lease().filter(|lease| self.caches && note(*lease));
        if covered.is_some() && lease() == covered { KEEP } else { Duration::ZERO }
    }

    /// Has the kernel forget inodes that nobody uses, if it knows too many: each takes memory here as well. Waits for requests.
    pub(crate) fn give_back_idle(&self) {
        self.kept.forget_old();
        let excess = self.inodes.beyond(self.volume.inodes_max());
        if self.features().prune {
            return self.kept.give_back(&excess);
        }
        // Not directories: they may be working directories, or have mounts below them.
        let closed = excess.into_iter().filter(|inode| !self.volume.is_open(*inode));
        self.kept.give_back_by_name(closed.filter_map(|inode| self.inodes.file_name(inode)));
    }

    /// Linux knows a directory by one name. Told of another it moves what it has, but not within a rename, which holds the lock for that:
    /// the program would get ESTALE at each try. So it forgets the old name first.
    pub(super) async fn forget_old_place(&self, attr: &Attr, parent: InodeId) {
        if attr.kind != FileKind::Directory {
            return;
        }
        if let Some((old, name)) = self.inodes.place(attr.inode).filter(|(old, _)| *old != parent) {
            self.kept.forget_name(attr.inode, old, name.as_bytes()).await;
        } else if self.kept.is_forgetting(attr.inode) {
            Box::pin(self.wait_for_old_parent(attr.inode)).await;
        }
        // What was begun in a rename that held the lock ends between its two tries, if the second one waits here.
        self.kept.dropped(attr.inode).await;
    }

    /// While the old parent is locked, Linux fails the lookup with ESTALE and tries once more. That
    /// try waits here, unless its own rename may hold the lock. The first try does not wait: the
    /// lock's holder may need the new parent, which the lookup holds.
    async fn wait_for_old_parent(&self, moved: InodeId) {
        let began = Instant::now();
        while self.kept.is_forgetting(moved) {
            let patience = match Thread::asking().and_then(Thread::is_in_rename) {
                Some(true) => Duration::ZERO,
                Some(false) => OLD_PARENT_WAIT_MAX,
                None => OLD_PARENT_BLIND_WAIT_MAX,
            };
            if began.elapsed() >= patience {
                return;
            }
            tokio::time::sleep(SIGNAL_POLL_INTERVAL).await;
        }
    }

    /// A name was moved by this mount, and the kernel has moved what it keeps of it along.
    pub(super) fn moved(&self, inode: InodeId, parent: InodeId, name: &FileName, since: Moment) {
        self.inodes.moved(inode, parent, name, since);
        if self.caches_directory_names() && self.inodes.place(inode).is_some() {
            self.directory_names.insert((parent, name.clone()), inode, None);
        } else if self.name_ttl(parent, name, since).is_zero() {
            self.kept.drop_names([(parent, name.as_bytes().into())]);
        }
    }
}
