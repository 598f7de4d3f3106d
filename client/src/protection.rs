//! What a file passes on to the file that replaces it, and the steps that pass it on.
//!
//! Not here: making these steps as a gateway (`user_client/protection.rs`), by path
//! (`path/protection.rs`) or through a kernel (`protection/mounted.rs`).
//! Invariant: an inode that begins as private is after no step more open than its model.

pub mod mounted;

use pando_types::acl::{ACCESS_XATTR, Acl, DEFAULT_XATTR, PERMISSION_BITS};
use pando_types::attr::MODE_BITS;
use pando_types::command::AttrChange;
use pando_types::{Errno, FsError, XattrName};

/// The mode of a new file before the umask.
pub const FILE_MODE: u32 = 0o666;
/// The modes of new inodes until they have their protection. Whoever could open one in that time
/// could read it later.
pub(crate) const PRIVATE_FILE_MODE: u32 = 0o600;
pub(crate) const PRIVATE_DIRECTORY_MODE: u32 = 0o700;
/// The errors of a path that leads to nothing whose protection this user could learn.
pub(crate) const NO_MODEL: [Errno; 4] = [Errno::ENOENT, Errno::ENOTDIR, Errno::ELOOP, Errno::EACCES];

/// The owner, group, mode and extended attributes that an inode passes on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileProtection {
    uid: u32,
    gid: u32,
    mode: u32,
    acl: Option<Acl>,
    /// The `user.` attributes, and the default ACL of a directory.
    xattrs: Vec<(XattrName, Vec<u8>)>,
}

/// One change of the new inode.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ProtectionStep {
    /// Either the mode, or the group with or without the owner.
    Attributes(AttrChange),
    SetXattr(XattrName, Vec<u8>),
    RemoveXattr(XattrName),
}

impl FileProtection {
    /// Leaves out setuid and setgid, which a write clears too.
    pub(crate) fn of_file(uid: u32, gid: u32, mode: u32) -> FileProtection {
        FileProtection::of_directory(uid, gid, mode & PERMISSION_BITS)
    }

    pub(crate) fn of_directory(uid: u32, gid: u32, mode: u32) -> FileProtection {
        FileProtection { uid, gid, mode: mode & MODE_BITS, acl: None, xattrs: Vec::new() }
    }

    /// Reads those of the model's attributes that are passed on.
    pub(crate) async fn with_xattrs<F>(
        mut self,
        names: Vec<XattrName>,
        getxattr: impl Fn(XattrName) -> F,
    ) -> Result<FileProtection, FsError>
    where
        F: Future<Output = Result<Vec<u8>, FsError>>,
    {
        for name in names {
            // Pando's own attributes describe the old content.
            let is_of_user = is_user_xattr(&name) && !name.as_bytes().starts_with(b"user.pando.");
            if !is_of_user && ![ACCESS_XATTR, DEFAULT_XATTR].contains(&name.as_bytes()) {
                continue;
            }
            match getxattr(name.clone()).await {
                Ok(value) if name.as_bytes() == ACCESS_XATTR => self.acl = Acl::decode(&value)?,
                Ok(value) => self.xattrs.push((name, value)),
                Err(error) if error.errno == Errno::ENODATA => {}
                Err(error) if error.errno == Errno::EACCES && is_user_xattr(&name) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(self)
    }

    /// Whether some users may not read the file.
    pub fn is_private(&self) -> bool {
        self.acl.is_some() || self.mode & 0o044 != 0o044
    }

    /// Gives it to a new inode, as far as the caller may. If the group cannot be kept, the new
    /// group and the others get only the rights that both have on the model.
    pub(crate) async fn apply<F>(&self, step: impl Fn(ProtectionStep) -> F) -> Result<(), FsError>
    where
        F: Future<Output = Result<(), FsError>>,
    {
        // These come first, because the new mode may not let the owner set them.
        for (name, value) in &self.xattrs {
            step(ProtectionStep::SetXattr(name.clone(), value.clone())).await?;
        }
        let group = AttrChange { gid: Some(self.gid), ..AttrChange::default() };
        let owner = AttrChange { uid: Some(self.uid), ..group };
        let has_group = is_permitted(step(ProtectionStep::Attributes(owner)).await)?
            || is_permitted(step(ProtectionStep::Attributes(group)).await)?;
        let mut acl = self.acl.clone().unwrap_or_else(|| Acl::of_mode(self.mode));
        if !has_group {
            acl.narrow_for_another_group();
        }
        // Before the mode, which would give the mask to the group, or to an inherited ACL.
        let name = XattrName::new(ACCESS_XATTR)?;
        if self.acl.is_some() {
            step(ProtectionStep::SetXattr(name, acl.encode())).await?;
        } else if let Err(error) = step(ProtectionStep::RemoveXattr(name)).await
            && !matches!(error.errno, Errno::ENODATA | Errno::EOPNOTSUPP)
        {
            return Err(error);
        }
        let mode = (self.mode & !PERMISSION_BITS) | acl.mode();
        step(ProtectionStep::Attributes(AttrChange { mode: Some(mode), ..AttrChange::default() })).await
    }
}

/// A user namespace refuses an id that it does not map with EINVAL.
fn is_permitted(chown: Result<(), FsError>) -> Result<bool, FsError> {
    match chown {
        Err(error) if matches!(error.errno, Errno::EPERM | Errno::EINVAL) => Ok(false),
        chown => chown.map(|()| true),
    }
}

pub(crate) fn is_user_xattr(name: &XattrName) -> bool {
    name.as_bytes().starts_with(b"user.")
}
