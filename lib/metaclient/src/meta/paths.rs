//! Finds the path of a directory from its inode, by reading its parents and listing them.
//!
//! The cost grows with the size of the parents, so this is for reports.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use pando_types::limits::{ANCESTORS_PER_RENAME_MAX, DIR_ENTRIES_PER_PAGE_MAX};
use pando_types::{Errno, FileName, FsError, InodeId};

use super::Meta;

impl Meta {
    /// The absolute path of a directory, from the root that this client sees. ENOENT if it is
    /// removed or renamed meanwhile.
    pub async fn path_of(&self, directory: InodeId) -> Result<PathBuf, FsError> {
        let (mut names, mut at) = (Vec::<FileName>::new(), directory);
        for _ in 0..ANCESTORS_PER_RENAME_MAX {
            let parent = self.parent(at).await?.inode;
            if parent == at {
                let names = names.iter().rev().map(|name| OsStr::from_bytes(name.as_bytes()));
                return Ok(Path::new("/").iter().chain(names).collect());
            }
            names.push(self.name_in(parent, at).await?);
            at = parent;
        }
        Err(FsError::user(Errno::ELOOP))
    }

    /// The first name of an inode in a directory. ENOENT.
    #[doc(hidden)]
    pub async fn name_in(&self, parent: InodeId, inode: InodeId) -> Result<FileName, FsError> {
        let mut after = None;
        loop {
            let mut page = self.readdir(parent, after, false, DIR_ENTRIES_PER_PAGE_MAX as u32).await?;
            if let Some(entry) = page.entries.iter().find(|entry| entry.inode == inode) {
                return Ok(entry.name.clone());
            }
            after = Some(page.entries.pop().filter(|_| !page.end).ok_or(Errno::ENOENT)?.name);
        }
    }
}
