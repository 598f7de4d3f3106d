//! The special cases of `.snap`, the virtual directory that lists a directory's snapshots.
//!
//! `mkdir` in it creates a snapshot and `rmdir` deletes one. The name `.snap` is reserved in every
//! directory. Not here: reading snapshots, which needs no special case above `metaclient`.

use pando_metaclient::SnapshotAncestor;
use pando_metaclient::snapshot_inodes::{SNAP_NAME, is_snap_directory, is_snapshot_inode, parent_of_snap_directory};
use pando_types::command::Create;
use pando_types::{Attr, Errno, FileKind, FileName, FsError, InodeId, Timestamp};

use super::Client;
use crate::permission;

/// Whether a name is `.snap`.
pub(super) fn is_reserved(name: &FileName) -> bool {
    name.as_bytes() == SNAP_NAME
}

/// Whether an entry is `.snap` itself or a snapshot in it.
pub(super) fn is_virtual(parent: InodeId, name: &FileName) -> bool {
    is_snap_directory(parent) || is_reserved(name)
}

/// `.snap` can be neither moved nor replaced.
pub(super) fn check_rename(name: &FileName, new_name: &FileName) -> Result<(), Errno> {
    if is_reserved(name) || is_reserved(new_name) { Err(Errno::EBUSY) } else { Ok(()) }
}

/// `.snap` already exists in every directory.
pub(super) fn check_link(name: &FileName) -> Result<(), Errno> {
    if is_reserved(name) { Err(Errno::EEXIST) } else { Ok(()) }
}

impl Client {
    /// For the inode of `.snap/NAME`, when the snapshot was created. ENODATA for any other inode.
    pub async fn snapshot_created(&self, inode: InodeId) -> Result<Timestamp, FsError> {
        self.meta().snapshot_created(inode).await
    }

    /// Distinguishes an inode from one that had the same number in an earlier mount. NFS file
    /// handles contain both values.
    pub fn generation(&self, inode: InodeId) -> u64 {
        self.meta().generation(inode)
    }

    /// Records that a front end starts or stops referencing an inode. Required for inodes in
    /// snapshots, whose numbers are limited and reused.
    pub fn hold(&self, inode: InodeId, is_referenced: bool) {
        self.meta().hold(inode, is_referenced);
    }

    /// Whether an inode is a `.snap` directory.
    pub fn are_snapshots(&self, directory: InodeId) -> bool {
        is_snap_directory(directory)
    }

    /// Whether an inode is in a snapshot and so never changes.
    pub fn is_frozen(&self, inode: InodeId) -> bool {
        is_snapshot_inode(inode) && !self.are_snapshots(inode)
    }

    /// The directories below `root` that the path to `.snap/NAME` skips, and that not every user
    /// could search.
    pub async fn closed_ancestors(&self, snapshot: InodeId, root: InodeId) -> Result<Vec<SnapshotAncestor>, FsError> {
        Ok(permission::closed_ancestors(&self.meta().snapshot_ancestors(snapshot).await?, root))
    }

    /// Looks up `.snap` in `parent`.
    pub(super) async fn lookup_reserved(&self, parent: InodeId) -> Result<Attr, FsError> {
        self.namespace.sync(parent).await?;
        self.meta().snap_directory(parent).await
    }

    /// Deletes a snapshot. EBUSY for `.snap` itself.
    pub(super) async fn rmdir_virtual(&self, parent: InodeId, name: &FileName) -> Result<(), FsError> {
        let directory = parent_of_snap_directory(parent).ok_or(Errno::EBUSY)?;
        self.meta().delete_snapshot(directory, name.clone()).await
    }

    /// Creates a snapshot. EEXIST for `.snap` itself.
    ///
    /// The snapshot includes all names and closed files of this client. It may miss the last few
    /// milliseconds of other clients' delegated changes.
    pub(super) async fn create_virtual(&self, create: Create) -> Result<Attr, FsError> {
        let directory = parent_of_snap_directory(create.parent).ok_or(Errno::EEXIST)?;
        if create.node.kind() != FileKind::Directory {
            return Err(FsError::user(Errno::EPERM));
        }
        self.shared.files.commit_closed().await?;
        // The errno of a lost change, such as EEXIST, would be taken for one about the snapshot.
        self.namespace.flush().await.map_err(|lost| FsError { errno: Errno::EIO, ..lost })?;
        self.namespace.note_snapshot(directory);
        let name = create.name.clone();
        self.meta().create_snapshot(directory, name.clone(), create.uid).await?;
        let created = self.meta().lookup(create.parent, &name).await;
        if created.as_ref().is_err_and(|error| error.errno == Errno::ENOENT) {
            // The directory was removed concurrently, so the snapshot would be unreachable.
            self.meta().delete_snapshot(directory, name).await?;
        }
        created
    }
}
