//! The directories that the asker can find by listing, starting at the top of the scope.
//!
//! Invariants: a directory comes after its parent. Every other table keeps only rows whose
//! directory is open in this tree, which also drops trees that are being removed.

use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use futures::stream::TryStreamExt;
use pando_client::user_view::{FoundInode, UserView};
use pando_types::acl::{EXECUTE, READ};
use pando_types::note::Note;
use pando_types::request::{InodeRow, NameRow, NamedInode, ScanFilter};
use pando_types::{Attr, Errno, FileName, InodeId, Timestamp};

use crate::connection::unless_gone;
use crate::error::{Result, failed};
use crate::job::TopDirectory;
use crate::text;

/// The access that shows the names of a directory with their attributes.
pub(crate) const LIST: u32 = READ | EXECUTE;

pub(crate) struct TreeDirectory {
    pub path: Arc<str>,
    /// The position of the parent. `None` for the top.
    pub parent: Option<usize>,
    pub depth: u32,
    pub attr: Attr,
    /// The asker may list it.
    pub is_open: bool,
    pub read_at: Option<Timestamp>,
}

pub(crate) struct DirectoryTree {
    pub directories: Vec<TreeDirectory>,
    by_inode: HashMap<InodeId, usize>,
    by_path: HashMap<Arc<str>, usize>,
}

impl DirectoryTree {
    pub async fn load(asker: &UserView, top: &TopDirectory) -> Result<DirectoryTree> {
        let (path, attr) = find_top(asker, top).await?;
        let filter = ScanFilter { directories: true, ..ScanFilter::FILES };
        let mut children: HashMap<InodeId, Vec<(FileName, InodeRow)>> = HashMap::new();
        let mut pages = asker.scan(filter, true, false, |_| true);
        while let Some(page) = pages.try_next().await? {
            for NameRow { parent, name, found, .. } in page {
                children.entry(parent).or_default().extend(found.map(|found| (name, found)));
            }
        }
        let found = asker.directory_row(attr.inode).await?;
        let mut tree = DirectoryTree { directories: Vec::new(), by_inode: HashMap::new(), by_path: HashMap::new() };
        tree.add(asker, None, path, found.ok_or_else(|| failed("the directory was removed; give another one"))?)
            .await?;
        let mut at = 0;
        while let Some(directory) = tree.directories.get(at) {
            let path = directory.path.clone();
            for (name, row) in children.remove(&directory.attr.inode).filter(|_| directory.is_open).unwrap_or_default()
            {
                tree.add(asker, Some(at), text::join(&path, &text::of_name(name.as_bytes())), row).await?;
            }
            at += 1;
        }
        Ok(tree)
    }

    async fn add(&mut self, asker: &UserView, parent: Option<usize>, path: String, row: InodeRow) -> Result<()> {
        // A directory that is renamed during the scan can be found twice.
        if self.by_inode.contains_key(&row.attr.inode) {
            return Ok(());
        }
        let is_open = asker.may(FoundInode { attr: &row.attr, is_plain: !row.has_acl }, LIST).await?;
        let read_at = match row.note.as_deref() {
            Some(Note::ReadAt(time)) if is_open => Some(*time),
            _ => None,
        };
        let (path, depth) = (Arc::<str>::from(path), parent.map_or(0, |parent| self.directories[parent].depth + 1));
        self.by_inode.insert(row.attr.inode, self.directories.len());
        self.by_path.insert(path.clone(), self.directories.len());
        self.directories.push(TreeDirectory { path, parent, depth, attr: row.attr, is_open, read_at });
        Ok(())
    }

    /// The position of a directory, open or not.
    pub fn position(&self, inode: InodeId) -> Option<usize> {
        self.by_inode.get(&inode).copied()
    }

    pub fn open(&self, inode: InodeId) -> Option<&TreeDirectory> {
        self.position(inode).map(|at| &self.directories[at]).filter(|directory| directory.is_open)
    }

    pub fn open_at(&self, path: &str) -> Option<&TreeDirectory> {
        self.by_path.get(path).map(|at| &self.directories[*at]).filter(|directory| directory.is_open)
    }
}

/// Walks to the top like a mount. A missing directory and a closed one give the same error.
async fn find_top(asker: &UserView, top: &TopDirectory) -> Result<(String, Attr)> {
    let wanted = match top.start.filter(|start| *start != asker.root()) {
        Some(start) => asker.path_of(start).await?.join(&top.path),
        None => top.path.clone(),
    };
    let refused = || {
        let shown = top.path.display();
        failed(format!("/{shown} is not a directory that this user can reach; give one without links, .. or .snap"))
    };
    let names = wanted.as_os_str().as_bytes().split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b"."));
    let names: Vec<FileName> = names.map(|name| FileName::new(name).map_err(|_| refused())).collect::<Result<_>>()?;
    let found: Option<NamedInode> = match asker.clone().without_snapshots().directory_at(&names).await {
        Err(error) if error.errno == Errno::EACCES && wanted != top.path => {
            return Err(failed(
                "this user must be able to search each directory from the file system's root down to DIR, also above the mounted one",
            ));
        }
        Err(error) if error.errno == Errno::EACCES => None,
        found => unless_gone(found)?.flatten(),
    };
    let path = names.iter().fold("/".to_owned(), |path, name| text::join(&path, &text::of_name(name.as_bytes())));
    Ok((path, found.ok_or_else(refused)?.attr))
}
