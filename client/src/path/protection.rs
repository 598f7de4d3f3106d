//! Creates an inode with the protection of another one, which it is to replace.
//!
//! Not here: what is passed on, and in which order (`protection.rs`).

use std::path::Path;

use pando_types::{FileKind, FsError, InodeId, XattrName};

use super::{OpenOptions, PathClient, PathFile};
use crate::permission;
use crate::protection::{
    FILE_MODE, FileProtection, NO_MODEL, PRIVATE_DIRECTORY_MODE, PRIVATE_FILE_MODE, ProtectionStep,
};

impl PathClient {
    /// Creates a file to write, or fails with EEXIST. If `model` is a regular file, the new one has
    /// its mode, ACL and `user.` attributes, and its owner and group as far as chown(2) permits.
    pub async fn create_like(&self, path: impl AsRef<Path>, model: impl AsRef<Path>) -> Result<PathFile, FsError> {
        let protection = match self.protection_of_file(model.as_ref()).await {
            Err(error) if NO_MODEL.contains(&error.errno) => None,
            found => found?,
        };
        let mode = if protection.is_some() { PRIVATE_FILE_MODE } else { FILE_MODE };
        let file = self.open(path.as_ref(), OpenOptions::WRITE.create_exclusive(mode)).await?;
        if let Some(protection) = protection
            && let Err(error) = protection.apply(|step| self.make_step(file.inode, step)).await
        {
            self.remove(path).await.ok();
            return Err(error);
        }
        Ok(file)
    }

    /// Like [`Self::create_like`], for a directory. `model` must exist.
    pub async fn mkdir_like(&self, path: impl AsRef<Path>, model: impl AsRef<Path>) -> Result<(), FsError> {
        let attr = self.stat(model.as_ref()).await?;
        let protection = FileProtection::of_directory(attr.uid, attr.gid, attr.mode);
        let protection = self.with_xattrs(protection, model.as_ref()).await?;
        let directory = self.mkdir(path, PRIVATE_DIRECTORY_MODE).await?;
        protection.apply(|step| self.make_step(directory.inode, step)).await
    }

    async fn protection_of_file(&self, model: &Path) -> Result<Option<FileProtection>, FsError> {
        let attr = self.stat(model).await?;
        if attr.kind != FileKind::File {
            return Ok(None);
        }
        self.with_xattrs(FileProtection::of_file(attr.uid, attr.gid, attr.mode), model).await.map(Some)
    }

    async fn with_xattrs(&self, protection: FileProtection, model: &Path) -> Result<FileProtection, FsError> {
        let value = |name: XattrName| async move { self.getxattr(model, name.as_bytes()).await };
        protection.with_xattrs(self.listxattr(model).await?, value).await
    }

    /// The user has made the inode, and so may set its extended attributes.
    async fn make_step(&self, inode: InodeId, mut step: ProtectionStep) -> Result<(), FsError> {
        if let ProtectionStep::Attributes(change) = &mut step {
            let attr = self.client.getattr(inode).await?;
            self.check_access(&attr, permission::setattr_access(&self.user, &attr, change)?).await?;
        }
        self.client.make_protection_step(inode, step).await
    }
}
