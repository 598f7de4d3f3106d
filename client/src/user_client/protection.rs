//! Keeps what was set on a file or a directory when a front end would replace or remove it.
//!
//! Invariant: a replacement gives the user nothing that writing or renaming would not. It has the
//! old owner and `user.` attributes only if the user could have written the old file.

use pando_types::acl::{ACCESS_XATTR, Acl, DEFAULT_XATTR, PERMISSION_BITS};
use pando_types::attr::MODE_SETGID;
use pando_types::command::{Expected, NewNode};
use pando_types::level::FeatureLevel;
use pando_types::{Errno, FileName, FsError, XattrName};

use super::UserClient;
use crate::permission::{self, READ, WRITE};
use crate::protection::{FileProtection, is_user_xattr};
use crate::user_view::FoundInode;

impl UserClient {
    /// The condition under which [`Self::publish`] needs no [`Self::protection_of`]. `None` if the
    /// cluster's level is too low for it.
    pub fn unprotected(&self) -> Option<Expected> {
        (self.meta.level() >= FeatureLevel::UNPROTECTED_FILES).then_some(Expected::Unprotected)
    }

    /// What a file that replaces `old` must keep. `None` if a new file of the user in
    /// `directory` has all of it. ENOENT.
    pub async fn protection_of(
        &self,
        old: FoundInode<'_>,
        directory: FoundInode<'_>,
    ) -> Result<Option<FileProtection>, FsError> {
        let (mut names, names_above) = tokio::try_join!(self.xattr_names(old), self.xattr_names(directory))?;
        let has_default_acl = names_above.iter().any(|name| name.as_bytes() == DEFAULT_XATTR);
        let is_writable = self.user().uid == old.attr.uid || self.may(old, WRITE).await?;
        if names.iter().any(is_user_xattr) && !(is_writable && self.may(old, READ).await?) {
            names.retain(|name| !is_user_xattr(name));
        }
        let uid = if is_writable { old.attr.uid } else { self.user().uid };
        let value = |name| async move { self.client().getxattr(old.attr.inode, &name).await };
        let kept = FileProtection::of_file(uid, old.attr.gid, old.attr.mode).with_xattrs(names, value).await?;
        let create = self.new_inode(directory.attr.inode, &FileName::new(b"new")?, NewNode::File);
        let (mode, gid) = permission::inherited_mode_and_group(&create, directory.attr);
        Ok((has_default_acl || kept != FileProtection::of_file(create.uid, gid, mode)).then_some(kept))
    }

    /// Whether a directory has a quota, limits, or extended attributes that it has not inherited
    /// from `parent`. `own` is the front end's attribute, which does not count.
    pub async fn has_settings(
        &self,
        directory: FoundInode<'_>,
        parent: FoundInode<'_>,
        own: &XattrName,
    ) -> Result<bool, FsError> {
        let is_project_root = self.client().meta().is_project_root(directory.attr.inode);
        let (is_project_root, mut names) = tokio::try_join!(is_project_root, self.xattr_names(directory))?;
        names.retain(|name| name != own);
        if names.is_empty() {
            return Ok(is_project_root);
        }
        if is_project_root || names.iter().any(|name| ![ACCESS_XATTR, DEFAULT_XATTR].contains(&name.as_bytes())) {
            return Ok(true);
        }
        let Some(inherited) = self.acl(parent, DEFAULT_XATTR).await? else { return Ok(true) };
        let (access, mode) = inherited.inherit(PERMISSION_BITS);
        let has_other_access = match self.acl(directory, ACCESS_XATTR).await? {
            Some(found) => found != access,
            None => access.equivalent_mode().is_none() || directory.attr.mode & !MODE_SETGID != mode,
        };
        Ok(has_other_access || self.acl(directory, DEFAULT_XATTR).await? != Some(inherited))
    }

    async fn xattr_names(&self, inode: FoundInode<'_>) -> Result<Vec<XattrName>, FsError> {
        if inode.is_plain { Ok(Vec::new()) } else { self.client().listxattr(inode.attr.inode).await }
    }

    async fn acl(&self, inode: FoundInode<'_>, name: &[u8]) -> Result<Option<Acl>, FsError> {
        if inode.is_plain {
            return Ok(None);
        }
        match self.client().getxattr(inode.attr.inode, &XattrName::new(name)?).await {
            Err(error) if error.errno == Errno::ENODATA => Ok(None),
            value => Ok(Acl::decode(&value?)?),
        }
    }
}
