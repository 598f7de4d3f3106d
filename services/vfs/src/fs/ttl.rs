//! Decides how long the kernel may cache a reply.
//!
//! A reply is cached while a client lease covers it, unless a pending commit will change it.
//! Not here: recording and invalidating the cached replies (`kernel_cache.rs`).

use std::time::{Duration, Instant};

use pando_client::Moment;
use pando_types::{Attr, Errno, FileKind, FileName, FsError, InodeId};

use super::KernelRequest;
use crate::directory_names::CachedLookup;
use crate::kernel_cache::LEASE_TTL;
use crate::limits::{DIRECTORY_ATTR_AGE_MAX, OLD_PARENT_BLIND_WAIT_MAX, OLD_PARENT_WAIT_MAX, SIGNAL_POLL_INTERVAL};

/// The attributes of a fragmented directory are gathered from several shards and have no lease.
/// They may be this old.
const GATHERED_TTL: Duration = Duration::from_secs(1);
/// A snapshot that another mount has deleted may stay visible this long. Every path into a snapshot
/// depends on this TTL.
pub(super) const SNAPSHOTS_TTL: Duration = Duration::from_secs(1);

/// The inode of a name, and how long the kernel may cache the name and the attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryReply {
    /// `None` if the name does not exist.
    pub attr: Option<Attr>,
    pub name_ttl: Duration,
    pub attr_ttl: Duration,
    /// See [`pando_client::Client::generation`].
    pub fuse_generation: u64,
}

impl EntryReply {
    /// The TTL for replies that have only one for both name and attributes.
    pub fn ttl(&self) -> Duration {
        self.name_ttl.min(self.attr_ttl)
    }
}

impl KernelRequest {
    /// Builds the reply for a name and counts the lookup. `since` is a moment before the client was
    /// asked.
    pub(super) fn entry_reply(&self, parent: InodeId, name: &FileName, attr: Attr, since: Moment) -> EntryReply {
        self.count_lookup(&attr, Some((parent, name)), since);
        let has_room = attr.kind == FileKind::Directory
            || self.fs.kernel_cache.has_room_for_files()
            || self.client.is_frozen(parent);
        let name_ttl = if attr.kind == FileKind::Directory && self.caches_directory_names_in(parent) {
            let lookup = CachedLookup { attr: attr.clone(), since, at: Instant::now() };
            self.fs.directory_names.insert((parent, name.clone()), attr.inode, Some(lookup));
            Duration::ZERO
        } else if has_room {
            self.name_ttl(parent, name, since)
        } else {
            Duration::ZERO
        };
        let attr_ttl = self.entry_attr_ttl(&attr, since);
        let fuse_generation = self.client.generation(attr.inode);
        EntryReply { attr: Some(attr), name_ttl, attr_ttl, fuse_generation }
    }

    /// With a directory's attributes cached, a path walk would not wait for its names to go.
    fn entry_attr_ttl(&self, attr: &Attr, since: Moment) -> Duration {
        if attr.kind == FileKind::Directory && self.fs.kernel_cache.is_dropping(attr.inode) {
            return Duration::ZERO;
        }
        self.attr_ttl(attr.inode, since)
    }

    /// Names in snapshots are never dropped, so the kernel may cache those.
    fn caches_directory_names_in(&self, parent: InodeId) -> bool {
        self.fs.caches_directory_names() && !self.client.is_frozen(parent) && !self.client.are_snapshots(parent)
    }

    /// Answers a lookup from the mount's own cache, if a lease still covers the name.
    pub(super) async fn cached_directory(
        &self,
        parent: InodeId,
        name: &FileName,
    ) -> Result<Option<EntryReply>, FsError> {
        let now = self.client.moment();
        let cached = self.fs.directory_names.lookup(&(parent, name.clone()));
        let cached = cached
            .filter(|cached| self.fs.config.caches && self.client.covers_name(parent, name, cached.since).is_some());
        let Some(CachedLookup { attr, since, at }) = cached else { return Ok(None) };
        let attr_ttl = self.entry_attr_ttl(&attr, since);
        if attr_ttl == LEASE_TTL || !attr_ttl.is_zero() && at.elapsed() < DIRECTORY_ATTR_AGE_MAX {
            self.count_lookup(&attr, Some((parent, name)), since);
            let fuse_generation = self.client.generation(attr.inode);
            return Ok(Some(EntryReply { attr: Some(attr), name_ttl: Duration::ZERO, attr_ttl, fuse_generation }));
        }
        match self.client.getattr(attr.inode).await {
            Ok(attr) => {
                self.fs.kernel_cache.wait_for_drops(attr.inode).await;
                Ok(self.client.covers_name(parent, name, since).map(|_| self.entry_reply(parent, name, attr, now)))
            }
            Err(error) if error.errno == Errno::EIO => Err(error),
            Err(_) => Ok(None),
        }
    }

    /// Stops answering a name from the mount's cache, because this mount may have removed or
    /// replaced it. Returns the directory that had the name.
    pub(super) fn invalidate_directory_name(&self, parent: InodeId, name: &FileName) -> Option<InodeId> {
        if !self.fs.caches_directory_names() {
            return None;
        }
        let inode = self.fs.directory_names.inode(&(parent, name.clone()))?;
        self.fs.directory_names.invalidate(inode, self.client.next_moment());
        Some(inode)
    }

    /// Counts a lookup. At the first one, tells the client that the inode number is in use.
    pub(super) fn count_lookup(&self, attr: &Attr, dentry: Option<(InodeId, &FileName)>, since: Moment) {
        if self.fs.inodes.count_lookup(attr, dentry, since) {
            self.client.hold(attr.inode, true);
        }
    }

    /// How long the kernel may cache a name or its absence.
    pub(super) fn name_ttl(&self, parent: InodeId, name: &FileName, since: Moment) -> Duration {
        // The name does not refer to a directory any more, so a recall must drop it from the
        // kernel.
        if let Some(directory) = self.invalidate_directory_name(parent, name) {
            self.fs.directory_names.remove(directory);
        }
        // These names are checked for each caller.
        if self.fs.config.squash.is_some() || self.client.are_snapshots(parent) {
            return Duration::ZERO;
        }
        if let Some(ttl) = self.fs.fixed_ttl.get() {
            return *ttl;
        }
        if self.fs.config.caches && self.client.is_frozen(parent) {
            return LEASE_TTL;
        }
        let lease = || self.client.covers_name(parent, name, since);
        self.ttl_under_lease(lease, |lease| self.fs.kernel_cache.note_name(lease, parent, name.as_bytes()))
    }

    /// How long the kernel may cache attributes that were requested after `since`.
    pub(super) fn attr_ttl(&self, inode: InodeId, since: Moment) -> Duration {
        if !self.fs.config.caches || self.client.is_ahead(inode) {
            return Duration::ZERO;
        }
        if let Some(ttl) = self.fs.fixed_ttl.get() {
            return *ttl;
        }
        if self.client.is_frozen(inode) {
            return LEASE_TTL;
        }
        if self.client.are_snapshots(inode) {
            return SNAPSHOTS_TTL;
        }
        let is_directory = || self.fs.inodes.summary(inode).is_some_and(|summary| summary.kind == FileKind::Directory);
        let ttl = match self.client.is_fragmented(inode) {
            true if self.fs.kernel_cache.is_dropping(inode) => Duration::ZERO,
            true => GATHERED_TTL,
            false if !self.fs.kernel_cache.has_room_for_files() && !is_directory() => Duration::ZERO,
            false => self.ttl_under_lease(
                || self.attr_lease(inode, since),
                |lease| self.fs.kernel_cache.note_inode(lease, inode),
            ),
        };
        if ttl.is_zero() || self.fs.inodes.allow_caching(inode, since, self.thread) { ttl } else { Duration::ZERO }
    }

    /// Records that this request has changed inodes whose attributes are not in its reply. The
    /// kernel drops its cached attributes itself. But it would still accept an older reply that
    /// another thread has yet to receive, unless it gets a notification.
    pub(super) fn note_changed(&self, inodes: impl IntoIterator<Item = InodeId>) {
        let now = self.client.next_moment();
        inodes
            .into_iter()
            .filter(|inode| self.fs.inodes.note_changed(*inode, now, self.thread))
            .for_each(|inode| self.fs.kernel_cache.drop_attributes(inode));
    }

    /// The lease that covers the attributes of an inode. A file with several names is not under
    /// that of a directory, because it can be changed through any of them.
    pub(super) fn attr_lease(&self, inode: InodeId, since: Moment) -> Option<InodeId> {
        let summary = self.fs.inodes.summary(inode)?;
        match summary.kind {
            FileKind::Directory => self.client.covers(inode, since),
            _ if self.client.is_written_elsewhere(inode, since) => None,
            _ if summary.nlink == 0 => None,
            _ if summary.nlink > 1 => self.client.covers(inode.links_lease(), since),
            _ => {
                let (parent, at) = summary.parent.filter(|(parent, _)| self.client.are_together(*parent, inode))?;
                self.client.covers(parent, since.min(at))
            }
        }
    }

    /// Checks the lease, records the reply, and checks the lease again. In this order, a recall
    /// after the second check always finds the record.
    fn ttl_under_lease(&self, lease: impl Fn() -> Option<InodeId>, note: impl FnOnce(InodeId) -> bool) -> Duration {
        let covered = lease().filter(|lease| self.fs.config.caches && note(*lease));
        if covered.is_some() && lease() == covered { LEASE_TTL } else { Duration::ZERO }
    }

    /// Makes the kernel forget the old name of a directory that another mount has moved.
    ///
    /// Linux allows one name for a directory, and moves its dentry when a lookup returns another.
    /// During a rename it cannot take the lock for that, so the program would get ESTALE at every
    /// try.
    pub(super) async fn forget_old_name(&self, attr: &Attr, parent: InodeId) {
        if attr.kind != FileKind::Directory {
            return;
        }
        if let Some((old, name)) = self.fs.inodes.dentry(attr.inode).filter(|(old, _)| *old != parent) {
            self.fs.kernel_cache.forget_name(attr.inode, old, name.as_bytes()).await;
        } else if self.fs.kernel_cache.is_forgetting(attr.inode) {
            Box::pin(self.wait_for_old_parent(attr.inode)).await;
        }
        // An invalidation may wait for a lock that a rename holds. It can finish between the two
        // tries of the rename if the second try waits here.
        self.fs.kernel_cache.wait_for_drops(attr.inode).await;
    }

    /// While the old parent is locked, Linux fails the lookup with ESTALE and repeats it once. The
    /// second lookup waits here, unless the calling thread is in a rename and so may hold the lock
    /// itself. The first lookup must not wait: it holds the new parent, which the holder of the old
    /// parent's lock may need.
    async fn wait_for_old_parent(&self, moved: InodeId) {
        let began = Instant::now();
        while self.fs.kernel_cache.is_forgetting(moved) {
            let wait_max = match self.fs.threads.is_in_rename(self.thread) {
                Some(true) => Duration::ZERO,
                Some(false) => OLD_PARENT_WAIT_MAX,
                None => OLD_PARENT_BLIND_WAIT_MAX,
            };
            if began.elapsed() >= wait_max {
                return;
            }
            tokio::time::sleep(SIGNAL_POLL_INTERVAL).await;
        }
    }

    /// Records a rename by this mount. The kernel moves its cached dentry to the new name.
    pub(super) fn note_moved(&self, inode: InodeId, parent: InodeId, name: &FileName, since: Moment) {
        self.fs.inodes.note_moved(inode, parent, name, since);
        if self.fs.caches_directory_names() && self.fs.inodes.dentry(inode).is_some() {
            self.fs.directory_names.insert((parent, name.clone()), inode, None);
        } else if self.name_ttl(parent, name, since).is_zero() {
            self.fs.kernel_cache.drop_names([(parent, name.as_bytes().into())]);
        }
    }
}
