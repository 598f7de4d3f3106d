//! The file system as the kernel sees it: verbs by inode, with what must be true of the kernel's caches.
//!
//! Not here: fuser's types (`adapter.rs`), file bytes and commits (the client).
//! Invariants: every inode that the kernel is told of by name is counted until it forgets it; the kernel keeps pages across
//! an open only if the client says that they are right, and drops attributes at an open if they are not.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use dashmap::DashSet;
use pando_client::{HandleId, Space};
use pando_types::command::{AttrChange, Create, NewNode, RenameMode, SetTime};
use pando_types::{Attr, Errno, FileName, FsError, InodeId};

use crate::directory_names::DirectoryNames;
use crate::features::Features;
use crate::handles::{Directories, Listed};
use crate::host::{Openers, ReadAhead};
use crate::inodes::Inodes;
use crate::interrupts::Interrupts;
use crate::kept::Kept;
use crate::limits::STATFS_TIME_MAX;
use crate::lock_ledger::LockLedger;
use crate::page_cache::PageCache;
use crate::passing::Passing;
use crate::running::Running;
use crate::volume::Volume;

mod files;
mod keep;
mod locks;
mod pages;
mod probe;
mod read;
mod recent_attrs;
mod serve;
mod setgid;
mod snapshot_access;
mod squash;
mod write_through;
mod xattr;

pub(crate) use keep::Entry;
pub(crate) use locks::LockRequest;
pub use probe::MountProbe;
pub(crate) use read::ReadFrom;
pub(crate) use recent_attrs::ReadStream;
pub(crate) use serve::Outcome;
pub(crate) use squash::Need;
pub use squash::Squash;
pub(crate) use xattr::Sized;

/// What the kernel calls the root of every mount (FUSE_ROOT_ID).
pub(crate) const KERNEL_ROOT: u64 = 1;

/// Whose request it is.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Caller {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// The kernel has not checked what this user may do.
    pub(crate) is_squashed: bool,
    /// The kernel says that the caller has no CAP_FSETID. It does so for truncations only.
    pub(crate) lacks_fsetid: bool,
}

impl Caller {
    /// Whether a change of content clears suid and sgid.
    fn loses_privileges(self) -> bool {
        self.uid != 0 || self.lacks_fsetid
    }
}

/// How the kernel shall treat an open file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OpenReply {
    pub(crate) handle: u64,
    pub(crate) caching: Caching,
}

/// What the kernel may do with the pages of an open file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caching {
    /// Opened for writing: no pages, parallel writes, flush at close.
    DirectWriter,
    /// Opened for reading and writing where direct I/O cannot be mapped: writes go through pages.
    CachedWriter,
    /// Opened O_DIRECT for reading: no pages.
    DirectReader,
    /// Reads through pages that start anew.
    Fresh,
    /// Reads through pages; those that are there are right.
    Keep,
    /// The kernel reads a copy on a local disk by itself.
    Copy,
    /// Opened for reading while others read a copy: no pages.
    BesideCopy,
}

/// A write request beside its bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteTo {
    pub(crate) caller: Caller,
    pub(crate) inode: InodeId,
    pub(crate) handle: u64,
    pub(crate) offset: u64,
    pub(crate) kill_privileges: bool,
    /// A dirty page of a shared mapping: of any handle that may write, and always at its offset.
    pub(crate) from_page: bool,
}

impl WriteTo {
    /// The kernel decides by the real caller, who may be a squashed root.
    fn kills_privileges(self) -> bool {
        self.kill_privileges || self.caller.is_squashed && !self.from_page
    }
}

/// New attributes as setattr asks for them.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SetAttr {
    pub(crate) mode: Option<u32>,
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
    pub(crate) size: Option<u64>,
    pub(crate) atime: Option<SetTime>,
    pub(crate) mtime: Option<SetTime>,
    pub(crate) handle: Option<u64>,
}

/// A name to make.
#[derive(Debug, Clone)]
pub(crate) struct NewName {
    pub(crate) caller: Caller,
    pub(crate) parent: InodeId,
    pub(crate) name: Vec<u8>,
    pub(crate) mode: u32,
    pub(crate) umask: u32,
}

/// See the module.
pub(crate) struct Fs<V> {
    volume: V,
    inodes: Inodes,
    directories: Directories,
    /// Handles that append; pages of shared mappings must not be written through them.
    appending: DashSet<HandleId>,
    running: Running,
    pub(crate) openers: Openers,
    ledger: LockLedger,
    pages: PageCache,
    pub(crate) kept: Kept,
    features: OnceLock<Features>,
    pub(crate) interrupts: Interrupts,
    abandoned: serve::Abandoned,
    pub(crate) directory_names: Arc<DirectoryNames>,
    pub(crate) read_ahead: ReadAhead,
    /// When a question about the root last found the servers away.
    root_timed_out: Mutex<Option<Instant>>,
    /// Whether the kernel may keep anything.
    caches: bool,
    /// Whether the kernel drops a name when it is told to that it knows as absent.
    pub(crate) drops_absent: bool,
    squash: Option<Squash>,
    snapshot_names: snapshot_access::SnapshotNames,
    /// None if the kernel shall not read copies by itself.
    pub(crate) passing: Option<Passing>,
    /// Directories below which files need not be in the store when they are closed.
    pub(crate) staged: Vec<InodeId>,
}

impl<V: Volume> Fs<V> {
    /// With this directory of the volume as its root. `passes`: nobody can write here, so the kernel may read local copies.
    pub(crate) fn new(volume: V, root: InodeId, caches: bool, squash: Option<Squash>, passes: bool) -> Fs<V> {
        let (inodes, directories) = (Inodes::new(root), Directories::new());
        let (appending, running, openers) = (DashSet::new(), Running::default(), Openers::default());
        let (ledger, pages, kept) = (LockLedger::default(), PageCache::default(), Kept::default());
        let passing = passes.then(Passing::default);
        Fs {
            volume,
            inodes,
            directories,
            appending,
            running,
            openers,
            ledger,
            pages,
            kept,
            features: OnceLock::new(),
            interrupts: Interrupts::default(),
            abandoned: serve::Abandoned::default(),
            directory_names: Arc::default(),
            read_ahead: ReadAhead::default(),
            root_timed_out: Mutex::default(),
            caches,
            drops_absent: true,
            squash,
            snapshot_names: snapshot_access::SnapshotNames::default(),
            passing,
            staged: Vec::new(),
        }
    }

    /// Records the result of the negotiation, before the first request.
    pub(crate) fn set_features(&self, features: Features) {
        let _ = self.features.set(features);
        if !features.passthrough {
            self.passing.iter().for_each(Passing::stop);
        }
        if !features.prune {
            self.inodes.keep_file_names();
        }
    }

    pub(crate) fn features(&self) -> Features {
        self.features.get().copied().unwrap_or(Features::ALL)
    }

    /// The inode that the kernel calls so.
    pub(crate) fn inode(&self, number: u64) -> InodeId {
        if number == KERNEL_ROOT { self.inodes.root } else { InodeId(number) }
    }

    /// An absent name is an answer, too.
    pub(crate) async fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Entry, FsError> {
        let since = self.volume.moment();
        // With FUSE_EXPORT_SUPPORT the kernel asks for `.` and `..` to turn file handles (NFS, name_to_handle_at) into paths.
        let mut attr = match name {
            b"." => self.volume.getattr(parent).await?,
            b".." if parent == self.inodes.root => self.volume.getattr(parent).await?,
            b".." => self.volume.parent(parent).await?,
            _ => {
                let name = FileName::new(name)?;
                if self.caches_directory_names()
                    && let Some(entry) = Box::pin(self.cached_directory(parent, &name)).await?
                {
                    return Ok(entry);
                }
                return match self.volume.lookup(parent, &name).await {
                    Ok(attr) => {
                        self.forget_old_place(&attr, parent).await;
                        self.prepare_size(&attr, since).await;
                        Ok(self.entry(parent, &name, attr, since))
                    }
                    Err(error)
                        if error.errno == Errno::ENOENT && self.drops_absent && self.kept.has_room_for_files() =>
                    {
                        match self.name_ttl(parent, &name, since) {
                            Duration::ZERO => Err(error),
                            name_ttl => Ok(Entry { attr: None, name_ttl, attr_ttl: Duration::ZERO, generation: 0 }),
                        }
                    }
                    Err(error) => Err(error),
                };
            }
        };
        self.prepare_size(&attr, since).await;
        self.looked_up(&attr, None, since);
        let mut generation = self.generation(attr.inode);
        if attr.inode == self.inodes.root {
            // By any other number the kernel takes it for another directory.
            (attr.inode, generation) = (InodeId(KERNEL_ROOT), 0);
        }
        Ok(Entry { attr: Some(attr), name_ttl: Duration::ZERO, attr_ttl: Duration::ZERO, generation })
    }

    /// Of what a listing shows.
    pub(crate) fn generation(&self, inode: InodeId) -> u64 {
        self.volume.generation(inode)
    }

    pub(crate) fn forget(&self, inode: InodeId, lookups: u64) {
        if self.inodes.forget(inode, lookups) {
            self.volume.hold(inode, false);
            if self.caches_directory_names() {
                self.directory_names.remove(inode);
            }
        }
    }

    /// With the time for which the kernel may keep them.
    pub(crate) async fn getattr(&self, inode: InodeId) -> Result<(Attr, Duration), FsError> {
        let since = self.volume.moment();
        self.kept.dropped(inode).await;
        let attr = match self.volume.getattr(inode).await {
            Err(error) if error.errno == Errno::ENOENT => {
                self.inodes.removed(inode).ok_or_else(|| self.gone(inode, error))?
            }
            result => result?,
        };
        self.prepare_size(&attr, since).await;
        self.inodes.told(&attr);
        Ok((attr, self.attr_ttl(inode, since)))
    }

    pub(crate) async fn setattr(
        &self,
        caller: Caller,
        inode: InodeId,
        to: SetAttr,
    ) -> Result<(Attr, Duration), FsError> {
        let since = self.volume.moment();
        let to = if caller.is_squashed { self.may_set(caller, inode, to).await? } else { to };
        if to.size.is_some() || to.uid.is_some() || to.gid.is_some() {
            self.clear_setgid_for_change(caller, inode).await.map_err(|error| self.gone(inode, error))?;
        }
        let change = AttrChange {
            mode: to.mode.map(|m| m & pando_types::attr::MODE_BITS),
            uid: to.uid,
            gid: to.gid,
            atime: to.atime,
            mtime: to.mtime,
            kill_privileges: to.size.is_some() && caller.loses_privileges(),
        };
        let attr =
            self.truncating(inode, to.size, self.volume.setattr(inode, change, to.size, to.handle.map(HandleId))).await;
        if self.caches_directory_names() {
            self.directory_names.outdate(inode, self.volume.next_moment());
        }
        let attr = attr.map_err(|error| self.gone(inode, error))?;
        if to.size.is_none() {
            self.prepare_size(&attr, since).await;
        }
        self.inodes.xattrs_change(inode);
        self.inodes.told(&attr);
        Ok((attr, self.attr_ttl(inode, since)))
    }

    pub(crate) async fn readlink(&self, inode: InodeId) -> Result<Vec<u8>, FsError> {
        self.volume.readlink(inode).await.map_err(|error| self.gone(inode, error))
    }

    /// Why an inode that the kernel knows cannot be used. If another mount has taken it away, its name may mean another one by now: after
    /// ESTALE the kernel walks the path again.
    fn gone(&self, inode: InodeId, error: FsError) -> FsError {
        let has_place = self.inodes.parent(inode).is_some();
        if error.errno == Errno::ENOENT && has_place { Errno::ESTALE.into() } else { error }
    }

    /// Makes anything but an open file.
    pub(crate) async fn make(&self, new: NewName, node: NewNode) -> Result<Entry, FsError> {
        self.may_make(&new).await?;
        let (since, create) = (self.volume.moment(), new.into_create(node)?);
        let (parent, name) = (create.parent, create.name.clone());
        let attr = self.volume.create(create).await?;
        self.snapshot_names_changed(parent);
        self.changed([parent]);
        Ok(self.entry(parent, &name, attr, since))
    }

    /// `mode` holds the file type as well.
    pub(crate) async fn mknod(&self, new: NewName, rdev: u32) -> Result<Entry, FsError> {
        let node = match new.mode & libc::S_IFMT {
            0 | libc::S_IFREG => NewNode::File,
            libc::S_IFIFO => NewNode::Fifo,
            libc::S_IFSOCK => NewNode::Socket,
            libc::S_IFCHR => NewNode::CharDevice { rdev },
            libc::S_IFBLK => NewNode::BlockDevice { rdev },
            _ => return Err(Errno::EINVAL.into()),
        };
        self.make(new, node).await
    }

    pub(crate) async fn mkdir(&self, new: NewName) -> Result<Entry, FsError> {
        let slot = new.parent.slot();
        self.make(new, NewNode::Directory { slot }).await
    }

    pub(crate) async fn symlink(&self, new: NewName, target: Vec<u8>) -> Result<Entry, FsError> {
        self.make(new, NewNode::Symlink { target }).await
    }

    pub(crate) async fn unlink(&self, parent: InodeId, name: &[u8]) -> Result<(), FsError> {
        let inode = self.volume.unlink(parent, &FileName::new(name)?).await?;
        self.inodes.lost_name(inode);
        self.changed([parent, inode]);
        Ok(())
    }

    pub(crate) async fn rmdir(&self, parent: InodeId, name: &[u8]) -> Result<(), FsError> {
        let name = FileName::new(name)?;
        let removed = self.volume.rmdir(parent, &name).await;
        self.outdate_directory(parent, &name);
        removed?;
        self.snapshot_names_changed(parent);
        self.changed([parent]);
        Ok(())
    }

    /// `flags`: those of renameat2.
    pub(crate) async fn rename(&self, from: (InodeId, &[u8]), to: (InodeId, &[u8]), flags: u32) -> Result<(), FsError> {
        let mode = match flags {
            0 => RenameMode::Replace,
            libc::RENAME_NOREPLACE => RenameMode::NoReplace,
            libc::RENAME_EXCHANGE => RenameMode::Exchange,
            _ => return Err(Errno::EINVAL.into()),
        };
        let (since, name, new_name) = (self.volume.moment(), FileName::new(from.1)?, FileName::new(to.1)?);
        let renamed = self.volume.rename(from.0, &name, to.0, &new_name, mode).await;
        self.outdate_directory(from.0, &name);
        self.outdate_directory(to.0, &new_name);
        let renamed = renamed?;
        self.changed([from.0, to.0, renamed.inode].into_iter().chain(renamed.replaced));
        self.moved(renamed.inode, to.0, &new_name, since);
        match renamed.replaced {
            Some(other) if mode == RenameMode::Exchange => self.moved(other, from.0, &name, since),
            Some(replaced) => self.inodes.lost_name(replaced),
            None => {}
        }
        Ok(())
    }

    pub(crate) async fn link(&self, inode: InodeId, parent: InodeId, name: &[u8]) -> Result<Entry, FsError> {
        let (since, name) = (self.volume.moment(), FileName::new(name)?);
        let attr = self.volume.link(inode, parent, &name).await?;
        self.prepare_size(&attr, since).await;
        self.changed([parent, inode]);
        Ok(self.entry(parent, &name, attr, since))
    }

    pub(crate) fn opendir(&self, inode: InodeId) -> u64 {
        self.directories.open(inode)
    }

    /// Entries from `offset` on, until `emit` says that it is full; with attributes if `plus`, which count as looked up.
    pub(crate) async fn readdir(
        &self,
        handle: u64,
        offset: u64,
        plus: bool,
        mut emit: impl FnMut(Listed<'_>, Duration) -> bool + Send,
    ) -> Result<(), FsError> {
        let since = self.volume.moment();
        let listing = self.directories.find(handle).ok_or(Errno::EBADF)?;
        let mut listing = listing.lock().await;
        let directory = listing.inode;
        let parent = if offset < 2 { self.parent(directory).await? } else { directory };
        let mut counted = |entry: Listed<'_>| {
            let Some(attr) = entry.attr.filter(|_| plus) else { return emit(entry, Duration::ZERO) };
            let is_plain = entry.is_plain;
            if !self.accept_size(attr, since) {
                // After this notice the kernel ignores the listed attributes and asks for them.
                self.kept.drop_attributes(attr.inode);
            }
            // Counted before the kernel can know it, and taken back if there was no room for it.
            let told = FileName::new(entry.name).map(|name| self.entry(directory, &name, attr.clone(), since));
            let full = emit(entry, told.map_or(Duration::ZERO, |told| told.ttl()));
            if full {
                self.forget(attr.inode, 1);
            } else if is_plain {
                self.inodes.found_plain(attr.inode, since);
            }
            full
        };
        listing.read(&self.volume, offset, plus, [directory, parent], &mut counted).await
    }

    async fn parent(&self, directory: InodeId) -> Result<InodeId, FsError> {
        match self.inodes.parent(directory) {
            _ if directory == self.inodes.root => Ok(directory),
            Some(parent) => Ok(parent),
            None => Ok(self.volume.parent(directory).await?.inode),
        }
    }

    pub(crate) fn releasedir(&self, handle: u64) {
        self.directories.close(handle);
    }

    pub(crate) async fn fsyncdir(&self, inode: InodeId) -> Result<(), FsError> {
        self.volume.sync_directory(inode).await
    }

    pub(crate) async fn statfs(&self) -> Result<Space, FsError> {
        let space = tokio::time::timeout(STATFS_TIME_MAX, self.volume.statfs()).await;
        space.map_err(|_| FsError::unavailable("the free space is unknown; see `pando status`"))?
    }
}

impl NewName {
    fn into_create(self, node: NewNode) -> Result<Create, FsError> {
        Ok(Create {
            parent: self.parent,
            name: FileName::new(&self.name)?,
            node,
            mode: self.mode & pando_types::attr::MODE_BITS,
            umask: self.umask & 0o777,
            uid: self.caller.uid,
            gid: self.caller.gid,
        })
    }
}

#[cfg(test)]
#[path = "fs/fs_test.rs"]
pub(crate) mod tests;
