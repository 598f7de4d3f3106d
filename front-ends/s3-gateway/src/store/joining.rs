//! Joins the parts of an upload into a draft.
//!
//! Invariant: the parts stay, unless a quota has no room for them and the draft together. Then no
//! part is removed before the draft has its bytes.

use std::ops::Range;

use pando_client::user_client::TemporaryFile;
use pando_types::{Errno, FileName, FsError, InodeId};

use super::Requester;
use super::draft::Draft;
use super::uploads::parts_directory;
use super::write::WriteTarget;
use crate::error::{ApiResult, unless};
use crate::record::ObjectInode;

/// The parts that a completion names, in their order. There is at least one.
pub(crate) struct UploadedParts<'a> {
    pub directory: &'a ObjectInode,
    pub names: &'a [FileName],
    pub files: &'a [ObjectInode],
}

fn ranges_of(files: &[ObjectInode]) -> Vec<(InodeId, Range<u64>)> {
    files.iter().map(|file| (file.attr.inode, 0..file.size())).collect()
}

fn bytes_of(files: &[ObjectInode]) -> u64 {
    files.iter().map(ObjectInode::size).sum()
}

impl Requester {
    pub async fn join_parts(&self, target: &WriteTarget<'_>, parts: &UploadedParts<'_>) -> ApiResult<Draft> {
        let mut file = self.begin_beside(target, Some(parts.files[0].attr.inode.slot()), 0).await?;
        let joined = async {
            if self.has_room(parts, parts.files).await? || !file.has_quotas_of(parts.directory.attr.inode).await? {
                self.share_parts(&mut file, parts).await
            } else {
                self.move_parts(&mut file, parts).await
            }
        };
        let joined = joined.await;
        Ok(Draft::of_filled(file, joined).await?)
    }

    /// Whether the quotas of the parts have room for some of them a second time.
    async fn has_room(&self, parts: &UploadedParts<'_>, files: &[ObjectInode]) -> Result<bool, FsError> {
        let checked = self.caller.check_room(parts.directory.attr.inode, bytes_of(files)).await;
        Ok(unless(&[Errno::EDQUOT], checked)?.is_some())
    }

    async fn share_parts(&self, file: &mut TemporaryFile, parts: &UploadedParts<'_>) -> Result<(), FsError> {
        file.concatenate(0, &ranges_of(parts.files)).await?;
        // A part that was replaced or removed meanwhile may have lost bytes.
        let now = self.caller.lookup_all::<ObjectInode>(parts.directory.attr.inode, parts.names.to_vec()).await?;
        let now = now.into_iter().map(|part| part.map(|part| part.attr.inode));
        if now.eq(parts.files.iter().map(|part| Some(part.attr.inode))) { Ok(()) } else { Err(Errno::EAGAIN.into()) }
    }

    /// Takes as many parts at a time as there is room for, and removes them to make room again.
    async fn move_parts(&self, file: &mut TemporaryFile, parts: &UploadedParts<'_>) -> Result<(), FsError> {
        let largest = parts.files.iter().map(ObjectInode::size).max().unwrap_or_default();
        let mut step = parts.files.len();
        while let Err(error) = self.caller.check_room(parts.directory.attr.inode, largest * step as u64).await {
            if error.errno != Errno::EDQUOT || step == 1 {
                return Err(error);
            }
            step /= 2;
        }
        let directory = parts_directory(parts.directory);
        let mut offset = 0;
        for (names, files) in parts.names.chunks(step).zip(parts.files.chunks(step)) {
            file.concatenate(offset, &ranges_of(files)).await?;
            file.commit().await?;
            offset += bytes_of(files);
            for (name, part) in names.iter().zip(files) {
                // This also proves that the part has not changed.
                let removed = self.caller.unlink(&directory, name, &part.attr).await;
                unless(&[Errno::ENOENT], removed)?.ok_or(Errno::EAGAIN)?;
            }
        }
        Ok(())
    }
}
