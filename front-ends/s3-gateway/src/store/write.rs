//! Puts a draft at its key: makes the directories, checks the conditions, and gives the name.
//!
//! Invariant: conditions are checked against an inode and its version, and the servers give the
//! name only if it still refers to those. Otherwise everything is checked again.

use std::ops::Range;

use pando_client::permission::WRITE;
use pando_client::user_client::{TemporaryFile, WritableDirectory};
use pando_client::user_view::LookedUp;
use pando_types::command::Expected;
use pando_types::{Errno, FsError, SlotId};

use super::draft::Draft;
use super::read::ObjectBytes;
use super::{KeyPath, Requester};
use crate::error::{ApiError, ApiResult, require, unless};
use crate::headers::Conditions;
use crate::key::ObjectKey;
use crate::limits::{ATTEMPTS_MAX, SMALL_OBJECT_BYTES_MAX};
use crate::record::{DirectoryRole, ObjectInode, ObjectRecord, PublicAccess, content_stamp, now};

/// The errors after which the names are looked up again.
pub(super) const RACES: &[Errno] = &[Errno::ENOENT, Errno::EEXIST, Errno::EAGAIN];
const MODE_STICKY: u32 = 0o1000;

/// Where an object is to be written, and under which conditions.
pub(crate) struct WriteTarget<'a> {
    pub bucket: &'a str,
    pub key: ObjectKey,
    pub conditions: Conditions,
}

/// The directories of a key that exist. The user may write in the deepest one.
pub(crate) struct WritablePath {
    pub chain: KeyPath,
    pub directory: WritableDirectory,
}

/// The inode that has a key, and what must still have it when the key is given to another.
pub(super) struct Expectation {
    pub old: Option<ObjectInode>,
    pub expected: Expected,
}

impl<'a> WriteTarget<'a> {
    pub fn new(bucket: &'a str, key: &str, conditions: Conditions) -> ApiResult<WriteTarget<'a>> {
        Ok(WriteTarget { bucket, key: ObjectKey::parse_writable(key)?, conditions })
    }
}

impl Requester {
    pub async fn writable_path(&self, target: &WriteTarget<'_>) -> ApiResult<WritablePath> {
        let path = self.walk(target.bucket, &target.key.parents).await?;
        self.check_public(&path.directories[0], PublicAccess::Write)?;
        if path.is_blocked {
            return Err(Errno::ENOTDIR.into());
        }
        let directory = self.caller.writable(path.deepest().found()).await?;
        Ok(WritablePath { chain: path, directory })
    }

    /// Checks the conditions and the right to replace.
    pub(super) async fn expectation(&self, path: &WritablePath, target: &WriteTarget<'_>) -> ApiResult<Expectation> {
        let WriteTarget { key, conditions, .. } = target;
        let old = self.last_of(&path.chain, key, false).await?;
        let Some(old) = old.filter(|old| !key.is_directory || old.is_directory_object()) else {
            if conditions.matching.is_some() {
                return Err(ApiError::no_such_key());
            }
            return Ok(Expectation { expected: Expected::Nothing, old: None });
        };
        if old.is_directory() && !key.is_directory {
            return Err(Errno::EISDIR.into());
        }
        // Writers without a condition must not make each other try again.
        if conditions.is_empty() && path.chain.deepest().attr.mode & MODE_STICKY == 0 {
            return Ok(Expectation { expected: Expected::Anything, old: Some(old) });
        }
        conditions.require(&self.etag(&old), &old.modified())?;
        self.caller.check_removal(&path.directory, &old.attr)?;
        Ok(Expectation { expected: Expected::content_of(&old.attr), old: Some(old) })
    }

    /// Makes the missing directories. The errors of [`RACES`].
    pub(super) async fn make_parents(&self, path: &mut WritablePath, key: &ObjectKey) -> Result<(), FsError> {
        for name in &key.parents[path.chain.directories.len() - 1..] {
            let implied = ObjectRecord { directory: Some(DirectoryRole::Implied), ..ObjectRecord::default() };
            let next = match unless(&[Errno::EEXIST], Box::pin(self.mkdir(&path.directory, name, implied)).await)? {
                Some(made) => made,
                None => {
                    let found = self.caller.find(path.chain.deepest(), name, false).await?;
                    found.filter(ObjectInode::is_directory).ok_or(Errno::EAGAIN)?
                }
            };
            path.directory = self.caller.writable(next.found()).await?;
            path.chain.directories.push(next);
        }
        Ok(())
    }

    /// Begins a file in the directory of a key, if an object of so many bytes could be written now.
    pub async fn begin_beside(
        &self,
        target: &WriteTarget<'_>,
        near: Option<SlotId>,
        bytes: u64,
    ) -> ApiResult<TemporaryFile> {
        require!(
            !target.key.is_directory,
            InvalidArgument,
            "a key that ends in a slash is a directory, and has at most {SMALL_OBJECT_BYTES_MAX} bytes"
        );
        for _ in 0..ATTEMPTS_MAX {
            let mut path = self.writable_path(target).await?;
            let Expectation { old, .. } = self.expectation(&path, target).await?;
            self.check_room(path.chain.deepest(), bytes).await?;
            let begun = async {
                self.make_parents(&mut path, &target.key).await?;
                let protection = self.protection_of(old.as_ref(), path.chain.deepest()).await?;
                self.begin_draft(&path.directory, near, protection).await
            };
            if let Some(file) = unless(RACES, begun.await)? {
                return Ok(file);
            }
        }
        Err(ApiError::contended())
    }

    /// Makes an object of a draft. After a failure, removes the directories that were made for it.
    pub async fn put(
        &self,
        target: &WriteTarget<'_>,
        draft: ApiResult<Draft>,
        record: &mut ObjectRecord,
    ) -> ApiResult<()> {
        let done = match draft {
            Ok(mut draft) => {
                let done = self.install(target, &mut draft, record).await;
                draft.discard().await;
                done
            }
            Err(error) => Err(error),
        };
        if done.is_err()
            && let Ok(path) = Box::pin(self.writable_path(target)).await
        {
            Box::pin(self.prune(&path.chain, &target.key)).await;
        }
        done
    }

    async fn install(&self, target: &WriteTarget<'_>, draft: &mut Draft, record: &mut ObjectRecord) -> ApiResult<()> {
        let key = &target.key;
        self.seal(draft, record).await?;
        if let (true, Draft::Small(bytes)) = (key.is_directory, &*draft) {
            record.bytes.clone_from(bytes);
        }
        // Few files are protected, so a small one is first sent without a lookup of the old one.
        let is_plain_put = matches!(draft, Draft::Small(_)) && !key.is_directory && target.conditions.is_empty();
        let mut first_try = if is_plain_put { self.caller.unprotected() } else { None };
        for _ in 0..ATTEMPTS_MAX {
            let mut path = self.writable_path(target).await?;
            let Expectation { old, expected } = match first_try.take() {
                Some(expected) => Expectation { old: None, expected },
                None => self.expectation(&path, target).await?,
            };
            let named = async {
                self.make_parents(&mut path, key).await?;
                if key.is_directory {
                    return Box::pin(self.put_directory(&path, key, record)).await;
                }
                if let Some(protection) = self.protection_of(old.as_ref(), path.chain.deepest()).await? {
                    Box::pin(self.protect(draft, record, &path.directory, protection)).await?;
                }
                self.name_draft(draft, record, (&path.directory, &key.name), expected).await
            };
            if unless(RACES, named.await)?.is_some() {
                return Ok(());
            }
        }
        Err(ApiError::contended())
    }

    async fn put_directory(&self, path: &WritablePath, key: &ObjectKey, record: &ObjectRecord) -> Result<(), FsError> {
        let record = ObjectRecord { directory: Some(DirectoryRole::Object), mtime: now().0, ..record.clone() };
        match self.caller.find(path.chain.deepest(), &key.name, false).await? {
            Some(old) if !old.is_directory() => Err(Errno::ENOTDIR.into()),
            Some(old) => {
                self.caller.check_removal(&path.directory, &old.attr)?;
                let is_from_mount = old.record.is_from_mount || old.record.directory.is_none();
                let record = ObjectRecord { is_from_mount, made_with: old.record.made_with, ..record };
                self.set_record(old.attr.inode, &record).await
            }
            None => self.mkdir(&path.directory, &key.name, record).await.map(drop),
        }
    }

    /// Whether a key names a directory that the user may not replace. Clients such as PyArrow write
    /// an empty object for each directory above a file, and must not fail at these.
    pub async fn is_others_directory(&self, target: &WriteTarget<'_>) -> ApiResult<bool> {
        if !target.key.is_directory || !target.conditions.is_empty() || self.is_anonymous {
            return Ok(false);
        }
        let path = self.walk(target.bucket, &target.key.parents).await?;
        // The bytes of a directory would have to be replaced.
        let found = self.last_of(&path, &target.key, false).await?;
        let Some(found) = found.filter(|found| found.is_directory() && found.size() == 0) else { return Ok(false) };
        let removal = self.check_removal(path.deepest(), &found).await;
        Ok(unless(&[Errno::EACCES, Errno::EPERM], removal)?.is_none())
    }

    /// Writes a new record for unchanged bytes. False if the user may not write the file itself.
    pub async fn change_record(
        &self,
        target: &WriteTarget<'_>,
        object: &ObjectInode,
        record: &mut ObjectRecord,
    ) -> ApiResult<bool> {
        let is_owner = self.user().is_root() || self.user().uid == object.attr.uid;
        // Only the owner changes an ACL.
        let may_change = is_owner
            || (record.public == object.record.public
                && unless(&[Errno::EACCES, Errno::ENOENT], self.check(object, WRITE).await)?.is_some());
        if !may_change || !object.is_file() {
            return Ok(false);
        }
        self.writable_path(target).await?;
        target.conditions.require(&self.etag(object), &object.modified())?;
        // A refresh replaces a file whose record is current and names an origin.
        let is_unchanged = object.record.mtime == object.attr.mtime.0 && record.etag == object.record.etag;
        if is_unchanged {
            record.origin.clone_from(&object.record.origin);
        }
        (record.version, record.size, record.mtime) = content_stamp(&object.attr);
        // If the file was replaced meanwhile, this change came before that.
        unless(&[Errno::ENOENT], self.set_record(object.attr.inode, record).await)?;
        Ok(true)
    }

    /// A draft with a range of an object's bytes. Awaits `begin` if it needs a file.
    pub async fn draft_copy(
        &self,
        (source, bytes): (&ObjectInode, &ObjectBytes),
        range: Range<u64>,
        begin: impl Future<Output = ApiResult<TemporaryFile>>,
    ) -> ApiResult<Draft> {
        let inline = |bytes: &bytes::Bytes| bytes.slice(range.start as usize..range.end as usize);
        if let ObjectBytes::Inline(bytes) = bytes
            && inline(bytes).len() <= SMALL_OBJECT_BYTES_MAX
        {
            return Ok(Draft::Small(inline(bytes).into()));
        }
        let mut file = begin.await?;
        let copied = match bytes {
            ObjectBytes::Inline(bytes) => file.write(0, &inline(bytes)).await,
            // A copy must outlive the bucket that its source was imported from.
            ObjectBytes::Stored(open) if source.is_imported() => file.copy(open, range, 0).await,
            ObjectBytes::Stored(open) => {
                let copied = file.concatenate(0, &[(source.attr.inode, range)]).await;
                open.check_unchanged().await.and(copied)
            }
        };
        Ok(Draft::of_filled(file, copied).await?)
    }
}
