//! Permission checks for squashed callers, whom the mount maps to another user.
//!
//! The kernel knows only the real caller, so it cannot check the mapped user. This file says
//! which permission a request needs; the rules are in `pando_client::permission`.
//! Invariant: with squashing the kernel caches no name, so every path walk is checked.

use pando_client::permission::{self, CHANGE_NAMES, EXECUTE, READ, WRITE};
use pando_types::acl::{ACCESS_XATTR, DEFAULT_XATTR};
use pando_types::command::AttrChange;
use pando_types::{Attr, Errno, FileKind, FileName, FsError, InodeId};

use super::{CreateArgs, KernelRequest};
use crate::executing_files::FMODE_EXEC;

/// A permission that a request needs.
#[derive(Debug, Clone, Copy)]
pub(super) enum Need<'a> {
    /// All of these bits on an inode: [`READ`], [`WRITE`], [`EXECUTE`].
    Access(InodeId, u32),
    /// Removing or replacing a name in a directory.
    Name(InodeId, &'a [u8]),
    /// Moving a name from the first directory to the second.
    Move(InodeId, &'a [u8], InodeId),
    /// Reading an extended attribute.
    GetXattr(InodeId, &'a [u8]),
    /// Setting or removing an extended attribute.
    SetXattr(InodeId, &'a [u8]),
}

impl<'a> Need<'a> {
    /// The permission for open(2) with these flags.
    pub(super) fn open(inode: InodeId, flags: i32) -> Need<'a> {
        let access = match flags & libc::O_ACCMODE {
            libc::O_RDONLY if flags & FMODE_EXEC != 0 => EXECUTE,
            libc::O_RDONLY => READ,
            libc::O_WRONLY => WRITE,
            _ => READ | WRITE,
        };
        Need::Access(inode, access | if flags & libc::O_TRUNC != 0 { WRITE } else { 0 })
    }

    /// The permissions for renameat2(2) with these flags.
    pub(super) fn rename(from: (InodeId, &'a [u8]), to: (InodeId, &'a [u8]), flags: u32) -> [Need<'a>; 2] {
        let back = Need::Move(to.0, to.1, from.0);
        let replaces = flags & libc::RENAME_EXCHANGE == 0;
        [Need::Move(from.0, from.1, to.0), if replaces { Need::Name(to.0, to.1) } else { back }]
    }
}

impl KernelRequest {
    /// Answers access(2). The kernel asks only if it checks no permissions itself.
    pub async fn access(&self, inode: InodeId, mask: u32) -> Result<(), FsError> {
        self.require(Need::Access(inode, mask)).await
    }

    /// Fails if a squashed caller lacks the permission. The kernel has checked other callers, but
    /// perhaps against an old owner.
    pub(super) async fn require(&self, need: Need<'_>) -> Result<(), FsError> {
        match need {
            _ if self.is_squashed => Box::pin(self.check(need)).await,
            Need::Name(parent, name) | Need::Move(parent, name, _) => {
                self.refuse_former_owner_of_name(parent, name).await
            }
            Need::SetXattr(inode, ACCESS_XATTR | DEFAULT_XATTR) => self.refuse_former_owner(inode).await,
            _ => Ok(()),
        }
    }

    async fn check(&self, need: Need<'_>) -> Result<(), FsError> {
        match need {
            Need::Access(inode, wanted) => self.check_access(&self.client.getattr(inode).await?, wanted).await,
            Need::Name(directory, name) => self.check_name(directory, name).await.map(drop),
            Need::Move(from, name, to) => match self.check_name(from, name).await? {
                Some(moved) => self.check_access(&moved, permission::move_access(&moved, from, to)).await,
                None => Ok(()),
            },
            Need::GetXattr(inode, name) => match permission::read_xattr_access(&self.user, name)? {
                0 => Ok(()),
                wanted => self.check_access(&self.client.getattr(inode).await?, wanted).await,
            },
            Need::SetXattr(inode, name) => {
                let attr = self.client.getattr(inode).await?;
                self.check_access(&attr, permission::write_xattr_access(&self.user, &attr, name)?).await
            }
        }
    }

    async fn check_access(&self, attr: &Attr, wanted: u32) -> Result<(), FsError> {
        self.client.check_access(&self.user, attr, wanted).await
    }

    /// Checks that the user may remove or replace a name. Returns its attributes if it exists.
    async fn check_name(&self, directory: InodeId, name: &[u8]) -> Result<Option<Attr>, FsError> {
        let parent = self.client.getattr(directory).await?;
        self.check_access(&parent, CHANGE_NAMES).await?;
        let child = match self.client.lookup(directory, &FileName::new(name)?).await {
            Err(error) if error.errno == Errno::ENOENT => return Ok(None),
            child => child?,
        };
        permission::check_sticky(&self.user, &parent, &child)?;
        Ok(Some(child))
    }

    /// Checks that a squashed caller may create an inode, and may remove setgid from its mode.
    pub(super) async fn check_create(&self, new: &mut CreateArgs, kind: FileKind) -> Result<(), FsError> {
        if self.is_squashed {
            let parent = Box::pin(self.client.getattr(new.parent)).await?;
            Box::pin(self.check_access(&parent, CHANGE_NAMES)).await?;
            new.mode = permission::creation_mode(&self.user, &parent, kind, new.mode);
        }
        Ok(())
    }

    /// Checks the setattr of a squashed caller, and may remove setgid from the new mode.
    pub(super) async fn check_setattr(
        &self,
        inode: InodeId,
        change: &mut AttrChange,
        truncates_by_path: bool,
    ) -> Result<(), FsError> {
        let attr = self.client.getattr(inode).await?;
        let wanted = permission::setattr_access(&self.user, &attr, change)?;
        self.check_access(&attr, if truncates_by_path { wanted | WRITE } else { wanted }).await
    }
}
