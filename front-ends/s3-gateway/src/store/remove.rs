//! Removes objects and buckets.
//!
//! Invariant: a directory is removed only by `rmdir`, which fails if an object has arrived in it.

use pando_client::permission::{EXECUTE, READ};
use pando_client::user_client::UMASK;
use pando_client::user_view::LookedUp;
use pando_types::attr::MODE_SETGID;
use pando_types::{Errno, FileName, FsError};

use super::draft::remove_abandoned;
use super::listing::ListQuery;
use super::{DirectoryCursor, KeyPath, Requester};
use crate::error::{ApiError, ApiResult, refusal, unless};
use crate::key::{HIDDEN, ObjectKey, segment, time_of_draft};
use crate::limits::{ATTEMPTS_MAX, EMPTY_DEPTH_MAX};
use crate::record::{DirectoryRole, ObjectInode, ObjectRecord, Ownership, PublicAccess, record_name};

impl Requester {
    /// Removes an object, if it exists and `condition` accepts it.
    pub async fn delete(
        &self,
        bucket: &str,
        key: &str,
        condition: impl Fn(&ObjectInode) -> ApiResult<()>,
    ) -> ApiResult<()> {
        let key = ObjectKey::parse_writable(key)?;
        for _ in 0..ATTEMPTS_MAX {
            let path = self.walk(bucket, &key.parents).await?;
            self.check_public(&path.directories[0], PublicAccess::Write)?;
            let is_meant = |found: &ObjectInode| if key.is_directory { found.is_directory() } else { found.is_file() };
            let Some(old) = self.last_of(&path, &key, false).await?.filter(is_meant) else { return Ok(()) };
            let parent = self.check_removal(path.deepest(), &old).await?;
            condition(&old)?;
            let removed = match key.is_directory {
                true => self.delete_directory(path.deepest(), &key.name, &old).await,
                false => self.caller.unlink(&parent, &key.name, &old.attr).await,
            };
            if unless(&[Errno::ENOENT, Errno::EAGAIN], removed)?.is_some() {
                self.prune(&path, &key).await;
                return Ok(());
            }
        }
        Err(ApiError::contended())
    }

    /// A directory with keys below it stays until the last of them is deleted.
    async fn delete_directory(&self, parent: &ObjectInode, name: &FileName, old: &ObjectInode) -> Result<(), FsError> {
        let is_from_mount = old.record.is_from_mount || old.record.directory.is_none();
        if old.is_directory_object() {
            let mut record = ObjectRecord::default();
            if !is_from_mount {
                record.directory = Some(DirectoryRole::Implied);
                record.made_with = old.record.made_with;
            }
            self.set_record(old.attr.inode, &record).await?;
        }
        if is_from_mount {
            return Ok(());
        }
        unless(&[Errno::ENOTEMPTY, Errno::EBUSY], self.remove_directory(parent, name, old).await).map(drop)
    }

    /// EBUSY for a directory that somebody has configured: its keys are deleted, not its settings.
    async fn remove_directory(&self, parent: &ObjectInode, name: &FileName, old: &ObjectInode) -> Result<(), FsError> {
        let is_as_made = match old.record.made_with {
            Some(made_with) => made_with == Ownership::of(&old.attr),
            None => old.attr.mode & !MODE_SETGID == 0o777 & !UMASK,
        };
        if !is_as_made || Box::pin(self.caller.has_settings(old.found(), parent.found(), &record_name())).await? {
            return Err(Errno::EBUSY.into());
        }
        self.caller.rmdir(&self.check_removal(parent, old).await?, name).await
    }

    /// Removes the empty directories of a key that the gateway has made, from the deepest one up.
    pub(super) async fn prune(&self, path: &KeyPath, key: &ObjectKey) {
        let is_implied = |directory: &ObjectInode| directory.record.directory == Some(DirectoryRole::Implied);
        for at in (1..path.directories.len()).rev() {
            let (parent, name) = (&path.directories[at - 1], &key.parents[at - 1]);
            if path.directories[at].record.directory.is_none() {
                return;
            }
            let Ok(Some(now)) = self.caller.find(parent, name, false).await else { return };
            let may_go = is_implied(&now) && now.attr.size == 0;
            if !may_go || self.remove_directory(parent, name, &now).await.is_err() {
                return;
            }
        }
    }

    /// Removes a bucket that has no objects, with its uploads and its empty directories.
    pub async fn remove_bucket(&self, name: &str) -> ApiResult<()> {
        let bucket = self.bucket(name).await?;
        self.check_removal(&self.root, &bucket).await?;
        let not_empty = || refusal!(BucketNotEmpty, "the bucket has objects, snapshots, or files that are no objects");
        if !self.list(name, &ListQuery { prefix: "", delimiter: "", after: "", limit: 1 }).await?.entries.is_empty() {
            return Err(not_empty());
        }
        // A request that is refused must not end the bucket's uploads, so a trial comes first.
        for is_trial in [true, false] {
            let removed = self.remove_empty_tree(&self.root, &segment(name)?, &bucket, 0, is_trial).await;
            unless(&[Errno::ENOTEMPTY, Errno::EBUSY], removed)?.ok_or_else(not_empty)?;
        }
        Ok(())
    }

    async fn remove_empty_tree(
        &self,
        parent: &ObjectInode,
        name: &FileName,
        directory: &ObjectInode,
        depth: usize,
        is_trial: bool,
    ) -> Result<(), FsError> {
        self.check(directory, READ | EXECUTE).await?;
        let mut cursor = DirectoryCursor::new(directory, None);
        while let Some(page) = self.next_page(&mut cursor).await? {
            for (name, child) in page {
                self.check_removal(directory, &child).await?;
                let (is_draft, is_hidden) = (time_of_draft(&name).is_some(), name.as_bytes() == HIDDEN.as_bytes());
                if is_trial && (is_draft || is_hidden) {
                    continue;
                } else if is_draft {
                    remove_abandoned(&self.caller, directory.attr.inode, &name).await?;
                } else if is_hidden {
                    Box::pin(self.end_uploads(directory, None)).await?;
                } else if child.is_directory() && depth < EMPTY_DEPTH_MAX {
                    Box::pin(self.remove_empty_tree(directory, &name, &child, depth + 1, is_trial)).await?;
                } else {
                    return Err(Errno::ENOTEMPTY.into());
                }
            }
        }
        if is_trial {
            return Ok(());
        }
        let parent = self.check_removal(parent, directory).await?;
        unless(&[Errno::ENOENT], self.caller.rmdir(&parent, name).await).map(drop)
    }
}
