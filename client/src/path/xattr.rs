//! Extended attributes and ACLs by path.
//!
//! Not here: the `pando.*` attributes, which only a mount provides.

use std::path::Path;

use pando_types::acl::{ACCESS_XATTR, Acl, DEFAULT_XATTR};
use pando_types::command::XattrMode;
use pando_types::{Errno, FsError, XattrName};

use super::{PathClient, is_directory, none_if, refuse_if};
use crate::permission;

const NAMESPACES: [&[u8]; 3] = [b"user.", b"trusted.", b"security."];

impl PathClient {
    /// Like getxattr(2).
    pub async fn getxattr(&self, path: impl AsRef<Path>, name: &[u8]) -> Result<Vec<u8>, FsError> {
        let (stored_name, attr) = (stored_name(name)?, self.stat(path).await?);
        self.check_access(&attr, permission::read_xattr_access(&self.user, name)?).await?;
        self.client.getxattr(attr.inode, &stored_name).await
    }

    /// Like listxattr(2).
    pub async fn listxattr(&self, path: impl AsRef<Path>) -> Result<Vec<XattrName>, FsError> {
        let mut names = self.client.listxattr(self.stat(path).await?.inode).await?;
        names.retain(|name| permission::sees_xattr(&self.user, name.as_bytes()));
        Ok(names)
    }

    /// Like setxattr(2). An ACL has the binary form of Linux, and `mode` does not apply to it.
    pub async fn setxattr(
        &self,
        path: impl AsRef<Path>,
        name: &[u8],
        value: &[u8],
        mode: XattrMode,
    ) -> Result<(), FsError> {
        if is_acl(name) && (value.is_empty() || Acl::decode(value)?.is_none()) {
            return self.removexattr(path, name).await;
        }
        let (stored_name, attr) = (stored_name(name)?, self.stat(path).await?);
        refuse_if(name == DEFAULT_XATTR && !is_directory(&attr), Errno::EACCES)?;
        self.check_access(&attr, permission::write_xattr_access(&self.user, &attr, name)?).await?;
        if name == ACCESS_XATTR {
            self.clear_foreign_setgid(&attr).await?;
        }
        let mode = if is_acl(name) { XattrMode::Any } else { mode };
        self.client.setxattr(attr.inode, &stored_name, value.to_vec(), mode).await
    }

    /// Like removexattr(2). Removing an ACL that does not exist succeeds.
    pub async fn removexattr(&self, path: impl AsRef<Path>, name: &[u8]) -> Result<(), FsError> {
        let (stored_name, attr) = (stored_name(name)?, self.stat(path).await?);
        if name == DEFAULT_XATTR && !is_directory(&attr) {
            return Ok(());
        }
        self.check_access(&attr, permission::write_xattr_access(&self.user, &attr, name)?).await?;
        let removed = none_if(Errno::ENODATA, self.client.removexattr(attr.inode, &stored_name).await)?;
        refuse_if(removed.is_none() && !is_acl(name), Errno::ENODATA)
    }
}

fn is_acl(name: &[u8]) -> bool {
    [ACCESS_XATTR, DEFAULT_XATTR].contains(&name)
}

/// Fails with EOPNOTSUPP for a name outside the namespaces that Pando stores.
fn stored_name(name: &[u8]) -> Result<XattrName, FsError> {
    let checked = XattrName::new(name)?;
    let has_namespace = NAMESPACES.iter().any(|prefix| name.starts_with(prefix) && name.len() > prefix.len());
    refuse_if(!has_namespace && !is_acl(name), Errno::EOPNOTSUPP).map(|()| checked)
}
