//! Multipart uploads: `BUCKET/.pando-s3/ID/` has one file for each part.
//!
//! Invariant: only a directory with the record of an upload is detached. Users cannot write
//! records, so they cannot make the gateway remove another tree.

use std::time::Duration;

use pando_types::command::Expected;
use pando_types::{Errno, FileName, FsError};

use super::draft::Draft;
use super::write::WriteTarget;
use super::{DirectoryCursor, Requester};
use crate::error::{ApiError, ApiResult, refusal, require, unless};
use crate::key::{HIDDEN, is_older, own_name, time_of_id, unique_id};
use crate::limits::{ATTEMPTS_MAX, PARTS_MAX};
use crate::record::{DirectoryRole, ObjectInode, ObjectRecord, UploadPlan};

pub(crate) struct Upload {
    pub id: String,
    pub plan: UploadPlan,
    /// Its record has the headers and tags of the object.
    pub directory: ObjectInode,
}

impl Upload {
    fn of(name: &FileName, directory: ObjectInode) -> Option<Upload> {
        let Some(DirectoryRole::Upload(plan)) = directory.record.directory.clone() else { return None };
        Some(Upload { id: str::from_utf8(name.as_bytes()).ok()?.to_owned(), plan, directory })
    }
}

pub(crate) fn part_name(number: i32) -> ApiResult<FileName> {
    require!((1..=PARTS_MAX).contains(&number), InvalidArgument, "part numbers are 1 to {PARTS_MAX}");
    Ok(own_name(&format!("{number:05}")))
}

pub(crate) fn no_such_upload() -> ApiError {
    refusal!(NoSuchUpload, "there is no such upload; it may be completed, aborted or expired")
}

impl Requester {
    /// The directory of a bucket's uploads.
    async fn uploads_directory(&self, bucket: &ObjectInode) -> Result<Option<ObjectInode>, FsError> {
        let found = self.child(bucket, &own_name(HIDDEN), false).await?;
        match found {
            Some(found) if !super::draft::is_hidden_directory(&found) => Err(Errno::EACCES.into()),
            found => Ok(found),
        }
    }

    /// Returns the id. The parts get the slot of the target's directory, to share bytes with it.
    pub async fn begin_upload(&self, target: &WriteTarget<'_>, record: &ObjectRecord) -> ApiResult<String> {
        for _ in 0..ATTEMPTS_MAX {
            let path = self.writable_path(target).await?;
            let (bucket, slot, id) = (&path.directories[0], path.deepest().attr.inode.slot(), unique_id());
            let made = async {
                let parent = match self.uploads_directory(bucket).await? {
                    Some(found) => found.attr.inode,
                    None => self.mkdir_hidden(bucket.attr.inode, &own_name(HIDDEN), bucket.attr.inode.slot()).await?,
                };
                self.set_record(self.mkdir_hidden(parent, &own_name(&id), slot).await?, record).await
            };
            if unless(&[Errno::ENOENT, Errno::EEXIST], made.await)?.is_some() {
                return Ok(id);
            }
        }
        Err(ApiError::contended())
    }

    fn may_use(&self, upload: &Upload) -> bool {
        self.user.is_root() || self.user.uid == upload.plan.uid
    }

    pub async fn upload(&self, bucket: &ObjectInode, key: &str, id: &str) -> ApiResult<Upload> {
        time_of_id(id.as_bytes()).ok_or_else(no_such_upload)?;
        let (parent, name) = (self.uploads_directory(bucket).await?.ok_or_else(no_such_upload)?, own_name(id));
        let found =
            self.tenant.lookup(parent.attr.inode, &name, false).await?.and_then(|found| Upload::of(&name, found));
        let upload = found.filter(|upload| upload.plan.key == key).ok_or_else(no_such_upload)?;
        require!(self.may_use(&upload), AccessDenied, "the upload belongs to another user");
        Ok(upload)
    }

    /// The user's uploads that `is_wanted` accepts, up to about `count_max`, without their headers.
    pub async fn uploads(
        &self,
        bucket: &ObjectInode,
        is_wanted: impl Fn(&Upload) -> bool,
        count_max: usize,
    ) -> ApiResult<Vec<Upload>> {
        let Some(parent) = self.uploads_directory(bucket).await? else { return Ok(Vec::new()) };
        let (mut cursor, mut uploads) = (DirectoryCursor::new(&parent, None), Vec::new());
        while let Some(page) = self.next_page(&mut cursor).await? {
            let found = page.into_iter().filter_map(|(name, inode)| Upload::of(&name, inode));
            let bare = |upload: Upload| Upload { directory: ObjectInode::bare(upload.directory.attr), ..upload };
            uploads.extend(found.filter(|upload| self.may_use(upload) && is_wanted(upload)).map(bare));
            require!(
                uploads.len() <= count_max,
                InvalidRequest,
                "over {count_max} uploads match; give a longer prefix"
            );
        }
        Ok(uploads)
    }

    /// Makes a part of a draft, in place of an earlier one with this name.
    pub async fn put_part(
        &self,
        upload: &Upload,
        name: &FileName,
        mut draft: Draft,
        record: &mut ObjectRecord,
    ) -> ApiResult<()> {
        let named = async {
            self.seal(&mut draft, record).await?;
            self.name_draft(&mut draft, record, (upload.directory.attr.inode, name), Expected::Anything).await
        };
        let named = named.await;
        draft.discard().await;
        unless(&[Errno::ENOENT], named)?.ok_or_else(no_such_upload)
    }

    pub async fn end_upload(&self, bucket: &ObjectInode, upload: &Upload) -> Result<(), FsError> {
        let Some(parent) = self.uploads_directory(bucket).await? else { return Ok(()) };
        let detached = self.meta().detach(parent.attr.inode, &own_name(&upload.id), upload.directory.attr.inode).await;
        unless(&[Errno::ENOENT], detached)?;
        if parent.attr.size <= 1 {
            // Fails if another upload has begun.
            self.meta().rmdir(bucket.attr.inode, &own_name(HIDDEN)).await.ok();
        }
        Ok(())
    }

    /// Ends the uploads of all users that have got no part for `age`, or all of them.
    pub async fn end_uploads(&self, bucket: &ObjectInode, age: Option<Duration>) -> Result<(), FsError> {
        let Some(parent) = self.uploads_directory(bucket).await? else { return Ok(()) };
        let (mut cursor, mut is_empty) = (DirectoryCursor::new(&parent, None), true);
        while let Some(page) = self.next_page(&mut cursor).await? {
            for (name, inode) in page {
                let (parent, is_old) = (parent.attr.inode, age.is_none_or(|age| is_older(inode.attr.mtime, age)));
                let removed = match Upload::of(&name, inode) {
                    _ if !is_old || time_of_id(name.as_bytes()).is_none() => Err(Errno::ENOTEMPTY.into()),
                    Some(upload) => self.meta().detach(parent, &name, upload.directory.attr.inode).await,
                    // A gateway has stopped before it wrote the record.
                    None => self.meta().rmdir(parent, &name).await,
                };
                is_empty &= unless(&[Errno::ENOENT, Errno::ENOTEMPTY], removed)?.is_some();
            }
        }
        if is_empty {
            unless(&[Errno::ENOENT, Errno::ENOTEMPTY], self.meta().rmdir(bucket.attr.inode, &own_name(HIDDEN)).await)?;
        }
        Ok(())
    }

    /// Ends the abandoned uploads of all buckets.
    pub async fn sweep(&self) -> Result<(), FsError> {
        let mut cursor = DirectoryCursor::new(&self.root, None);
        while let Some(page) = self.next_page(&mut cursor).await? {
            for (_, bucket) in page.iter().filter(|(_, inode)| inode.is_directory()) {
                unless(&[Errno::EACCES], self.end_uploads(bucket, Some(self.config.upload_expiry)).await)?;
            }
        }
        Ok(())
    }
}
