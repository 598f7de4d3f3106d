//! Checks a user's access to an inode, and fetches its ACL only if the result depends on it.
//!
//! Not here: the rules (`permission.rs`). `getxattr` reads an attribute of that inode.
//! Invariant: a file whose ACL cannot be read is never judged by its mode alone.

use pando_types::acl::{ACCESS_XATTR, Acl};
use pando_types::caller::User;
use pando_types::{Attr, Errno, FileKind, FsError, XattrName};

use crate::permission;

/// EACCES unless the user has all `wanted` bits. ENOENT if a file was removed meanwhile.
pub(crate) async fn check<F>(
    user: &User,
    attr: &Attr,
    wanted: u32,
    getxattr: impl FnOnce(XattrName) -> F,
) -> Result<(), FsError>
where
    F: Future<Output = Result<Vec<u8>, FsError>>,
{
    let acl = acl_for(user, attr, wanted, getxattr).await?;
    Ok(permission::check_access(user, attr, acl.as_ref(), wanted)?)
}

/// The access ACL, if a check of `wanted` depends on it.
pub(crate) async fn acl_for<F>(
    user: &User,
    attr: &Attr,
    wanted: u32,
    getxattr: impl FnOnce(XattrName) -> F,
) -> Result<Option<Acl>, FsError>
where
    F: Future<Output = Result<Vec<u8>, FsError>>,
{
    if !permission::needs_acl(user, attr, wanted) {
        return Ok(None);
    }
    match getxattr(XattrName::new(ACCESS_XATTR)?).await {
        Ok(value) => Ok(Acl::decode(&value)?),
        Err(error) if matches!(error.errno, Errno::ENODATA | Errno::EOPNOTSUPP) => Ok(None),
        // A removed directory has no names and takes none, so the call itself will fail.
        Err(error) if error.errno == Errno::ENOENT && attr.kind == FileKind::Directory => Ok(None),
        Err(error) => Err(error),
    }
}
