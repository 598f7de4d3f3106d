//! Operations on names: lookup, create, remove, rename, link, and directory listings.
//!
//! Not here: creating an open file (`files.rs`), the offsets of a listing (`handles.rs`).

use std::time::Duration;

use pando_client::permission::{CHANGE_NAMES, EXECUTE, READ};
use pando_types::command::{Create, NewNode, RenameMode};
use pando_types::{Errno, FileKind, FileName, FsError, InodeId};

use super::squash::Need;
use super::{EntryReply, KERNEL_ROOT, KernelRequest};
use crate::handles::ListedEntry;
use crate::kernel_cache::LEASE_TTL;

/// The arguments of an operation that creates an inode.
#[derive(Debug, Clone)]
pub struct CreateArgs {
    pub parent: InodeId,
    pub name: Vec<u8>,
    pub mode: u32,
    pub umask: u32,
}

impl KernelRequest {
    /// Looks a name up. An absent name gives ENOENT, or a reply without attributes if the kernel
    /// may cache the absence.
    pub async fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<EntryReply, FsError> {
        if let Some(file) = self.fs.aliases.take(name) {
            return Box::pin(self.lookup_dots(file, b".")).await;
        }
        self.require(Need::Access(parent, EXECUTE)).await?;
        match name {
            b"." | b".." => Box::pin(self.lookup_dots(parent, name)).await,
            _ if self.client.are_snapshots(parent) => Box::pin(self.lookup_in_snapshots(parent, name)).await,
            _ => self.lookup_name(parent, &FileName::new(name)?).await,
        }
    }

    async fn lookup_name(&self, parent: InodeId, name: &FileName) -> Result<EntryReply, FsError> {
        let since = self.client.moment();
        if self.fs.caches_directory_names()
            && let Some(entry) = Box::pin(self.cached_directory(parent, name)).await?
        {
            return Ok(entry);
        }
        let caches_absence = || self.fs.config.drops_absent_names && self.fs.kernel_cache.has_room_for_files();
        match self.client.lookup(parent, name).await {
            Ok(attr) => {
                self.forget_old_name(&attr, parent).await;
                self.prepare_size(&attr, since).await;
                Ok(self.entry_reply(parent, name, attr, since))
            }
            Err(error) if error.errno == Errno::ENOENT && caches_absence() => {
                match self.name_ttl(parent, name, since) {
                    Duration::ZERO => Err(error),
                    name_ttl => Ok(EntryReply { attr: None, name_ttl, attr_ttl: Duration::ZERO, fuse_generation: 0 }),
                }
            }
            Err(error) => Err(error),
        }
    }

    /// With `FUSE_EXPORT_SUPPORT` the kernel looks up `.` and `..` to turn file handles (NFS,
    /// `name_to_handle_at`) into paths.
    async fn lookup_dots(&self, parent: InodeId, name: &[u8]) -> Result<EntryReply, FsError> {
        let since = self.client.moment();
        let mut attr = match name == b".." && parent != self.fs.inodes.root {
            true => self.client.parent(parent).await?,
            false => self.client.getattr(parent).await?,
        };
        self.prepare_size(&attr, since).await;
        self.count_lookup(&attr, None, since);
        let mut fuse_generation = self.fs.fuse_generation(attr.inode);
        if attr.inode == self.fs.inodes.root {
            // With any other number the kernel would treat the root as a second directory.
            (attr.inode, fuse_generation) = (InodeId(KERNEL_ROOT), 0);
        }
        Ok(EntryReply { attr: Some(attr), name_ttl: Duration::ZERO, attr_ttl: Duration::ZERO, fuse_generation })
    }

    /// Creates an inode without opening it.
    async fn make(&self, mut new: CreateArgs, node: NewNode) -> Result<EntryReply, FsError> {
        if let Some(entry) = self.entry_made_earlier(new.parent, &new.name).await? {
            return Ok(entry);
        }
        self.check_create(&mut new, node.kind()).await?;
        let (since, create) = (self.client.moment(), self.create_command(&new, node)?);
        let (parent, name) = (create.parent, create.name.clone());
        let attr = self.recording_client().create(create).await?;
        self.snapshot_names_changed(parent);
        self.note_changed([parent]);
        Ok(self.entry_reply(parent, &name, attr, since))
    }

    pub(super) fn create_command(&self, new: &CreateArgs, node: NewNode) -> Result<Create, FsError> {
        Ok(Create {
            parent: new.parent,
            name: FileName::new(&new.name)?,
            node,
            mode: new.mode & pando_types::attr::MODE_BITS,
            umask: new.umask & 0o777,
            uid: self.user.uid,
            gid: self.user.gid,
        })
    }

    /// `new.mode` includes the file type.
    pub async fn mknod(&self, new: CreateArgs, rdev: u32) -> Result<EntryReply, FsError> {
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

    pub async fn mkdir(&self, new: CreateArgs) -> Result<EntryReply, FsError> {
        let slot = new.parent.slot();
        self.make(new, NewNode::Directory { slot }).await
    }

    pub async fn symlink(&self, new: CreateArgs, target: Vec<u8>) -> Result<EntryReply, FsError> {
        self.make(new, NewNode::Symlink { target }).await
    }

    pub async fn unlink(&self, parent: InodeId, name: &[u8]) -> Result<(), FsError> {
        if self.was_removed_earlier(parent, name).await? {
            return Ok(());
        }
        self.require(Need::Name(parent, name)).await?;
        let inode = self.until_abandoned(&self.recording_client()).unlink(parent, &FileName::new(name)?).await?;
        self.fs.inodes.note_unlinked(inode);
        self.note_changed([parent, inode]);
        Ok(())
    }

    pub async fn rmdir(&self, parent: InodeId, name: &[u8]) -> Result<(), FsError> {
        if self.was_removed_earlier(parent, name).await? {
            return Ok(());
        }
        self.require(Need::Name(parent, name)).await?;
        let name = FileName::new(name)?;
        let removed = self.until_abandoned(&self.recording_client()).rmdir(parent, &name).await;
        self.invalidate_directory_name(parent, &name);
        removed?;
        self.snapshot_names_changed(parent);
        self.note_changed([parent]);
        Ok(())
    }

    /// `from` and `to` are (parent, name). `flags` are the flags of renameat2(2).
    pub async fn rename(&self, from: (InodeId, &[u8]), to: (InodeId, &[u8]), flags: u32) -> Result<(), FsError> {
        if flags & libc::RENAME_WHITEOUT != 0 {
            return Box::pin(self.rename_with_whiteout(from, to, flags & !libc::RENAME_WHITEOUT)).await;
        }
        self.move_name(from, to, flags).await
    }

    pub(super) async fn move_name(
        &self,
        from: (InodeId, &[u8]),
        to: (InodeId, &[u8]),
        flags: u32,
    ) -> Result<(), FsError> {
        if self.was_removed_earlier(from.0, from.1).await? {
            // The kernel moves its cached names, and no lease covers them.
            self.fs.kernel_cache.drop_names([from, to].map(|(parent, name)| (parent, name.into())));
            return Ok(());
        }
        for need in Need::rename(from, to, flags) {
            self.require(need).await?;
        }
        let mode = match flags {
            0 => RenameMode::Replace,
            libc::RENAME_NOREPLACE => RenameMode::NoReplace,
            libc::RENAME_EXCHANGE => RenameMode::Exchange,
            _ => return Err(Errno::EINVAL.into()),
        };
        let (since, name, new_name) = (self.client.moment(), FileName::new(from.1)?, FileName::new(to.1)?);
        self.write_back_mappings_at(from.0, &name).await?;
        if mode == RenameMode::Exchange {
            self.write_back_mappings_at(to.0, &new_name).await?;
        }
        let client = self.until_abandoned(&self.recording_client());
        let job = if from.0 == to.0 { None } else { self.for_job(&client).await };
        let renamed = job.as_ref().unwrap_or(&client).rename(from.0, &name, to.0, &new_name, mode).await;
        self.invalidate_directory_name(from.0, &name);
        self.invalidate_directory_name(to.0, &new_name);
        let renamed = renamed?;
        self.note_changed([from.0, to.0, renamed.inode].into_iter().chain(renamed.replaced));
        self.note_moved(renamed.inode, to.0, &new_name, since);
        match renamed.replaced {
            Some(other) if mode == RenameMode::Exchange => self.note_moved(other, from.0, &name, since),
            Some(replaced) => self.fs.inodes.note_unlinked(replaced),
            None => {}
        }
        Ok(())
    }

    /// A file that is published must have the stores into its mappings, also without an `msync`.
    async fn write_back_mappings_at(&self, parent: InodeId, name: &FileName) -> Result<(), FsError> {
        let mapped = Box::pin(self.client.mapped_pages_at(parent, name)).await?;
        self.fs.kernel_cache.drop_unwanted(mapped).await;
        Ok(())
    }

    pub async fn link(&self, inode: InodeId, parent: InodeId, name: &[u8]) -> Result<EntryReply, FsError> {
        if let Some(entry) = self.entry_made_earlier(parent, name).await? {
            return Ok(entry);
        }
        self.require(Need::Access(parent, CHANGE_NAMES)).await?;
        let (since, name) = (self.client.moment(), FileName::new(name)?);
        self.fs.kernel_cache.drop_unwanted(Vec::from_iter(self.client.mapped_pages_of(inode))).await;
        let attr = self.until_abandoned(&self.recording_client()).link(inode, parent, &name).await?;
        self.prepare_size(&attr, since).await;
        self.note_changed([parent, inode]);
        Ok(self.entry_reply(parent, &name, attr, since))
    }

    /// Opens a directory and returns its handle.
    pub async fn opendir(&self, inode: InodeId) -> Result<u64, FsError> {
        self.require(Need::Access(inode, READ)).await?;
        Ok(self.fs.directories.open(inode))
    }

    /// Passes entries from `offset` on to `emit`, with the time for which the kernel may cache
    /// them. `emit` returns true if the entry did not fit. With `plus`, each entry has attributes
    /// and counts as a lookup.
    pub async fn readdir(
        &self,
        handle: u64,
        offset: u64,
        plus: bool,
        mut emit: impl FnMut(ListedEntry<'_>, Duration) -> bool + Send,
    ) -> Result<(), FsError> {
        let since = self.client.moment();
        let listing = self.fs.directories.find(handle).ok_or(Errno::EBADF)?;
        let mut listing = listing.lock().await;
        let directory = listing.inode;
        let parent = if offset < 2 { self.parent(directory).await? } else { directory };
        if plus && offset == 0 {
            if self.has_cached_entries(directory) {
                listing.read_dots(offset, [directory, parent], &mut |entry| emit(entry, Duration::ZERO));
                return Ok(());
            }
            self.fs.listed.begin(directory, handle, since);
        }
        let (mut is_end, mut is_cached) = (true, true);
        let mut counted = |entry: ListedEntry<'_>| {
            is_end = false;
            let Some(attr) = entry.attr.filter(|_| plus) else {
                is_cached &= plus;
                return emit(entry, Duration::ZERO);
            };
            let has_no_xattrs = entry.has_no_xattrs;
            if !self.accept_size(attr, since) {
                // After this notification the kernel ignores the listed attributes and asks again.
                self.fs.kernel_cache.drop_attributes(attr.inode);
            }
            // Count the lookup before the kernel can see the entry. Undo it if the entry did not
            // fit.
            let reply = FileName::new(entry.name).map(|name| self.entry_reply(directory, &name, attr.clone(), since));
            let ttl = reply.map_or(Duration::ZERO, |reply| reply.ttl());
            is_cached &= ttl == LEASE_TTL || attr.kind == FileKind::Directory;
            let full = emit(entry, ttl);
            if full {
                self.fs.subtract_lookups(attr.inode, 1);
            } else if has_no_xattrs {
                self.fs.inodes.note_no_xattrs(attr.inode, since);
            }
            full
        };
        listing.read(&self.client, offset, plus, [directory, parent], &mut counted).await?;
        if !is_cached {
            self.fs.listed.abandon(directory, handle);
        } else if is_end {
            self.fs.listed.end(directory, handle);
        }
        Ok(())
    }

    fn has_cached_entries(&self, directory: InodeId) -> bool {
        let is_covered = |since| self.client.is_frozen(directory) || self.client.covers(directory, since).is_some();
        self.fs.listed.cached_since(directory).is_some_and(is_covered)
    }

    async fn parent(&self, directory: InodeId) -> Result<InodeId, FsError> {
        match self.fs.inodes.parent(directory) {
            _ if directory == self.fs.inodes.root => Ok(directory),
            Some(parent) => Ok(parent),
            None => Ok(self.client.parent(directory).await?.inode),
        }
    }

    pub async fn fsyncdir(&self, inode: InodeId) -> Result<(), FsError> {
        self.client.sync_directory(inode).await
    }
}
