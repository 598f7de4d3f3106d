//! A new object before it has its name: bytes in memory, or a hidden file beside its target.
//!
//! Invariants: a draft gets its name in one step, after its bytes and its record are committed. The
//! hidden file inherits the group, ACL and quota of the target's directory. It has the protection
//! of the file that it replaces before it has any bytes.

use std::ops::Range;
use std::sync::Arc;

use futures::stream::{self, StreamExt, TryStreamExt};
use pando_client::user_client::FileProtection;
use pando_client::{HandleId, OpenMode};
use pando_types::command::{CloneRange, Expected, NewNode, PublishedContent, PublishedFile, Rename, RenameMode};
use pando_types::{Errno, FileName, FsError, InodeId, SlotId};

use super::Requester;
use super::read::OpenObject;
use crate::error::unless;
use crate::key::{draft_name, own_name, time_of_draft, unique_id};
use crate::limits::{CLONE_BYTES_MAX, CLONES_MAX, PAGE_MAX};
use crate::record::{DirectoryRole, ObjectInode, ObjectRecord, content_stamp, now, record_name};
use crate::tenants::TenantClient;

/// The name of a draft that has a directory of its own.
const INNER_NAME: &str = "draft";

/// A hidden file. It is removed when this is dropped, unless it has got its name.
pub(crate) struct DraftFile {
    tenant: Arc<TenantClient>,
    inode: InodeId,
    /// The directory and the name, until the file is renamed.
    place: Option<(InodeId, FileName)>,
    /// The place of a directory that only holds the file.
    own_directory: Option<(InodeId, FileName)>,
    handle: Option<HandleId>,
    /// What it has taken over from the file that it will replace.
    protection: Option<FileProtection>,
}

pub(crate) enum Draft {
    Small(Vec<u8>),
    File(DraftFile),
}

impl Requester {
    /// Begins a file in a directory. Only a file in the slot `near` can share bytes with its files.
    pub async fn begin_draft(
        &self,
        directory: InodeId,
        near: Option<SlotId>,
        protection: Option<FileProtection>,
    ) -> Result<DraftFile, FsError> {
        let tenant = self.tenant.clone();
        let mut draft =
            DraftFile { tenant, inode: directory, place: None, own_directory: None, handle: None, protection: None };
        let mut parent = directory;
        let mut name = draft_name(&unique_id());
        if let Some(slot) = near.filter(|slot| *slot != directory.slot() || self.meta().is_fragmented(directory)) {
            let hidden = self.mkdir_near(parent, &name, slot, false).await?;
            draft.own_directory = Some((parent, name));
            (parent, name) = (hidden, own_name(INNER_NAME));
        }
        let mut create = self.new_inode(parent, &name, NewNode::File);
        if protection.is_some() {
            // Whoever opens it now could read it later.
            create.mode = 0o600;
        }
        if near.is_some() {
            draft.inode = self.meta().create(create).await?.inode;
        } else {
            let opened = self.client().create_open(create, OpenMode { write: true, ..OpenMode::default() }).await?;
            (draft.inode, draft.handle) = (opened.attr.inode, Some(opened.handle));
        }
        draft.place = Some((parent, name));
        if let Some(protection) = protection {
            self.protect_file(&mut draft, protection).await?;
        }
        Ok(draft)
    }

    /// What the replacement of `old` must keep, unless a new file in `directory` has it anyway.
    pub(super) async fn protection_of(
        &self,
        old: Option<&ObjectInode>,
        directory: &ObjectInode,
    ) -> Result<Option<FileProtection>, FsError> {
        let Some(old) = old.filter(|old| old.is_file()) else { return Ok(None) };
        let create = self.new_inode(directory.attr.inode, &own_name(INNER_NAME), NewNode::File);
        Box::pin(self.caller.protection_of(old.found(), directory.found(), &create)).await
    }

    async fn protect_file(&self, file: &mut DraftFile, protection: FileProtection) -> Result<(), FsError> {
        if file.protection.as_ref() != Some(&protection) {
            Box::pin(self.caller.protect(file.inode, &protection)).await?;
            file.protection = Some(protection);
        }
        Ok(())
    }

    /// Gives a sealed draft a protection. Bytes in memory become a file for that.
    pub(super) async fn protect(
        &self,
        draft: &mut Draft,
        record: &mut ObjectRecord,
        directory: InodeId,
        protection: FileProtection,
    ) -> Result<(), FsError> {
        let bytes = match draft {
            Draft::File(file) => return self.protect_file(file, protection).await,
            Draft::Small(bytes) => bytes,
        };
        let mut file = self.begin_draft(directory, None, Some(protection)).await?;
        file.write(0, bytes).await?;
        let mut written = Draft::File(file);
        self.seal(&mut written, record).await?;
        *draft = written;
        Ok(())
    }

    /// Creates a directory of the user whose files lie in `slot`.
    pub(super) async fn mkdir_near(
        &self,
        parent: InodeId,
        name: &FileName,
        slot: SlotId,
        is_private: bool,
    ) -> Result<InodeId, FsError> {
        let mut create = self.new_inode(parent, name, NewNode::Directory { slot });
        if is_private {
            create.mode = 0o700;
        }
        Ok(self.meta().create_near(create).await?.inode)
    }

    /// Commits the bytes and the record of a draft, and notes the content in the record.
    pub async fn seal(&self, draft: &mut Draft, record: &mut ObjectRecord) -> Result<(), FsError> {
        match draft {
            Draft::Small(bytes) => (record.version, record.size, record.mtime) = (1, bytes.len() as u64, now().0),
            Draft::File(file) => {
                if let Some(handle) = file.handle {
                    self.client().flush(handle).await?;
                    file.handle = None;
                    self.client().release(handle).await;
                }
                (record.version, record.size, record.mtime) = content_stamp(&self.meta().getattr(file.inode).await?);
                self.set_record(file.inode, record).await?;
            }
        }
        Ok(())
    }

    /// Gives a sealed draft its name. EISDIR, and the errors of [`Expected`].
    pub async fn name_draft(
        &self,
        draft: &mut Draft,
        record: &ObjectRecord,
        (directory, name): (InodeId, &FileName),
        expected: Expected,
    ) -> Result<(), FsError> {
        match draft {
            Draft::Small(bytes) => {
                let (content, xattr) =
                    (PublishedContent::Inline(bytes.clone()), Some((record_name(), record.encode())));
                let mtime = Some(pando_types::Timestamp(record.mtime));
                let file = PublishedFile { name: name.clone(), expected, mtime, content, xattr };
                self.tenant.publish(directory, (self.user().uid, self.user().gid), file).await?;
            }
            Draft::File(file) => {
                let (parent, old) = file.place.clone().ok_or(Errno::ENOENT)?;
                let (new_name, mode) = (name.clone(), RenameMode::Replace);
                let rename = Rename { parent, name: old, new_parent: directory, new_name, mode, unheld: None };
                self.meta().rename_if(rename, expected).await?;
                file.place = None;
            }
        }
        Ok(())
    }
}

impl Draft {
    /// Removes what is left of it, and waits for that.
    pub async fn discard(self) {
        if let Draft::File(mut file) = self {
            file.removal().await;
        }
    }
}

impl DraftFile {
    pub async fn write(&mut self, mut offset: u64, mut bytes: &[u8]) -> Result<(), FsError> {
        let client = &self.tenant.client;
        let handle = match self.handle {
            Some(handle) => handle,
            None => *self
                .handle
                .insert(client.open(self.inode, OpenMode { write: true, ..OpenMode::default() }).await?.handle),
        };
        while !bytes.is_empty() {
            let written = client.write(handle, offset, bytes, false).await?;
            if written == 0 {
                return Err(Errno::EDQUOT.into());
            }
            (offset, bytes) = (offset + written as u64, &bytes[written..]);
        }
        Ok(())
    }

    /// Fills an empty draft with ranges of files, one after another. It shares their stored bytes,
    /// and copies only those that are inline or in another slot.
    pub async fn concatenate(&mut self, sources: &[(InodeId, Range<u64>)]) -> Result<(), FsError> {
        let (mut ranges, mut to_offset) = (Vec::new(), 0);
        for (from, range) in sources {
            for from_offset in range.clone().step_by(CLONE_BYTES_MAX as usize) {
                let length = (range.end - from_offset).min(CLONE_BYTES_MAX);
                ranges.push(CloneRange { from: *from, from_offset, to: self.inode, to_offset, length });
                to_offset += length;
            }
        }
        let meta = self.tenant.meta().clone();
        let clones = stream::iter(ranges).map(move |range| {
            let meta = meta.clone();
            async move {
                let cloned = unless(&[Errno::EXDEV, Errno::EOPNOTSUPP, Errno::E2BIG], meta.clone_range(range).await)?;
                Ok::<_, FsError>(cloned.is_none().then_some(range))
            }
        });
        let left: Vec<Option<CloneRange>> = clones.buffered(CLONES_MAX).boxed().try_collect().await?;
        for range in left.into_iter().flatten() {
            let source = OpenObject::open(&self.tenant, range.from).await?;
            self.copy(&source, range.from_offset..range.from_offset + range.length, range.to_offset).await?;
        }
        Ok(())
    }

    /// Reads a range of a file, and writes it.
    pub async fn copy(&mut self, source: &OpenObject, mut range: Range<u64>, mut offset: u64) -> Result<(), FsError> {
        while !range.is_empty() {
            let bytes = source.read(range.clone()).await?;
            self.write(offset, &bytes).await?;
            range.start += bytes.len() as u64;
            offset += bytes.len() as u64;
        }
        Ok(())
    }

    fn removal(&mut self) -> impl Future<Output = ()> + use<> {
        let (tenant, handle) = (self.tenant.clone(), self.handle.take());
        let (place, own_directory) = (self.place.take(), self.own_directory.take());
        async move {
            // What cannot be removed now is removed as an abandoned draft.
            if let Some((parent, name)) = place {
                tenant.client.unlink(parent, &name).await.ok();
            }
            if let Some(handle) = handle {
                tenant.client.release(handle).await;
            }
            if let Some((parent, name)) = own_directory {
                tenant.meta().rmdir(parent, &name).await.ok();
            }
        }
    }
}

impl Drop for DraftFile {
    fn drop(&mut self) {
        if self.place.is_some() || self.own_directory.is_some() || self.handle.is_some() {
            let removal = self.removal();
            self.tenant.tasks.spawn(removal);
        }
    }
}

/// Removes a draft or the parts of an upload that were left behind.
pub(super) async fn remove_abandoned(tenant: &TenantClient, parent: InodeId, name: &FileName) -> Result<(), FsError> {
    let Some(found) = tenant.lookup(parent, name, false).await? else { return Ok(()) };
    if matches!(found.record.directory, Some(DirectoryRole::Parts(_))) {
        return Box::pin(remove_parts(tenant, parent, name)).await;
    }
    remove_draft(tenant, parent, name, &found).await
}

async fn remove_draft(
    tenant: &TenantClient,
    parent: InodeId,
    name: &FileName,
    found: &ObjectInode,
) -> Result<(), FsError> {
    if found.is_directory() {
        unless(&[Errno::ENOENT], tenant.client.unlink(found.attr.inode, &own_name(INNER_NAME)).await)?;
        unless(&[Errno::ENOENT], tenant.meta().rmdir(parent, name).await)?;
    } else {
        unless(&[Errno::ENOENT], tenant.client.unlink(parent, name).await)?;
    }
    Ok(())
}

/// Removes a directory of parts in one step. ENOTEMPTY if a user has moved a directory into it,
/// whose files that user may have no right to remove.
pub(super) async fn remove_parts(tenant: &TenantClient, parent: InodeId, name: &FileName) -> Result<(), FsError> {
    let Some(found) = tenant.lookup(parent, name, false).await? else { return Ok(()) };
    if !matches!(found.record.directory, Some(DirectoryRole::Parts(_) | DirectoryRole::Upload(_))) {
        return Err(Errno::ENOTEMPTY.into());
    }
    let directory = found.attr.inode;
    let removed = async {
        if found.attr.nlink > 2 {
            // The names of drafts sort before those of parts.
            let page = tenant.meta().readdir(directory, None, false, PAGE_MAX as u32).await?;
            for entry in page.entries.iter().filter(|entry| time_of_draft(&entry.name).is_some()) {
                let Some(draft) = tenant.lookup(directory, &entry.name, false).await? else { continue };
                remove_draft(tenant, directory, &entry.name, &draft).await?;
            }
            if tenant.meta().getattr(directory).await?.nlink > 2 {
                return Err(Errno::ENOTEMPTY.into());
            }
        }
        tenant.meta().detach(parent, name, directory).await
    };
    unless(&[Errno::ENOENT], removed.await).map(drop)
}
