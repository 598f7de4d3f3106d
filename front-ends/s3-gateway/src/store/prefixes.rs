//! Tells whether a directory has an object below it, and so is a common prefix in a listing.
//!
//! Invariant: the search is bounded, and in doubt the directory counts as a prefix.

use pando_client::permission::{EXECUTE, READ};
use pando_types::{Errno, FsError};

use super::Requester;
use crate::error::unless;
use crate::key::HIDDEN;
use crate::limits::SEARCHED_DIRECTORIES_MAX;
use crate::record::ObjectInode;

/// The link count of a directory is two more than the number of its subdirectories.
fn has_files(directory: &ObjectInode) -> bool {
    directory.attr.size > u64::from(directory.attr.nlink.saturating_sub(2))
}

/// Whether the attributes of a directory already show an object.
fn shows_object(directory: &ObjectInode) -> bool {
    directory.is_directory_object() || has_files(directory)
}

impl Requester {
    pub(super) async fn holds_object(&self, top: &ObjectInode) -> Result<bool, FsError> {
        if shows_object(top) || top.attr.size == 0 {
            return Ok(shows_object(top));
        }
        let mut left = vec![top.clone()];
        for _ in 0..SEARCHED_DIRECTORIES_MAX {
            let Some(directory) = left.pop() else { return Ok(false) };
            if unless(&[Errno::EACCES], self.check(&directory, READ | EXECUTE).await)?.is_none() {
                return Ok(true);
            }
            let (mut names, is_last) = self.names(directory.attr.inode, None, SEARCHED_DIRECTORIES_MAX).await?;
            if !is_last {
                return Ok(true);
            }
            names.retain(|name| !name.as_bytes().starts_with(HIDDEN.as_bytes()));
            for (_, child) in self.inodes(directory.attr.inode, names).await? {
                if !child.is_directory() || shows_object(&child) {
                    return Ok(true);
                }
                if child.attr.size > 0 {
                    left.push(child);
                }
            }
        }
        Ok(!left.is_empty())
    }
}
