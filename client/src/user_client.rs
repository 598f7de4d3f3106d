//! The duties that every front end has towards a user's call, by inode.
//!
//! Not here: paths (`path.rs`), and the permission rules themselves (`permission.rs`).
//! Invariant: the servers check no permissions, so a front end without a kernel checks them here.

mod protection;

use pando_types::caller::User;
use pando_types::{Attr, FsError, InodeId};

use crate::client::Client;
use crate::permission::{self, CHANGE_NAMES};
pub use protection::FileProtection;

/// A client, the user that it acts for, and the top of that user's view.
#[derive(Clone)]
pub struct UserClient {
    pub(crate) client: Client,
    pub(crate) user: User,
    pub(crate) root: InodeId,
}

/// An inode as a lookup has found it.
#[derive(Debug, Clone, Copy)]
pub struct FoundInode<'a> {
    pub attr: &'a Attr,
    /// It is known to have no extended attributes, and so no ACL.
    pub is_plain: bool,
}

impl<'a> From<&'a Attr> for FoundInode<'a> {
    fn from(attr: &'a Attr) -> FoundInode<'a> {
        FoundInode { attr, is_plain: false }
    }
}

impl UserClient {
    /// For a tenant's client, [`InodeId::ROOT`] stands for the tenant's root.
    pub fn new(client: Client, root: InodeId, user: User) -> UserClient {
        let root = if root == InodeId::ROOT { client.meta().root() } else { root };
        UserClient { client, user, root }
    }

    pub fn user(&self) -> &User {
        &self.user
    }

    /// EACCES unless the user has all `wanted` bits. ENOENT if a file was removed meanwhile.
    pub async fn check(&self, inode: FoundInode<'_>, wanted: u32) -> Result<(), FsError> {
        if inode.is_plain {
            return Ok(permission::check_access(&self.user, inode.attr, None, wanted)?);
        }
        self.client.check_access(&self.user, inode.attr, wanted).await
    }

    /// EACCES or EPERM unless the user may remove or replace `child`.
    pub async fn check_removal(&self, directory: FoundInode<'_>, child: &Attr) -> Result<(), FsError> {
        self.check(directory, CHANGE_NAMES).await?;
        Ok(permission::check_sticky(&self.user, directory.attr, child)?)
    }

    /// For an entry of `.snap`: a snapshot of a directory above must not reveal what the
    /// directories between protected.
    pub async fn check_snapshot_entry(&self, entry: &Attr) -> Result<(), FsError> {
        let ancestors = Box::pin(self.client.meta().snapshot_ancestors(entry.inode)).await?;
        let closed = permission::closed_ancestors(&ancestors, self.root);
        Ok(permission::check_snapshot_entry(&self.user, entry, &closed)?)
    }
}
