//! Removes a directory with everything below it in one change.
//!
//! Invariant: the tree is removed whole or not at all, and only if `rm -r` could remove all of it.

use std::collections::HashSet;

use pando_metaclient::snapshot_inodes::is_snapshot_inode;
use pando_types::caller::User;
use pando_types::limits::{ANCESTORS_PER_RENAME_MAX, DIR_ENTRIES_PER_PAGE_MAX};
use pando_types::{Errno, FeatureLevel, FileKind, FileName, FsError, InodeId};

use super::Client;
use crate::permission::{self, CHANGE_NAMES, READ};

/// The sticky bit of a mode.
const STICKY: u32 = 0o1000;

impl Client {
    /// Removes the name of `directory`, and leaves its tree to the servers. For root this takes
    /// the same time for any tree. For others it first lists the tree, to check their permissions.
    ///
    /// EACCES, EPERM; ENOTEMPTY if a directory in it has snapshots; EBUSY for a tenant's root.
    /// EOPNOTSUPP if the tree must be removed name by name.
    pub async fn remove_tree(
        &self,
        user: &User,
        parent: InodeId,
        name: &FileName,
        directory: InodeId,
    ) -> Result<(), FsError> {
        if is_snapshot_inode(directory) {
            return Err(Errno::EROFS.into());
        }
        self.namespace.delegations().deliver_all().await;
        if !user.is_root() {
            let (above, top) = (self.getattr(parent).await?, self.getattr(directory).await?);
            self.check_access(user, &above, CHANGE_NAMES).await?;
            permission::check_sticky(user, &above, &top)?;
            self.check_tree(user, directory).await?;
        }
        if self.meta().level() < FeatureLevel::REMOVED_TREES {
            self.refuse_kept_directories(directory).await?;
        }
        self.namespace.hints().forget(parent, name);
        let leases = self.leases_of(parent, std::slice::from_ref(name));
        let detached = self.namespace.detach(parent, name, directory).await;
        self.shared.recalls.invalidate(&leases);
        match detached {
            // The engine cannot lock the paths of so many snapshots.
            Err(error) if error.errno == Errno::E2BIG => {
                self.refuse_kept_directories(directory).await?;
                Err(Errno::EOPNOTSUPP.into())
            }
            detached => detached,
        }
    }

    /// Walks depth first, and keeps one page of subdirectories for each level.
    async fn check_tree(&self, user: &User, top: InodeId) -> Result<(), FsError> {
        let mut left = vec![(top, None)];
        while let Some((inode, after)) = left.pop() {
            let directory = match self.getattr(inode).await {
                Err(error) if error.errno == Errno::ENOENT => continue,
                attr => attr?,
            };
            if directory.size == 0 {
                continue;
            }
            self.check_access(user, &directory, READ | CHANGE_NAMES).await?;
            let needs_owners = directory.mode & STICKY != 0 && directory.uid != user.uid;
            if directory.nlink == 2 && !needs_owners {
                continue;
            }
            let page = self.readdir(inode, after, needs_owners, DIR_ENTRIES_PER_PAGE_MAX as u32).await?;
            left.extend(page.entries.last().filter(|_| !page.end).map(|last| (inode, Some(last.name.clone()))));
            for entry in page.entries {
                entry.attr.iter().try_for_each(|attr| permission::check_sticky(user, &directory, attr))?;
                left.extend((entry.kind == FileKind::Directory).then_some((entry.inode, None)));
            }
        }
        Ok(())
    }

    /// Refuses a tree with a directory that `rmdir` refuses even when it is empty.
    async fn refuse_kept_directories(&self, top: InodeId) -> Result<(), FsError> {
        match self.meta().as_user(User::ROOT).check_removable(&[top]).await {
            Err(error) if error.errno == Errno::EOPNOTSUPP => self.refuse_listed_directories(top).await,
            checked => checked,
        }
    }

    /// The same for servers of 0.2.0, with the snapshots and tenants that this client can list.
    async fn refuse_listed_directories(&self, top: InodeId) -> Result<(), FsError> {
        let meta = self.meta();
        let snapshots = meta.snapshots_of_directories(Vec::new()).await?;
        let mut kept: Vec<_> = snapshots.iter().map(|named| (named.snapshot.directory, Errno::ENOTEMPTY)).collect();
        let projects = meta.list_projects().await?.into_iter().filter(|report| report.project.tenant.is_some());
        kept.extend(projects.map(|report| (report.id.directory(), Errno::EBUSY)));
        let mut outside = HashSet::from([meta.root()]);
        for (mut at, errno) in kept {
            for _ in 0..ANCESTORS_PER_RENAME_MAX {
                if at == top {
                    return Err(errno.into());
                }
                if !outside.insert(at) {
                    break;
                }
                match meta.parent(at).await {
                    Err(error) if error.errno == Errno::ENOENT => break,
                    parent => at = parent?.inode,
                }
            }
        }
        Ok(())
    }
}
