//! Creates, lists, renames and removes names by path.
//!
//! A check and its change are separate requests, as on a mount. The server repeats the checks that
//! keep the tree consistent, but not those of permissions.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use pando_types::acl::PERMISSION_BITS;
use pando_types::command::{Create, NewNode, RenameMode};
use pando_types::limits::DIR_ENTRIES_PER_PAGE_MAX;
use pando_types::request::DirectoryPage;
use pando_types::{Attr, Errno, FileKind, FileName, FsError};

use super::walk::{Follow, PathWalk, checked_bytes};
use super::{PathClient, is_directory, none_if, refuse_if};
use crate::permission::{self, CHANGE_NAMES, EXECUTE, READ};

impl PathClient {
    /// Lists up to `limit` names that sort after `after`, without `.`, `..` and `.snap`. Unless the
    /// page has `end` set, continue after its last name.
    ///
    /// An entry has attributes if the user may search the directory and they need no further
    /// request. Use [`Self::lstat`] for the other entries.
    pub async fn list(
        &self,
        path: impl AsRef<Path>,
        after: Option<FileName>,
        limit: u32,
    ) -> Result<DirectoryPage, FsError> {
        refuse_if(limit == 0, Errno::EINVAL)?;
        let directory = self.resolve_directory(path.as_ref()).await?;
        let acl = self.acl_for(&directory, READ | EXECUTE).await?;
        let check = |wanted| permission::check_access(&self.user, &directory, acl.as_ref(), wanted);
        check(READ)?;
        // Each snapshot has an access rule of its own, which only a lookup applies.
        let with_attrs = check(EXECUTE).is_ok() && !self.client.are_snapshots(directory.inode);
        self.client.readdir(directory.inode, after, with_attrs, limit.min(DIR_ENTRIES_PER_PAGE_MAX as u32)).await
    }

    /// Like fsync(2) of a directory: makes its names and its closed files durable.
    pub async fn sync_directory(&self, path: impl AsRef<Path>) -> Result<(), FsError> {
        let directory = self.resolve_directory(path.as_ref()).await?;
        self.check_access(&directory, READ).await?;
        self.client.sync_directory(directory.inode).await
    }

    /// Like mkdir(2). In a `.snap` directory it creates a snapshot.
    pub async fn mkdir(&self, path: impl AsRef<Path>, mode: u32) -> Result<Attr, FsError> {
        let walk = self.walk_to_new_name(path.as_ref(), FileKind::Directory).await?;
        let node = NewNode::Directory { slot: walk.parent().inode.slot() };
        self.client.create(self.checked_create(&walk, node, mode).await?).await
    }

    /// Like symlink(2).
    pub async fn symlink(&self, target: impl AsRef<Path>, path: impl AsRef<Path>) -> Result<Attr, FsError> {
        let node = NewNode::Symlink { target: checked_bytes(target.as_ref())?.to_vec() };
        let walk = self.walk_to_new_name(path.as_ref(), FileKind::Symlink).await?;
        self.client.create(self.checked_create(&walk, node, PERMISSION_BITS).await?).await
    }

    /// Like readlink(2).
    pub async fn readlink(&self, path: impl AsRef<Path>) -> Result<PathBuf, FsError> {
        let attr = self.resolve(path.as_ref(), Follow::No).await?;
        refuse_if(attr.kind != FileKind::Symlink, Errno::EINVAL)?;
        Ok(OsString::from_vec(self.client.readlink(attr.inode).await?).into())
    }

    /// Like link(2). If `existing` is a symlink, the symlink itself gets the new name.
    pub async fn link(&self, existing: impl AsRef<Path>, path: impl AsRef<Path>) -> Result<Attr, FsError> {
        let source = self.resolve(existing.as_ref(), Follow::No).await?;
        let walk = self.walk_to_new_name(path.as_ref(), FileKind::File).await?;
        let wanted = self.protections.link_access(&self.user, &source)?;
        none_if(Errno::EACCES, self.check_access(&source, wanted).await)?.ok_or(Errno::EPERM)?;
        self.check_access(walk.parent(), CHANGE_NAMES).await?;
        refuse_if(is_directory(&source), Errno::EPERM)?;
        self.client.link(source.inode, walk.parent().inode, &walk.name()?).await
    }

    /// Like unlink(2): removes a name of anything but a directory.
    pub async fn remove(&self, path: impl AsRef<Path>) -> Result<(), FsError> {
        let walk = self.walk(path.as_ref()).await?;
        refuse_if(!walk.ends_in_name(), Errno::EISDIR)?;
        let child = walk.lookup().await?.ok_or(Errno::ENOENT)?;
        refuse_if(walk.has_trailing_slash, wrong_kind(&child))?;
        self.check_removal(&walk, &child, false).await?;
        self.client.unlink(walk.parent().inode, &walk.name()?).await.map(drop)
    }

    /// Like rmdir(2). In a `.snap` directory it deletes a snapshot.
    pub async fn rmdir(&self, path: impl AsRef<Path>) -> Result<(), FsError> {
        let walk = self.walk(path.as_ref()).await?;
        let child = match &walk.last[..] {
            b"" => Err(Errno::EBUSY),
            b"." => Err(Errno::EINVAL),
            b".." => Err(Errno::ENOTEMPTY),
            _ => walk.lookup().await?.ok_or(Errno::ENOENT),
        }?;
        self.check_removal(&walk, &child, true).await?;
        self.client.rmdir(walk.parent().inode, &walk.name()?).await
    }

    /// Like `rm -r` of a directory, but in one change: the tree is removed whole or not at all.
    /// ENOTDIR for a symlink. The other errors are those of [`crate::Client::remove_tree`].
    pub async fn remove_tree(&self, path: impl AsRef<Path>) -> Result<(), FsError> {
        let walk = self.walk(path.as_ref()).await?;
        refuse_if(!walk.ends_in_name(), Errno::EINVAL)?;
        let child = walk.lookup().await?.ok_or(Errno::ENOENT)?;
        refuse_if(!is_directory(&child), Errno::ENOTDIR)?;
        self.client.remove_tree(&self.user, walk.parent().inode, &walk.name()?, child.inode).await
    }

    /// Like renameat2(2). Written bytes of the renamed files are committed first.
    pub async fn rename(&self, from: impl AsRef<Path>, to: impl AsRef<Path>, mode: RenameMode) -> Result<(), FsError> {
        let (from, to) = (self.walk(from.as_ref()).await?, self.walk(to.as_ref()).await?);
        let (source, target) = rename_operands(&from, &to, mode).await?;
        if target.as_ref().is_some_and(|target| target.inode == source.inode) {
            return Ok(());
        }
        let exchanged = target.as_ref().filter(|_| mode == RenameMode::Exchange);
        self.check_removal(&from, &source, is_directory(&source)).await?;
        match &target {
            Some(target) => self.check_removal(&to, target, is_directory(exchanged.unwrap_or(&source))).await?,
            None => self.check_access(to.parent(), CHANGE_NAMES).await?,
        }
        let (old_parent, new_parent) = (from.parent().inode, to.parent().inode);
        self.check_access(&source, permission::move_access(&source, old_parent, new_parent)).await?;
        if let Some(target) = exchanged {
            self.check_access(target, permission::move_access(target, new_parent, old_parent)).await?;
        }
        self.client.rename(old_parent, &from.name()?, new_parent, &to.name()?, mode).await.map(drop)
    }

    /// The command that creates the last name of `walk`, if the user may create it.
    pub(super) async fn checked_create(
        &self,
        walk: &PathWalk<'_>,
        node: NewNode,
        mode: u32,
    ) -> Result<Create, FsError> {
        let (parent, user) = (walk.parent(), &self.user);
        self.check_access(parent, CHANGE_NAMES).await?;
        let mode = permission::creation_mode(user, parent, node.kind(), mode);
        Ok(Create {
            parent: parent.inode,
            name: walk.name()?,
            node,
            mode,
            umask: self.umask,
            uid: user.uid,
            gid: user.gid,
        })
    }

    async fn resolve_directory(&self, path: &Path) -> Result<Attr, FsError> {
        let attr = self.resolve(path, Follow::Yes).await?;
        refuse_if(!is_directory(&attr), Errno::ENOTDIR).map(|()| attr)
    }

    async fn walk_to_new_name(&self, path: &Path, kind: FileKind) -> Result<PathWalk<'_>, FsError> {
        let walk = self.walk(path).await?;
        refuse_if(walk.lookup().await?.is_some(), Errno::EEXIST)?;
        refuse_if(walk.has_trailing_slash && kind != FileKind::Directory, Errno::ENOENT)?;
        Ok(walk)
    }

    /// Checks that the user may remove or replace `child`, the last name of `walk`.
    async fn check_removal(&self, walk: &PathWalk<'_>, child: &Attr, expects_directory: bool) -> Result<(), FsError> {
        self.check_access(walk.parent(), CHANGE_NAMES).await?;
        permission::check_sticky(&self.user, walk.parent(), child)?;
        refuse_if(is_directory(child) != expects_directory, wrong_kind(child))
    }
}

/// Looks up the source and the target of a rename, with the checks that precede permissions.
async fn rename_operands(
    from: &PathWalk<'_>,
    to: &PathWalk<'_>,
    mode: RenameMode,
) -> Result<(Attr, Option<Attr>), FsError> {
    let (exchanges, keeps_target) = (mode == RenameMode::Exchange, mode == RenameMode::NoReplace);
    refuse_if(!from.ends_in_name(), Errno::EBUSY)?;
    refuse_if(!to.ends_in_name(), if keeps_target { Errno::EEXIST } else { Errno::EBUSY })?;
    let source = from.lookup().await?.ok_or(Errno::ENOENT)?;
    let target = to.lookup().await?;
    refuse_if(keeps_target && target.is_some(), Errno::EEXIST)?;
    refuse_if(exchanges && target.is_none(), Errno::ENOENT)?;

    refuse_if(to.is_below(source.inode), Errno::EINVAL)?;
    let is_target_above = target.as_ref().is_some_and(|target| from.is_below(target.inode));
    refuse_if(is_target_above, if exchanges { Errno::EINVAL } else { Errno::ENOTEMPTY })?;

    let named_by_to = target.as_ref().filter(|_| exchanges).unwrap_or(&source);
    refuse_if(from.has_trailing_slash && !is_directory(&source), Errno::ENOTDIR)?;
    refuse_if(to.has_trailing_slash && !is_directory(named_by_to), Errno::ENOTDIR)?;
    Ok((source, target))
}

fn wrong_kind(attr: &Attr) -> Errno {
    if is_directory(attr) { Errno::EISDIR } else { Errno::ENOTDIR }
}
