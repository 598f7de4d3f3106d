//! A new object before it has its name: bytes in memory, or a temporary file beside its target.
//!
//! Invariant: a draft gets its name in one step, after its bytes and its record are committed.

use pando_client::protection::FileProtection;
use pando_client::user_client::{TemporaryFile, UserClient, WritableDirectory};
use pando_client::user_view::LookedUp;
use pando_types::command::{Expected, PublishedContent, PublishedFile};
use pando_types::{Errno, FileName, FsError, InodeId, SlotId, Timestamp};

use super::Requester;
use crate::error::unless;
use crate::key::{draft_name, own_name, time_of_draft, unique_id};
use crate::limits::PAGE_MAX;
use crate::record::{DirectoryRole, ObjectInode, ObjectRecord, content_stamp, now, record_name};

/// The name that version 0.2.0 gave to a draft in a directory of its own.
const OLD_INNER_NAME: &str = "draft";

pub(crate) enum Draft {
    Small(Vec<u8>),
    File(TemporaryFile),
}

impl Draft {
    /// After a failure, waits until the file is gone, so that its directory can be removed too.
    pub async fn of_filled<E>(file: TemporaryFile, filled: Result<(), E>) -> Result<Draft, E> {
        if let Err(error) = filled {
            file.discard().await;
            return Err(error);
        }
        Ok(Draft::File(file))
    }

    /// Removes what is left of it, and waits for that.
    pub async fn discard(self) {
        if let Draft::File(file) = self {
            file.discard().await;
        }
    }
}

impl Requester {
    /// See [`UserClient::begin_file`].
    pub async fn begin_draft(
        &self,
        directory: &WritableDirectory,
        near: Option<SlotId>,
        protection: Option<FileProtection>,
    ) -> Result<TemporaryFile, FsError> {
        Box::pin(self.caller.begin_file(directory, draft_name(&unique_id()), near, protection)).await
    }

    /// What the replacement of `old` must keep, unless a new file in `directory` has it anyway.
    pub(super) async fn protection_of(
        &self,
        old: Option<&ObjectInode>,
        directory: &ObjectInode,
    ) -> Result<Option<FileProtection>, FsError> {
        let Some(old) = old.filter(|old| old.is_file()) else { return Ok(None) };
        Box::pin(self.caller.protection_of(old.found(), directory.found())).await
    }

    /// Gives a sealed draft a protection. Bytes in memory become a file for that.
    pub(super) async fn protect(
        &self,
        draft: &mut Draft,
        record: &mut ObjectRecord,
        directory: &WritableDirectory,
        protection: FileProtection,
    ) -> Result<(), FsError> {
        let bytes = match draft {
            Draft::File(file) => return file.protect(protection).await,
            Draft::Small(bytes) => bytes,
        };
        let mut file = self.begin_draft(directory, None, Some(protection)).await?;
        let filled = file.write(0, bytes).await;
        let mut written = Draft::of_filled(file, filled).await?;
        self.seal(&mut written, record).await?;
        *draft = written;
        Ok(())
    }

    /// Commits the bytes and the record of a draft, and notes the content in the record.
    pub async fn seal(&self, draft: &mut Draft, record: &mut ObjectRecord) -> Result<(), FsError> {
        match draft {
            Draft::Small(bytes) => (record.version, record.size, record.mtime) = (1, bytes.len() as u64, now().0),
            Draft::File(file) => {
                let attr = file.commit().await?;
                (record.version, record.size, record.mtime) = content_stamp(&attr);
                self.set_record(attr.inode, record).await?;
            }
        }
        Ok(())
    }

    /// Gives a sealed draft its name. EISDIR, and the errors of [`Expected`].
    pub async fn name_draft(
        &self,
        draft: &mut Draft,
        record: &ObjectRecord,
        (directory, name): (&WritableDirectory, &FileName),
        expected: Expected,
    ) -> Result<(), FsError> {
        let bytes = match draft {
            Draft::File(file) => return file.publish(directory, name, expected).await,
            Draft::Small(bytes) => bytes.clone(),
        };
        let file = PublishedFile {
            name: name.clone(),
            expected,
            mtime: Some(Timestamp(record.mtime)),
            content: PublishedContent::Inline(bytes),
            xattr: Some((record_name(), record.encode())),
        };
        self.caller.publish(directory, file).await.map(drop)
    }
}

/// Removes a draft or the parts of an upload that were left behind.
pub(super) async fn remove_abandoned(caller: &UserClient, parent: InodeId, name: &FileName) -> Result<(), FsError> {
    let Some(found) = caller.lookup::<ObjectInode>(parent, name, false).await? else { return Ok(()) };
    if matches!(found.record.directory, Some(DirectoryRole::Parts(_))) {
        return Box::pin(remove_parts(caller, parent, name)).await;
    }
    remove_draft(caller, parent, name, &found).await
}

async fn remove_draft(
    caller: &UserClient,
    parent: InodeId,
    name: &FileName,
    found: &ObjectInode,
) -> Result<(), FsError> {
    let parent = WritableDirectory::for_own_names(parent);
    if !found.is_directory() {
        return unless(&[Errno::ENOENT], caller.unlink(&parent, name, &found.attr).await).map(drop);
    }
    let own = WritableDirectory::for_own_names(found.attr.inode);
    for inner in [name, &own_name(OLD_INNER_NAME)] {
        if let Some(file) = caller.lookup::<ObjectInode>(own.inode(), inner, false).await? {
            unless(&[Errno::ENOENT], caller.unlink(&own, inner, &file.attr).await)?;
        }
    }
    unless(&[Errno::ENOENT], caller.rmdir(&parent, name).await).map(drop)
}

/// Removes a directory of parts in one step. ENOTEMPTY if a user has moved a directory into it,
/// whose files that user may have no right to remove.
pub(super) async fn remove_parts(caller: &UserClient, parent: InodeId, name: &FileName) -> Result<(), FsError> {
    let Some(found) = caller.lookup::<ObjectInode>(parent, name, false).await? else { return Ok(()) };
    if !matches!(found.record.directory, Some(DirectoryRole::Parts(_) | DirectoryRole::Upload(_))) {
        return Err(Errno::ENOTEMPTY.into());
    }
    let directory = found.attr.inode;
    let removed = async {
        if found.attr.nlink > 2 {
            // The names of drafts sort before those of parts.
            let page = caller.page(directory, None, false, PAGE_MAX).await?;
            for entry in page.entries.iter().filter(|entry| time_of_draft(&entry.name).is_some()) {
                let Some(draft) = caller.lookup(directory, &entry.name, false).await? else { continue };
                remove_draft(caller, directory, &entry.name, &draft).await?;
            }
            if caller.getattr(directory).await?.nlink > 2 {
                return Err(Errno::ENOTEMPTY.into());
            }
        }
        caller.remove_own_tree(parent, name, directory).await
    };
    unless(&[Errno::ENOENT], removed.await).map(drop)
}
