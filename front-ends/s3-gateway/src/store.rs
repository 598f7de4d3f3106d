//! Objects as files: finding, reading, writing, listing and removing them as one user.
//!
//! Not here: the messages of S3 (`api`). Invariant: every step checks the permission that a mount
//! would check, because the servers check none. Symbolic links are never followed.

pub(crate) mod draft;
pub(crate) mod listing;
mod prefixes;
pub(crate) mod read;
pub(crate) mod receive;
mod remove;
pub(crate) mod uploads;
pub(crate) mod write;

use std::sync::Arc;

use pando_client::permission::{CHANGE_NAMES, EXECUTE, READ};
use pando_client::user_client::UserClient;
use pando_client::{Client, Meta};
use pando_types::caller::User;
use pando_types::command::{Create, NewNode, XattrMode};
use pando_types::{Errno, FileName, FsError, InodeId};
use tokio::sync::Semaphore;

use crate::config::GatewayConfig;
use crate::error::{ApiError, ApiResult, refusal, require, unless};
use crate::key::{ObjectKey, SNAPSHOTS, segment};
use crate::limits::ATTEMPTS_MAX;
use crate::record::{ObjectInode, ObjectRecord, Ownership, PublicAccess, record_name};
use crate::tenants::{FILE_MODE, TenantClient, UMASK};

/// The buckets of one key, and the user that it stands for.
pub(crate) struct Requester {
    pub tenant: Arc<TenantClient>,
    pub caller: UserClient,
    /// The request has no signature, and needs a public ACL beside the file permissions.
    pub is_anonymous: bool,
    /// The directory of the buckets.
    pub root: ObjectInode,
    pub config: Arc<GatewayConfig>,
    /// See [`crate::limits::UPLOADS_MAX`].
    pub upload_permits: Arc<Semaphore>,
}

/// The directories of a key that exist: the bucket, and those below it.
pub(crate) struct KeyPath {
    pub directories: Vec<ObjectInode>,
    /// The next name of the key exists, and is no directory.
    pub is_blocked: bool,
}

impl KeyPath {
    pub fn deepest(&self) -> &ObjectInode {
        self.directories.last().expect("a path has its bucket")
    }

    /// The directory that holds the last name of the key.
    pub fn parent_of(&self, key: &ObjectKey) -> Option<&ObjectInode> {
        self.directories.get(key.parents.len())
    }
}

impl Requester {
    pub fn client(&self) -> &Client {
        &self.tenant.client
    }

    pub fn user(&self) -> &User {
        self.caller.user()
    }

    pub fn meta(&self) -> &Meta {
        self.tenant.meta()
    }

    pub fn etag(&self, object: &ObjectInode) -> String {
        object.etag(self.client().is_frozen(object.attr.inode))
    }

    /// EACCES unless the user has all `wanted` bits.
    pub async fn check(&self, inode: &ObjectInode, wanted: u32) -> Result<(), FsError> {
        self.caller.check(inode.found(), wanted).await
    }

    pub fn check_public(&self, inode: &ObjectInode, wanted: PublicAccess) -> ApiResult<()> {
        require!(
            !self.is_anonymous || inode.record.public >= wanted,
            AccessDenied,
            "this is not public; sign the request"
        );
        Ok(())
    }

    /// Whether the user may remove or replace `child`.
    pub async fn check_removal(&self, directory: &ObjectInode, child: &ObjectInode) -> Result<(), FsError> {
        self.caller.check_removal(directory.found(), &child.attr).await
    }

    /// Looks a name up in a directory that the user may search.
    pub async fn child(
        &self,
        parent: &ObjectInode,
        name: &FileName,
        content: bool,
    ) -> Result<Option<ObjectInode>, FsError> {
        self.check(parent, EXECUTE).await?;
        if name.as_bytes() == SNAPSHOTS {
            // A snapshot would keep an object public after its ACL has changed.
            if self.is_anonymous {
                return Err(Errno::EACCES.into());
            }
            let found = Box::pin(self.client().lookup(parent.attr.inode, name)).await;
            return Ok(unless(&[Errno::ENOENT], found)?.map(ObjectInode::bare));
        }
        let child = self.tenant.lookup(parent.attr.inode, name, content).await?;
        if let Some(child) = &child {
            self.check_snapshot_entry(parent, child).await?;
        }
        Ok(child)
    }

    async fn check_snapshot_entry(&self, parent: &ObjectInode, child: &ObjectInode) -> Result<(), FsError> {
        if self.client().are_snapshots(parent.attr.inode) {
            self.caller.check_snapshot_entry(&child.attr).await?;
        }
        Ok(())
    }

    pub async fn bucket(&self, name: &str) -> ApiResult<ObjectInode> {
        let found = self.child(&self.root, &segment(name)?, false).await?.filter(ObjectInode::is_directory);
        found.ok_or_else(|| refusal!(NoSuchBucket, "there is no bucket with this name"))
    }

    pub async fn walk(&self, bucket: &str, names: &[FileName]) -> ApiResult<KeyPath> {
        Ok(self.walk_from(self.bucket(bucket).await?, names).await?)
    }

    async fn walk_from(&self, bucket: ObjectInode, names: &[FileName]) -> Result<KeyPath, FsError> {
        let mut path = KeyPath { directories: vec![bucket], is_blocked: false };
        for name in names {
            match self.child(path.deepest(), name, false).await? {
                Some(next) if next.is_directory() => path.directories.push(next),
                other => return Ok(KeyPath { is_blocked: other.is_some(), ..path }),
            }
        }
        Ok(path)
    }

    /// The inode that has the last name of a key, of any kind.
    pub async fn last_of(&self, path: &KeyPath, key: &ObjectKey, content: bool) -> ApiResult<Option<ObjectInode>> {
        let Some(parent) = path.parent_of(key) else { return Ok(None) };
        Ok(self.child(parent, &key.name, content).await?)
    }

    /// The object with a key. Does not check the permission to read its bytes.
    pub async fn object(&self, bucket: &str, key: &str, content: bool) -> ApiResult<ObjectInode> {
        Ok(self.object_with_path(bucket, key, content).await?.1)
    }

    /// An object that the user may read, and the directories above it.
    async fn readable_with_path(&self, bucket: &str, key: &str, content: bool) -> ApiResult<(KeyPath, ObjectInode)> {
        for _ in 0..ATTEMPTS_MAX {
            let (path, object) = self.object_with_path(bucket, key, content).await?;
            // A file that was replaced meanwhile has no ACL to check.
            if unless(&[Errno::ENOENT], self.check(&object, READ).await)?.is_some() {
                return Ok((path, object));
            }
        }
        Err(Errno::EAGAIN.into())
    }

    pub async fn readable_object(&self, bucket: &str, key: &str) -> ApiResult<ObjectInode> {
        Ok(self.readable_with_path(bucket, key, false).await?.1)
    }

    async fn object_with_path(&self, bucket: &str, key: &str, content: bool) -> ApiResult<(KeyPath, ObjectInode)> {
        let key = ObjectKey::parse(key)?;
        let path = self.walk(bucket, &key.parents).await?;
        let is_object =
            |found: &ObjectInode| if key.is_directory { found.is_directory_object() } else { found.is_file() };
        let found = self.last_of(&path, &key, content).await?.filter(is_object);
        self.check_public(found.as_ref().unwrap_or(&path.directories[0]), PublicAccess::Read)?;
        Ok((path, found.ok_or_else(ApiError::no_such_key)?))
    }

    pub async fn set_record(&self, inode: InodeId, record: &ObjectRecord) -> Result<(), FsError> {
        if self.client().is_frozen(inode) {
            return Err(Errno::EROFS.into());
        }
        self.meta().setxattr(inode, &record_name(), record.encode(), XattrMode::Any).await
    }

    fn new_inode(&self, parent: InodeId, name: &FileName, node: NewNode) -> Create {
        let mode = if node == NewNode::File { FILE_MODE } else { 0o777 };
        Create { parent, name: name.clone(), node, mode, umask: UMASK, uid: self.user().uid, gid: self.user().gid }
    }

    /// Creates a directory of the user. EEXIST, ENOENT, EACCES.
    pub async fn mkdir(
        &self,
        parent: &ObjectInode,
        name: &FileName,
        mut record: ObjectRecord,
    ) -> Result<ObjectInode, FsError> {
        self.check(parent, CHANGE_NAMES).await?;
        let node = NewNode::Directory { slot: parent.attr.inode.slot() };
        let attr = self.meta().create(self.new_inode(parent.attr.inode, name, node)).await?;
        if record.directory.is_some() {
            record.made_with = Some(Ownership::of(&attr));
        }
        if record != ObjectRecord::default() {
            self.set_record(attr.inode, &record).await?;
        }
        Ok(ObjectInode { record, ..ObjectInode::bare(attr) })
    }

    /// A page of a directory without permission checks, and whether it is the last one.
    pub async fn names(
        &self,
        directory: InodeId,
        after: Option<FileName>,
        limit: usize,
    ) -> Result<(Vec<FileName>, bool), FsError> {
        let page = unless(&[Errno::ENOENT], self.meta().readdir(directory, after, false, limit as u32).await)?;
        Ok(page
            .map_or((Vec::new(), true), |page| (page.entries.into_iter().map(|entry| entry.name).collect(), page.end)))
    }

    /// Those of the names that exist, without permission checks.
    pub async fn inodes(
        &self,
        directory: InodeId,
        names: Vec<FileName>,
    ) -> Result<Vec<(FileName, ObjectInode)>, FsError> {
        let found = crate::tenants::read_names(self.meta(), directory, names.clone(), false).await?;
        Ok(names.into_iter().zip(found).filter_map(|(name, inode)| Some((name, inode?))).collect())
    }

    /// The next page of a directory, without permission checks. `None` after the last one.
    pub async fn next_page(
        &self,
        cursor: &mut DirectoryCursor,
    ) -> Result<Option<Vec<(FileName, ObjectInode)>>, FsError> {
        if cursor.is_done {
            return Ok(None);
        }
        let (names, is_last) = self.names(cursor.directory, cursor.after.take(), crate::limits::PAGE_MAX).await?;
        (cursor.after, cursor.is_done) = (names.last().cloned(), is_last || names.is_empty());
        self.inodes(cursor.directory, names).await.map(Some)
    }
}

/// A position in a directory.
pub(crate) struct DirectoryCursor {
    directory: InodeId,
    after: Option<FileName>,
    is_done: bool,
}

impl DirectoryCursor {
    pub fn new(directory: &ObjectInode, after: Option<FileName>) -> DirectoryCursor {
        DirectoryCursor { directory: directory.attr.inode, after, is_done: false }
    }
}
