//! Removes directory trees. It works by inode and name, not by path, so a concurrent rename or
//! symbolic link cannot redirect the removal.

use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use pando_types::limits::{DIR_ENTRIES_PER_PAGE_MAX, FILES_PER_SEARCH_MAX};
use pando_types::request::CheckRemovable;
use pando_types::{Errno, FileKind, FileName, FsError, InodeId};

use super::Meta;
use crate::connection::ROOT_SLOT;

/// The most files of one directory that are unlinked concurrently.
const FILES_MAX: usize = 16;

impl Meta {
    /// Removes a name and everything below it. Succeeds if the name does not exist. ENOTEMPTY if a
    /// directory in the tree has snapshots.
    pub async fn remove_tree(&self, parent: InodeId, name: &FileName) -> Result<(), FsError> {
        match self.lookup(parent, name).await {
            Ok(found) => self.remove_entry(parent, name, found.inode, found.kind).await,
            Err(error) if error.errno == Errno::ENOENT => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// ENOTEMPTY if one of the trees has a snapshot, even one that this client cannot list. EBUSY
    /// if it has a tenant's root. EOPNOTSUPP from servers of an older release.
    #[doc(hidden)]
    pub async fn check_removable(&self, trees: &[InodeId]) -> Result<(), FsError> {
        for trees in trees.chunks(FILES_PER_SEARCH_MAX) {
            let request = CheckRemovable { trees: trees.to_vec() };
            self.connection().call_long(ROOT_SLOT, request, self.connection().deadline()).await?;
        }
        Ok(())
    }

    fn remove_entry<'a>(
        &'a self,
        parent: InodeId,
        name: &'a FileName,
        inode: InodeId,
        kind: FileKind,
    ) -> BoxFuture<'a, Result<(), FsError>> {
        Box::pin(async move {
            let removed = match kind {
                FileKind::Directory => {
                    self.remove_children(inode).await?;
                    self.rmdir(parent, name).await
                }
                // Callers have no files open, so the server need not keep an orphan for them.
                _ => self.unlink(parent, name, Some(inode)).await.map(|_| ()),
            };
            removed.or_else(|error| if error.errno == Errno::ENOENT { Ok(()) } else { Err(error) })
        })
    }

    async fn remove_children(&self, directory: InodeId) -> Result<(), FsError> {
        loop {
            let page = self.readdir(directory, None, false, DIR_ENTRIES_PER_PAGE_MAX as u32).await?;
            if page.entries.is_empty() {
                return Ok(());
            }
            let (directories, files): (Vec<_>, Vec<_>) =
                page.entries.into_iter().partition(|entry| entry.kind == FileKind::Directory);
            let files = stream::iter(files)
                .map(|entry| async move { self.remove_entry(directory, &entry.name, entry.inode, entry.kind).await });
            files.buffer_unordered(FILES_MAX).try_collect::<()>().await?;
            for entry in &directories {
                self.remove_entry(directory, &entry.name, entry.inode, entry.kind).await?;
            }
        }
    }
}
