//! Keeps what was set on a file or a directory when a front end would replace or remove it.
//!
//! Invariant: a replacement gives the user nothing that writing or renaming would not. It has the
//! old owner and `user.` attributes only if the user could have written the old file.

use pando_types::acl::{ACCESS_XATTR, Acl, DEFAULT_XATTR, PERMISSION_BITS};
use pando_types::attr::MODE_SETGID;
use pando_types::command::{AttrChange, Expected, NewNode, XattrMode};
use pando_types::level::FeatureLevel;
use pando_types::{Errno, FileName, FsError, InodeId, XattrName};

use super::UserClient;
use crate::permission::{self, READ, WRITE};
use crate::user_view::FoundInode;

/// The owner, group, mode and extended attributes that a file passes on to its replacement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileProtection {
    uid: u32,
    gid: u32,
    /// Without setuid and setgid, which a write clears too.
    mode: u32,
    xattrs: Vec<(XattrName, Vec<u8>)>,
}

impl FileProtection {
    /// Whether some users may not read the file.
    pub fn is_private(&self) -> bool {
        self.has_acl() || self.mode & 0o044 != 0o044
    }

    fn has_acl(&self) -> bool {
        self.xattrs.iter().any(|(name, _)| name.as_bytes() == ACCESS_XATTR)
    }
}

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
        let (names, names_above) = tokio::try_join!(self.xattr_names(old), self.xattr_names(directory))?;
        let has_default_acl = names_above.iter().any(|name| name.as_bytes() == DEFAULT_XATTR);
        let is_writable = self.user().uid == old.attr.uid || self.may(old, WRITE).await?;
        let is_readable = names.iter().any(is_user_xattr) && self.may(old, READ).await?;
        let mut xattrs = Vec::new();
        for name in names {
            let is_kept = name.as_bytes() == ACCESS_XATTR || (is_user_xattr(&name) && is_writable && is_readable);
            if is_kept && let Some(value) = self.xattr(old, name.as_bytes()).await? {
                xattrs.push((name, value));
            }
        }
        let kept = FileProtection {
            uid: if is_writable { old.attr.uid } else { self.user().uid },
            gid: old.attr.gid,
            mode: old.attr.mode & PERMISSION_BITS,
            xattrs,
        };
        let create = self.new_inode(directory.attr.inode, &FileName::new(b"new")?, NewNode::File);
        let (mode, gid) = permission::inherited_mode_and_group(&create, directory.attr);
        let created = FileProtection { uid: create.uid, gid, mode, xattrs: Vec::new() };
        Ok((has_default_acl || kept != created).then_some(kept))
    }

    /// Gives a new file the protection of the file that it will replace.
    pub(super) async fn protect(&self, file: InodeId, protection: &FileProtection) -> Result<(), FsError> {
        // An inherited ACL would come into force with the mode.
        if !protection.has_acl() {
            match self.client().removexattr(file, &XattrName::new(ACCESS_XATTR)?).await {
                Err(error) if error.errno != Errno::ENODATA => return Err(error),
                _ => {}
            }
        }
        let mut change = AttrChange { uid: Some(protection.uid), gid: Some(protection.gid), ..AttrChange::default() };
        // An ACL sets the mode itself. Before that, its mask would be the group's permission.
        if !protection.has_acl() {
            change.mode = Some(protection.mode);
        }
        self.client().setattr(file, change, None, None).await?;
        for (name, value) in &protection.xattrs {
            self.client().setxattr(file, name, value.clone(), XattrMode::Any).await?;
        }
        Ok(())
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

    async fn xattr(&self, inode: FoundInode<'_>, name: &[u8]) -> Result<Option<Vec<u8>>, FsError> {
        if inode.is_plain {
            return Ok(None);
        }
        match self.client().getxattr(inode.attr.inode, &XattrName::new(name)?).await {
            Err(error) if error.errno == Errno::ENODATA => Ok(None),
            value => value.map(Some),
        }
    }

    async fn acl(&self, inode: FoundInode<'_>, name: &[u8]) -> Result<Option<Acl>, FsError> {
        let Some(value) = self.xattr(inode, name).await? else { return Ok(None) };
        Ok(Acl::decode(&value)?)
    }
}

fn is_user_xattr(name: &XattrName) -> bool {
    name.as_bytes().starts_with(b"user.")
}
