//! Multipart uploads. `BUCKET/.pando-s3/ID` is an empty directory with the upload's record. The
//! parts are files in `.pando-s3-ID`, in the deepest directory of the key that existed, so that
//! they have the quota, the limits and the permissions of their result.
//!
//! Invariant: only a directory whose record names it as an upload's is emptied. Users cannot write
//! records, so they cannot make the gateway remove other files.

use std::time::Duration;

use pando_client::user_client::WritableDirectory;
use pando_types::caller::User;
use pando_types::command::Expected;
use pando_types::{Errno, FileName, FsError, InodeId};

use super::draft::{Draft, remove_parts};
use super::write::{WritablePath, WriteTarget};
use super::{DirectoryCursor, Requester};
use crate::error::{ApiError, ApiResult, refusal, require, unless};
use crate::key::{HIDDEN, ObjectKey, draft_name, is_older, own_name, time_of_id, unique_id};
use crate::limits::{ATTEMPTS_MAX, PARTS_MAX};
use crate::record::{DirectoryRole, ObjectInode, ObjectRecord, PartsPlace, UploadPlan};

pub(crate) struct Upload {
    pub id: String,
    pub plan: UploadPlan,
    /// Its directory in `.pando-s3`, whose record has the headers and tags of the object.
    pub entry: ObjectInode,
}

/// The directory of an upload's parts, with its own place.
struct PartsDirectory {
    parent: InodeId,
    name: FileName,
    inode: ObjectInode,
}

impl Upload {
    fn of(name: &FileName, entry: ObjectInode) -> Option<Upload> {
        let Some(DirectoryRole::Upload(plan)) = entry.record.directory.clone() else { return None };
        time_of_id(name.as_bytes())?;
        Some(Upload { id: str::from_utf8(name.as_bytes()).ok()?.to_owned(), plan, entry })
    }
}

pub(crate) fn part_name(number: i32) -> ApiResult<FileName> {
    require!((1..=PARTS_MAX).contains(&number), InvalidArgument, "part numbers are 1 to {PARTS_MAX}");
    Ok(own_name(&format!("{number:05}")))
}

/// Whoever may use an upload adds parts, whatever a user has made of their directory's mode.
pub(crate) fn parts_directory(parts: &ObjectInode) -> WritableDirectory {
    WritableDirectory::for_own_names(parts.attr.inode)
}

pub(crate) fn no_such_upload() -> ApiError {
    refusal!(NoSuchUpload, "there is no such upload; it may be completed, aborted or expired")
}

impl Requester {
    /// The directory of a bucket's uploads. Its owner and mode do not matter.
    async fn uploads_directory(&self, bucket: &ObjectInode) -> Result<Option<ObjectInode>, FsError> {
        match self.caller.find(bucket, &own_name(HIDDEN), false).await? {
            Some(found) if !found.is_directory() => Err(Errno::ENOTDIR.into()),
            found => Ok(found),
        }
    }

    /// Returns the id.
    pub async fn begin_upload(
        &self,
        target: &WriteTarget<'_>,
        plan: &UploadPlan,
        record: &ObjectRecord,
    ) -> ApiResult<String> {
        for _ in 0..ATTEMPTS_MAX {
            let path = self.writable_path(target).await?;
            let old = self.last_of(&path.chain, &target.key, false).await?;
            let made = Box::pin(self.make_upload(&path, old.as_ref(), plan, record)).await;
            if let Some(id) = unless(&[Errno::ENOENT, Errno::EEXIST], made)? {
                return Ok(id);
            }
        }
        Err(ApiError::contended())
    }

    async fn make_upload(
        &self,
        path: &WritablePath,
        old: Option<&ObjectInode>,
        plan: &UploadPlan,
        record: &ObjectRecord,
    ) -> Result<String, FsError> {
        let id = unique_id();
        let bucket = &path.chain.directories[0];
        let parent = path.directory.inode();
        let name = draft_name(&id);
        let is_private = self.protection_of(old, path.chain.deepest()).await?.is_some_and(|kept| kept.is_private());
        // In the slot of the target's directory, the parts can share their bytes with the object.
        let mode = if is_private { 0o700 } else { 0o777 };
        let parts = self.caller.mkdir_near(&path.directory, &name, parent.slot(), mode).await?;
        let registered = async {
            let role = Some(DirectoryRole::Parts(id.clone()));
            let marked = ObjectRecord { directory: role, ..ObjectRecord::default() };
            let (entry, ()) = tokio::try_join!(self.make_entry(bucket, &id), self.set_record(parts, &marked))?;
            let parts = Some(PartsPlace { bucket: bucket.attr.inode.0, parent: parent.0 });
            let role = Some(DirectoryRole::Upload(UploadPlan { parts, ..plan.clone() }));
            self.set_record(entry, &ObjectRecord { directory: role, ..record.clone() }).await
        };
        if let Err(error) = registered.await {
            self.caller.rmdir(&path.directory, &name).await.ok();
            return Err(error);
        }
        Ok(id)
    }

    /// Both directories belong to the bucket's owner, who can therefore read and remove them.
    async fn make_entry(&self, bucket: &ObjectInode, id: &str) -> Result<InodeId, FsError> {
        let owner = self.caller.for_user(User::new(bucket.attr.uid, bucket.attr.gid), self.caller.root());
        let owner = &owner;
        let mkdir = |parent: InodeId, name: FileName| async move {
            owner.mkdir_near(&WritableDirectory::for_own_names(parent), &name, parent.slot(), 0o755).await
        };
        let uploads = match self.uploads_directory(bucket).await? {
            Some(found) => found.attr.inode,
            None => mkdir(bucket.attr.inode, own_name(HIDDEN)).await?,
        };
        mkdir(uploads, own_name(id)).await
    }

    async fn remove_own_directory(&self, parent: InodeId, name: &FileName) -> Result<(), FsError> {
        self.caller.rmdir(&WritableDirectory::for_own_names(parent), name).await
    }

    fn may_use(&self, upload: &Upload) -> bool {
        self.user().is_root() || self.user().uid == upload.plan.uid
    }

    pub async fn upload(&self, bucket: &ObjectInode, key: &str, id: &str) -> ApiResult<Upload> {
        time_of_id(id.as_bytes()).ok_or_else(no_such_upload)?;
        let uploads = self.uploads_directory(bucket).await?.ok_or_else(no_such_upload)?;
        let name = own_name(id);
        let found = self.caller.lookup(uploads.attr.inode, &name, false).await?;
        let upload = found.and_then(|found| Upload::of(&name, found));
        let upload = upload.filter(|upload| upload.plan.key == key).ok_or_else(no_such_upload)?;
        require!(self.may_use(&upload), AccessDenied, "the upload belongs to another user");
        Ok(upload)
    }

    /// An upload, and the directory of its parts.
    pub async fn upload_with_parts(&self, bucket: &str, key: &str, id: &str) -> ApiResult<(Upload, ObjectInode)> {
        let bucket = self.bucket(bucket).await?;
        let upload = self.upload(&bucket, key, id).await?;
        let parts = self.parts_of(&bucket, &upload).await?;
        Ok((upload, parts))
    }

    pub async fn parts_of(&self, bucket: &ObjectInode, upload: &Upload) -> ApiResult<ObjectInode> {
        if upload.plan.parts.is_none() {
            return Ok(upload.entry.clone());
        }
        Ok(self.find_parts(bucket, upload).await?.ok_or_else(no_such_upload)?.inode)
    }

    /// `None` also if the parts lie in the upload's entry, and in a clone of the bucket.
    async fn find_parts(&self, bucket: &ObjectInode, upload: &Upload) -> Result<Option<PartsDirectory>, FsError> {
        let Some(place) = upload.plan.parts.filter(|place| place.bucket == bucket.attr.inode.0) else {
            return Ok(None);
        };
        let parent = InodeId(place.parent);
        let name = draft_name(&upload.id);
        // The directory may have left the tenant.
        let found = unless(&[Errno::EACCES], self.caller.lookup::<ObjectInode>(parent, &name, false).await)?.flatten();
        let found = found.filter(|found| found.record.directory == Some(DirectoryRole::Parts(upload.id.clone())));
        Ok(found.map(|inode| PartsDirectory { parent, name, inode }))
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
            let bare = |upload: Upload| Upload { entry: ObjectInode::bare(upload.entry.attr), ..upload };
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
        parts: &ObjectInode,
        name: &FileName,
        mut draft: Draft,
        record: &mut ObjectRecord,
    ) -> ApiResult<()> {
        let named = async {
            self.seal(&mut draft, record).await?;
            self.name_draft(&mut draft, record, (&parts_directory(parts), name), Expected::Anything).await
        };
        let named = named.await;
        draft.discard().await;
        unless(&[Errno::ENOENT], named)?.ok_or_else(no_such_upload)
    }

    /// The entry goes last, so that a later sweep finds what a failure leaves.
    pub async fn end_upload(&self, bucket: &ObjectInode, upload: &Upload) -> Result<(), FsError> {
        if let Some(parts) = self.find_parts(bucket, upload).await? {
            // A directory that a user has put among the parts stays, and so do they.
            unless(&[Errno::ENOTEMPTY], remove_parts(&self.caller, parts.parent, &parts.name).await)?;
        }
        let Some(uploads) = self.uploads_directory(bucket).await? else { return Ok(()) };
        let name = own_name(&upload.id);
        if upload.plan.parts.is_some() {
            unless(&[Errno::ENOENT], self.remove_own_directory(uploads.attr.inode, &name).await)?;
        } else {
            remove_parts(&self.caller, uploads.attr.inode, &name).await?;
        }
        if uploads.attr.size <= 1 {
            // Fails if another upload has begun.
            self.remove_own_directory(bucket.attr.inode, &own_name(HIDDEN)).await.ok();
        }
        Ok(())
    }

    /// Ends an upload that has made no object, and removes the directories that only it has kept.
    pub async fn abandon_upload(&self, bucket: &ObjectInode, upload: &Upload) -> Result<(), FsError> {
        self.end_upload(bucket, upload).await?;
        if let Ok(key) = ObjectKey::parse(&upload.plan.key)
            && let Ok(path) = self.caller.walk(bucket.clone(), &key.parents).await
        {
            Box::pin(self.prune(&path, &key)).await;
        }
        Ok(())
    }

    /// Ends the uploads of all users that have got no part for `age`, or all of them.
    pub async fn end_uploads(&self, bucket: &ObjectInode, age: Option<Duration>) -> Result<(), FsError> {
        let Some(uploads) = self.uploads_directory(bucket).await? else { return Ok(()) };
        let is_old = |inode: &ObjectInode| age.is_none_or(|age| is_older(inode.attr.mtime, age));
        let mut cursor = DirectoryCursor::new(&uploads, None);
        let mut is_empty = true;
        while let Some(page) = self.next_page(&mut cursor).await? {
            for (name, entry) in page {
                let removed = match Upload::of(&name, entry.clone()) {
                    _ if !is_old(&entry) || time_of_id(name.as_bytes()).is_none() => Err(Errno::ENOTEMPTY.into()),
                    Some(upload) => match self.find_parts(bucket, &upload).await? {
                        Some(parts) if !is_old(&parts.inode) => Err(Errno::ENOTEMPTY.into()),
                        _ => self.abandon_upload(bucket, &upload).await,
                    },
                    // A gateway has stopped before it wrote the record.
                    None => self.remove_own_directory(uploads.attr.inode, &name).await,
                };
                is_empty &= unless(&[Errno::ENOENT, Errno::ENOTEMPTY, Errno::ENOTDIR], removed)?.is_some();
            }
        }
        if is_empty {
            unless(
                &[Errno::ENOENT, Errno::ENOTEMPTY],
                self.remove_own_directory(bucket.attr.inode, &own_name(HIDDEN)).await,
            )?;
        }
        Ok(())
    }

    /// Ends the abandoned uploads of all buckets.
    pub async fn sweep(&self) -> Result<(), FsError> {
        let mut cursor = DirectoryCursor::new(&self.root, None);
        while let Some(page) = self.next_page(&mut cursor).await? {
            for (_, bucket) in page.iter().filter(|(_, inode)| inode.is_directory()) {
                let ended = self.end_uploads(bucket, Some(self.config.upload_expiry)).await;
                unless(&[Errno::EACCES, Errno::ENOTDIR], ended)?;
            }
        }
        Ok(())
    }
}
