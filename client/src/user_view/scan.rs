//! Reads of whole trees: scans of all shards, and snapshots.
//!
//! Invariant: these calls name every directory, so the caller keeps only those that it has found
//! through directories that the user may list.

use std::path::PathBuf;

use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::note::Note;
use pando_types::project::ClusterActivity;
use pando_types::request::{InodeRow, InodeSum, NameRow, ScanFilter};
use pando_types::uses::{UseKey, UseRecord};
use pando_types::{Attr, Errno, FeatureLevel, FileName, FsError, InodeId, NamedSnapshot, Timestamp};

use super::UserView;
use crate::permission::{EXECUTE, READ};

impl UserView {
    /// Pages of the names whose directory is `wanted`, each with its inode.
    pub fn scan(
        &self,
        filter: ScanFilter,
        notes: bool,
        storage: bool,
        wanted: impl Fn(InodeId) -> bool + Send + 'static,
    ) -> BoxStream<'static, Result<Vec<NameRow>, FsError>> {
        let pages = self.meta.scan_names(filter.clone(), notes, storage);
        let meta = self.meta.clone();
        let complete = move |mut rows: Vec<NameRow>| {
            let mut last = (InodeId(0), false);
            rows.retain(|row| {
                last = if last.0 == row.parent { last } else { (row.parent, wanted(row.parent)) };
                last.1
            });
            let meta = meta.clone();
            let filter = filter.clone();
            async move {
                let elsewhere: Vec<NameRow> = rows.extract_if(.., |row| row.found.is_none()).collect();
                if !elsewhere.is_empty() {
                    rows.extend(meta.complete_names(elsewhere, filter, notes, storage).await?);
                }
                Ok(rows)
            }
        };
        pages.and_then(complete).boxed()
    }

    /// Adds the inodes to names from listings. Leaves out those that are gone or fail the filter.
    pub async fn complete_names(
        &self,
        rows: Vec<NameRow>,
        filter: ScanFilter,
        notes: bool,
        storage: bool,
    ) -> Result<Vec<NameRow>, FsError> {
        if rows.is_empty() {
            return Ok(rows);
        }
        self.meta.complete_names(rows, filter, notes, storage).await
    }

    /// The text of a symbolic link that the user has found.
    pub async fn readlink(&self, link: InodeId) -> Result<Vec<u8>, FsError> {
        self.meta.readlink(link).await
    }

    /// The inodes of the file system or tenant, which a scan passes.
    pub async fn inode_count(&self) -> Result<u64, FsError> {
        Ok(self.meta.totals().await?.inodes)
    }

    /// A directory with its note. The root has no name, so no scan finds it.
    pub async fn directory_row(&self, directory: InodeId) -> Result<Option<InodeRow>, FsError> {
        let row = NameRow { parent: directory, name: FileName::new(b"top")?, inode: directory, found: None };
        let filter = ScanFilter { directories: true, ..ScanFilter::FILES };
        Ok(self.meta.complete_names(vec![row], filter, true, false).await?.pop().and_then(|row| row.found))
    }

    /// The sums of all inodes by directory. `None` unless the user is root: the servers count a
    /// file in the directory of its first name, which another user may not see.
    pub fn sums(&self) -> Option<BoxStream<'static, Result<Vec<InodeSum>, FsError>>> {
        self.user.is_root().then(|| self.meta.sum_inodes(true))
    }

    /// The directories that the servers have worked on most.
    pub async fn activity(&self) -> Result<ClusterActivity, FsError> {
        self.meta.activity().await
    }

    /// Stores notes about files that the user may read.
    pub async fn annotate(&self, notes: Vec<(InodeId, Note)>) -> Result<(), FsError> {
        self.meta.annotate(notes).await
    }

    /// See [`pando_metaclient::Meta::uses`]. Empty in a cluster that records none.
    pub async fn uses(&self, directories: &[InodeId], list: u64) -> Result<Vec<(UseKey, UseRecord)>, FsError> {
        if self.meta.level() < FeatureLevel::USES {
            return Ok(Vec::new());
        }
        self.meta.uses(directories, list).await
    }

    /// The bytes of a file that clones share. 0 in a cluster that cannot tell.
    pub async fn shared_bytes(&self, file: InodeId) -> Result<u64, FsError> {
        if self.meta.level() < FeatureLevel::USES {
            return Ok(0);
        }
        self.meta.shared_bytes(file).await
    }

    /// The directory above one. The root is its own.
    pub async fn parent(&self, directory: InodeId) -> Result<InodeId, FsError> {
        Ok(self.meta.parent(directory).await?.inode)
    }

    /// The path of a directory from the root.
    pub async fn path_of(&self, directory: InodeId) -> Result<PathBuf, FsError> {
        self.meta.path_of(directory).await
    }

    /// The number that an inode of a snapshot has in the live tree.
    pub fn live_inode(&self, inode: InodeId) -> InodeId {
        self.meta.live_inode(inode)
    }

    /// The snapshots of all directories.
    pub async fn snapshots(&self) -> Result<Vec<NamedSnapshot>, FsError> {
        self.meta.snapshots_of_directories(Vec::new()).await
    }

    /// The entries of a directory's `.snap`, which include snapshots of the directories above.
    pub async fn snapshots_in(&self, directory: InodeId) -> Result<Vec<(FileName, Timestamp)>, FsError> {
        let snap = self.meta.snap_directory(directory).await?.inode;
        let mut found: Vec<(FileName, Timestamp)> = Vec::new();
        loop {
            let after = found.last().map(|(name, _)| name.clone());
            let page = self.page(snap, after, false, DIR_ENTRIES_PER_PAGE_MAX).await?;
            let is_last = page.end || page.entries.is_empty();
            for entry in page.entries {
                found.push((entry.name, self.meta.snapshot_created(entry.inode).await?));
            }
            if is_last {
                return Ok(found);
            }
        }
    }

    /// The directory `.snap/NAME`, if the user may list it. ENOENT.
    pub async fn enter_snapshot(&self, directory: InodeId, name: &FileName) -> Result<Option<Attr>, FsError> {
        let snap = self.meta.snap_directory(directory).await?.inode;
        let top = self.meta.lookup(snap, name).await?;
        match self.check_snapshot_entry(snap, &top).await {
            Err(error) if error.errno == Errno::EACCES => return Ok(None),
            checked => checked?,
        }
        Ok(self.may((&top).into(), READ | EXECUTE).await?.then_some(top))
    }
}
