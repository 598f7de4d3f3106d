//! Reads and changes attributes by path.
//!
//! Invariant: setgid is cleared before the change that requires it, so a crash never leaves a
//! changed file with the bit set.

use std::path::Path;

use pando_types::attr::{MODE_BITS, MODE_SETGID};
use pando_types::command::{AttrChange, SetTime};
use pando_types::{Attr, Errno, FileKind, FsError};

use super::walk::Follow;
use super::{PathClient, is_directory, refuse_if};
use crate::permission::{self, WRITE};

/// The id -1, with which chown(2) leaves the owner or the group unchanged.
const UNCHANGED_ID: u32 = u32::MAX;

impl PathClient {
    /// Like stat(2).
    pub async fn stat(&self, path: impl AsRef<Path>) -> Result<Attr, FsError> {
        self.resolve(path.as_ref(), Follow::Yes).await
    }

    /// Like access(2). `wanted` has bits of [`crate::permission`], such as `READ`.
    pub async fn access(&self, path: impl AsRef<Path>, wanted: u32) -> Result<(), FsError> {
        self.check_access(&self.stat(path).await?, wanted).await
    }

    /// Like lstat(2): does not follow a symlink at the end of the path.
    pub async fn lstat(&self, path: impl AsRef<Path>) -> Result<Attr, FsError> {
        self.resolve(path.as_ref(), Follow::No).await
    }

    /// Like chmod(2).
    pub async fn chmod(&self, path: impl AsRef<Path>, mode: u32) -> Result<Attr, FsError> {
        self.setattr(path.as_ref(), AttrChange { mode: Some(mode & MODE_BITS), ..AttrChange::default() }).await
    }

    /// Like chown(2). `None` leaves an id unchanged.
    pub async fn chown(&self, path: impl AsRef<Path>, uid: Option<u32>, gid: Option<u32>) -> Result<Attr, FsError> {
        let [uid, gid] = [uid, gid].map(|id| id.filter(|id| *id != UNCHANGED_ID));
        self.setattr(path.as_ref(), AttrChange { uid, gid, ..AttrChange::default() }).await
    }

    /// Like utimensat(2). `None` leaves a time unchanged.
    pub async fn set_times(
        &self,
        path: impl AsRef<Path>,
        atime: Option<SetTime>,
        mtime: Option<SetTime>,
    ) -> Result<Attr, FsError> {
        self.setattr(path.as_ref(), AttrChange { atime, mtime, ..AttrChange::default() }).await
    }

    /// Like truncate(2).
    pub async fn truncate(&self, path: impl AsRef<Path>, size: u64) -> Result<Attr, FsError> {
        let attr = self.stat(path).await?;
        refuse_if(is_directory(&attr), Errno::EISDIR)?;
        refuse_if(attr.kind != FileKind::File, Errno::EINVAL)?;
        self.check_access(&attr, WRITE).await?;
        self.clear_foreign_setgid(&attr).await?;
        let change = AttrChange { kill_privileges: !self.user.is_root(), ..AttrChange::default() };
        self.client.setattr(attr.inode, change, Some(size), None).await
    }

    async fn setattr(&self, path: &Path, mut change: AttrChange) -> Result<Attr, FsError> {
        let attr = self.stat(path).await?;
        permission::check_utimes(&self.user, &attr, &change)?;
        self.check_access(&attr, permission::setattr_access(&self.user, &attr, &mut change)?).await?;
        if (change.uid.is_some() || change.gid.is_some()) && !is_directory(&attr) {
            self.clear_foreign_setgid(&attr).await?;
        }
        self.client.setattr(attr.inode, change, None, None).await
    }

    /// Clears setgid if the user is not in the inode's group. The engine does the rest of clearing
    /// setuid and setgid, which does not depend on groups.
    pub(super) async fn clear_foreign_setgid(&self, attr: &Attr) -> Result<(), FsError> {
        if self.loses_setgid(attr) {
            let change = AttrChange { mode: Some(attr.mode & !MODE_SETGID), ..AttrChange::default() };
            Box::pin(self.client.setattr(attr.inode, change, None, None)).await?;
        }
        Ok(())
    }

    pub(super) fn loses_setgid(&self, attr: &Attr) -> bool {
        attr.mode & MODE_SETGID != 0 && !permission::keeps_setgid(self.user.is_root(), || self.user.is_in(attr.gid))
    }
}
