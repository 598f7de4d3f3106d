//! Objects as files: finding, reading, writing, listing and removing them as one user.
//!
//! Not here: the messages of S3 (`api`). Invariant: every step goes through the user's client,
//! which checks the permission that a mount would check. Symbolic links are never followed.

pub(crate) mod draft;
pub(crate) mod joining;
pub(crate) mod listing;
mod prefixes;
pub(crate) mod read;
pub(crate) mod receive;
mod remove;
mod rename;
pub(crate) mod uploads;
pub(crate) mod write;

use std::sync::Arc;

use pando_client::permission::READ;
use pando_client::user_client::{UserClient, WritableDirectory};
use pando_client::user_view::{DirectoryChain, LookedUp};
use pando_types::caller::User;
use pando_types::{Errno, FileName, FsError, InodeId};
use tokio::sync::Semaphore;

use crate::config::GatewayConfig;
use crate::error::{ApiError, ApiResult, refusal, require, unless};
use crate::key::{ObjectKey, segment};
use crate::limits::ATTEMPTS_MAX;
use crate::record::{ObjectInode, ObjectRecord, Ownership, PublicAccess, record_name};

/// The buckets of one key, and the user that it stands for.
pub(crate) struct Requester {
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
pub(crate) type KeyPath = DirectoryChain<ObjectInode>;

impl Requester {
    pub fn user(&self) -> &User {
        self.caller.user()
    }

    pub fn etag(&self, object: &ObjectInode) -> String {
        object.etag(self.caller.is_frozen(object.attr.inode))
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

    /// The directory, if the user may remove or replace `child` in it.
    pub async fn check_removal(
        &self,
        directory: &ObjectInode,
        child: &ObjectInode,
    ) -> Result<WritableDirectory, FsError> {
        let directory = self.caller.writable(directory.found()).await?;
        self.caller.check_removal(&directory, &child.attr)?;
        Ok(directory)
    }

    pub async fn bucket(&self, name: &str) -> ApiResult<ObjectInode> {
        let found = self.caller.find(&self.root, &segment(name)?, false).await?.filter(ObjectInode::is_directory);
        found.ok_or_else(|| refusal!(NoSuchBucket, "there is no bucket with this name"))
    }

    pub async fn walk(&self, bucket: &str, names: &[FileName]) -> ApiResult<KeyPath> {
        Ok(self.caller.walk(self.bucket(bucket).await?, names).await?)
    }

    /// The inode that has the last name of a key, of any kind.
    pub async fn last_of(&self, path: &KeyPath, key: &ObjectKey, content: bool) -> ApiResult<Option<ObjectInode>> {
        let Some(parent) = path.directories.get(key.parents.len()) else { return Ok(None) };
        Ok(self.caller.find_current(parent, &key.name, content).await?)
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
        self.caller.set_own_xattr(inode, &record_name(), record.encode()).await
    }

    /// Creates a directory of the user. EEXIST, ENOENT.
    pub async fn mkdir(
        &self,
        parent: &WritableDirectory,
        name: &FileName,
        mut record: ObjectRecord,
    ) -> Result<ObjectInode, FsError> {
        let attr = self.caller.mkdir(parent, name).await?;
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
        let page = unless(&[Errno::ENOENT], self.caller.page(directory, after, false, limit).await)?;
        Ok(page
            .map_or((Vec::new(), true), |page| (page.entries.into_iter().map(|entry| entry.name).collect(), page.end)))
    }

    /// Those of the names that exist, without permission checks.
    pub async fn inodes(
        &self,
        directory: InodeId,
        names: Vec<FileName>,
    ) -> Result<Vec<(FileName, ObjectInode)>, FsError> {
        let found = self.caller.lookup_all(directory, names.clone()).await?;
        let mut inodes = Vec::with_capacity(names.len());
        inodes.extend(names.into_iter().zip(found).filter_map(|(name, inode)| Some((name, inode?))));
        Ok(inodes)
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
