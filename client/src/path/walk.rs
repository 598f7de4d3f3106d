//! Path resolution as in path_resolution(7): search permission, `.`, `..`, symlinks and trailing
//! slashes.
//!
//! Invariant: `..` returns to the directory that the walk came from. A concurrent rename therefore
//! cannot lead it above the root.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use pando_types::limits::{PATH_BYTES_MAX, SYMLINKS_PER_PATH_MAX};
use pando_types::{Attr, Errno, FileKind, FileName, FsError, InodeId};

use super::{PathClient, is_directory, none_if, refuse_if};
use crate::permission::EXECUTE;

/// Whether a symlink is followed if it is the last name of a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Follow {
    Yes,
    No,
}

/// A path that is resolved up to its last component.
pub(super) struct PathWalk<'a> {
    paths: &'a PathClient,
    /// The directories from the root down to the parent of `last`. Never empty.
    directories: Vec<Attr>,
    /// A name, `.` or `..`. It is empty for the path `/`.
    pub(super) last: Vec<u8>,
    /// The last component must be a directory.
    pub(super) has_trailing_slash: bool,
    symlinks_followed: usize,
}

impl PathClient {
    /// Resolves all but the last component, and checks that the user may search its parent.
    pub(super) async fn walk(&self, path: &Path) -> Result<PathWalk<'_>, FsError> {
        let path = checked_bytes(path)?;
        let root = self.client.getattr(self.root).await?;
        refuse_if(!is_directory(&root), Errno::ENOTDIR)?;
        let mut walk = PathWalk {
            paths: self,
            directories: vec![root],
            last: Vec::new(),
            has_trailing_slash: false,
            symlinks_followed: 0,
        };
        walk.advance(path).await?;
        Ok(walk)
    }

    /// The inode that a path leads to.
    pub(super) async fn resolve(&self, path: &Path, follow: Follow) -> Result<Attr, FsError> {
        let mut walk = self.walk(path).await?;
        loop {
            let attr = walk.lookup().await?.ok_or(Errno::ENOENT)?;
            if attr.kind == FileKind::Symlink && (follow == Follow::Yes || walk.has_trailing_slash) {
                walk.follow_last(&attr).await?;
            } else {
                refuse_if(walk.has_trailing_slash && !is_directory(&attr), Errno::ENOTDIR)?;
                return Ok(attr);
            }
        }
    }
}

impl PathWalk<'_> {
    /// The directory that holds the last component.
    pub(super) fn parent(&self) -> &Attr {
        &self.directories[self.directories.len() - 1]
    }

    /// The directory above [`Self::parent`]. Above the root is the root itself.
    fn grandparent(&self) -> &Attr {
        &self.directories[self.directories.len().saturating_sub(2)]
    }

    /// Whether the last component is somewhere below this directory.
    pub(super) fn is_below(&self, directory: InodeId) -> bool {
        self.directories.iter().any(|attr| attr.inode == directory)
    }

    /// False for `/`, `.` and `..`, which cannot be created, removed or renamed.
    pub(super) fn ends_in_name(&self) -> bool {
        !matches!(&self.last[..], b"" | b"." | b"..")
    }

    pub(super) fn name(&self) -> Result<FileName, Errno> {
        FileName::new(&self.last)
    }

    /// The inode of the last component, if it exists. Does not follow a symlink.
    pub(super) async fn lookup(&self) -> Result<Option<Attr>, FsError> {
        match &self.last[..] {
            b"" | b"." => Ok(Some(self.parent().clone())),
            b".." => Ok(Some(self.grandparent().clone())),
            _ => none_if(Errno::ENOENT, Box::pin(self.lookup_name()).await),
        }
    }

    async fn lookup_name(&self) -> Result<Attr, FsError> {
        let client = &self.paths.client;
        let attr = client.lookup(self.parent().inode, &self.name()?).await?;
        if client.are_snapshots(self.parent().inode) && !self.is_in_snapshots_of_root() {
            self.paths.by_inode().check_snapshot_entry(self.parent().inode, &attr).await?;
        }
        Ok(attr)
    }

    /// Given that the parent is a `.snap`: whether it is `/.snap`.
    fn is_in_snapshots_of_root(&self) -> bool {
        self.directories.len() == 2
    }

    /// Replaces the last component, which is `symlink`, by its target.
    pub(super) async fn follow_last(&mut self, symlink: &Attr) -> Result<(), FsError> {
        let target = self.read_target(symlink).await?;
        self.paths.protections.check_follow(&self.paths.user, self.parent(), symlink)?;
        self.advance(&target).await
    }

    async fn read_target(&mut self, symlink: &Attr) -> Result<Vec<u8>, FsError> {
        self.symlinks_followed += 1;
        refuse_if(self.symlinks_followed > SYMLINKS_PER_PATH_MAX, Errno::ELOOP)?;
        self.paths.client.readlink(symlink.inode).await
    }

    /// Continues from the current parent along `path`, up to its last component.
    async fn advance(&mut self, path: &[u8]) -> Result<(), FsError> {
        self.has_trailing_slash |= path.ends_with(b"/");
        self.last.clear();
        let mut remaining = Vec::new();
        self.push_components(path, &mut remaining);
        // Symlinks can hold thousands of `.` components. They must not cost a request each.
        let mut searchable = None;
        while let Some(component) = remaining.pop() {
            if searchable.replace(self.parent().inode) != Some(self.parent().inode) {
                self.paths.check_access(self.parent(), EXECUTE).await?;
            }
            self.last = component;
            if !remaining.is_empty()
                && let Some(target) = self.enter_last().await?
            {
                self.push_components(&target, &mut remaining);
            }
        }
        Ok(())
    }

    /// Pushes the components of `path` with the first one on top. An absolute path also moves the
    /// walk to the root.
    fn push_components(&mut self, path: &[u8], remaining: &mut Vec<Vec<u8>>) {
        if path.starts_with(b"/") {
            self.directories.truncate(1);
        }
        remaining.extend(path.rsplit(|byte| *byte == b'/').filter(|name| !name.is_empty()).map(<[u8]>::to_vec));
    }

    /// Makes the last component the parent. If it is a symlink, returns its target instead.
    async fn enter_last(&mut self) -> Result<Option<Vec<u8>>, FsError> {
        if self.ends_in_name() {
            let attr = self.lookup().await?.ok_or(Errno::ENOENT)?;
            match attr.kind {
                FileKind::Directory => self.directories.push(attr),
                FileKind::Symlink => return self.read_target(&attr).await.map(Some),
                _ => return Err(Errno::ENOTDIR.into()),
            }
        } else if self.last == b".." && self.directories.len() > 1 {
            self.directories.pop();
        }
        Ok(None)
    }
}

/// The bytes of a path or symlink target, if a system call would accept them.
pub(super) fn checked_bytes(path: &Path) -> Result<&[u8], Errno> {
    match path.as_os_str().as_bytes() {
        b"" => Err(Errno::ENOENT),
        bytes if bytes.contains(&0) => Err(Errno::EINVAL),
        bytes if bytes.len() > PATH_BYTES_MAX => Err(Errno::ENAMETOOLONG),
        bytes => Ok(bytes),
    }
}
