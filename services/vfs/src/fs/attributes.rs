//! Reading and changing the attributes of an inode, and `statfs`.
//!
//! Not here: extended attributes (`xattr.rs`), replies without a server (`recent_attrs.rs`).

use std::pin::pin;
use std::time::Duration;

use pando_client::{DirectorySpace, HandleId, permission};
use pando_types::command::{AttrChange, SetTime};
use pando_types::{Attr, Errno, FsError, InodeId};

use super::KernelRequest;
use crate::limits::STATFS_TIME_MAX;

/// The attributes that a setattr changes.
#[derive(Debug, Clone, Copy, Default)]
pub struct SetAttrArgs {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub size: Option<u64>,
    pub atime: Option<SetTime>,
    pub mtime: Option<SetTime>,
    pub handle: Option<u64>,
}

impl KernelRequest {
    /// Asks the client for attributes. Also returns how long the kernel may cache them.
    pub(super) async fn fetch_attr(&self, inode: InodeId) -> Result<(Attr, Duration), FsError> {
        let since = self.client.moment();
        self.fs.kernel_cache.wait_for_drops(inode).await;
        let attr = match self.client.getattr(inode).await {
            Err(error) if error.errno == Errno::ENOENT => {
                self.fs.inodes.removed(inode).ok_or_else(|| self.stale_if_removed(inode, error))?
            }
            result => result?,
        };
        self.prepare_size(&attr, since).await;
        self.fs.inodes.note_attr(&attr);
        Ok((attr, self.attr_ttl(inode, since)))
    }

    /// Changes attributes. Returns the new ones, and how long the kernel may cache them.
    pub async fn setattr(&self, inode: InodeId, args: SetAttrArgs) -> Result<(Attr, Duration), FsError> {
        let since = self.client.moment();
        let mut change = AttrChange {
            mode: args.mode.map(|m| m & pando_types::attr::MODE_BITS),
            uid: args.uid,
            gid: args.gid,
            atime: args.atime,
            mtime: args.mtime,
            kill_privileges: args.size.is_some() && self.loses_privileges(),
        };
        if self.is_squashed {
            Box::pin(self.check_setattr(inode, &mut change, args.size.is_some() && args.handle.is_none())).await?;
        }
        if args.size.is_none() && permission::needs_ownership(&change) {
            self.refuse_former_owner(inode).await?;
        }
        if args.size.is_some() || args.uid.is_some() || args.gid.is_some() {
            self.clear_setgid_for_change(inode).await.map_err(|error| self.stale_if_removed(inode, error))?;
        }
        let handle = args.handle.map(HandleId);
        let client = self.until_abandoned(&self.client);
        let setattr = pin!(client.setattr(inode, change, args.size, handle));
        let attr = self.with_truncation(inode, args.size, setattr).await;
        if self.fs.caches_directory_names() {
            self.fs.directory_names.invalidate(inode, self.client.next_moment());
        }
        let attr = attr.map_err(|error| self.stale_if_removed(inode, error))?;
        if args.size.is_none() {
            self.prepare_size(&attr, since).await;
        }
        self.fs.inodes.invalidate_xattrs(inode);
        self.fs.inodes.note_attr(&attr);
        self.fs.inodes.forget_former_owner(inode);
        // A truncation must not wait for a drop of pages, and leaves it to the next getattr.
        let has_old_pages = self.fs.pages.with(inode, |file| file.is_overwritten(&attr)) == Some(true);
        Ok((attr, if has_old_pages { Duration::ZERO } else { self.attr_ttl(inode, since) }))
    }

    pub async fn readlink(&self, inode: InodeId) -> Result<Vec<u8>, FsError> {
        self.client.readlink(inode).await.map_err(|error| self.stale_if_removed(inode, error))
    }

    /// Turns ENOENT into ESTALE for an inode that the kernel knows by a name. Another mount has
    /// removed the inode, and the name may have a new one. After ESTALE the kernel walks the path
    /// again.
    pub(super) fn stale_if_removed(&self, inode: InodeId, error: FsError) -> FsError {
        let has_name = self.fs.inodes.parent(inode).is_some();
        if error.errno == Errno::ENOENT && has_name { Errno::ESTALE.into() } else { error }
    }

    /// The size and the free space within the quotas that apply to an inode.
    pub async fn statfs(&self, inode: InodeId) -> Result<DirectorySpace, FsError> {
        let space = tokio::time::timeout(STATFS_TIME_MAX, self.client.space_at(inode)).await;
        space.map_err(|_| FsError::unavailable("the free space is unknown; see `pando status`"))?
    }
}
