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
use crate::{names, text};

/// The access that shows the names of a directory with their attributes.
pub(crate) const LIST: u32 = READ | EXECUTE;
/// A scan passes about this many names in the time that one more listing takes.
const LISTING_COST: u64 = 100;
/// A scan passes about this many names in the time that one is listed twice and read.
const LISTED_NAME_COST: u64 = 4;
/// A tree is listed up to this cost without asking how large the cluster is.
const SMALL_COST_MAX: u64 = 40_000;
const DIRECTORIES: ScanFilter = ScanFilter { directories: true, ..ScanFilter::FILES };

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
    /// Its names are cheaper to list than to find in a scan.
    pub is_small: bool,
    by_inode: HashMap<InodeId, usize>,
    by_path: HashMap<Arc<str>, usize>,
}

impl DirectoryTree {
    pub async fn load(asker: &UserView, top: &TopDirectory) -> Result<DirectoryTree> {
        let (path, attr) = find_top(asker, top).await?;
        let found = asker.directory_row(attr.inode).await?;
        let found = found.ok_or_else(|| failed("the directory was removed; give another one"))?;
        let mut tree = DirectoryTree {
            directories: Vec::new(),
            is_small: false,
            by_inode: HashMap::new(),
            by_path: HashMap::new(),
        };
        tree.add(asker, None, path, found).await?;
        tree.is_small = attr.inode != asker.root() && tree.add_by_listing(asker).await?;
        if !tree.is_small {
            tree.add_by_scan(asker).await?;
        }
        Ok(tree)
    }

    /// Adds one level after the other. Gives up, and returns false, once a scan would cost less.
    async fn add_by_listing(&mut self, asker: &UserView) -> Result<bool> {
        let mut done = 0;
        let mut cost = 0;
        let mut scan_cost = None;
        while done < self.directories.len() {
            let level = self.open_inodes(done);
            done = self.directories.len();
            let mut pages = names::list(asker, level, true);
            let mut rows = Vec::new();
            while let Some(page) = pages.try_next().await? {
                cost += LISTING_COST + LISTED_NAME_COST * page.passed;
                if cost > SMALL_COST_MAX && scan_cost.is_none() {
                    scan_cost = Some(asker.inode_count().await?);
                }
                if scan_cost.is_some_and(|scan_cost| cost > scan_cost) {
                    return Ok(false);
                }
                rows.extend(page.rows);
            }
            for NameRow { parent, name, found, .. } in asker.complete_names(rows, DIRECTORIES, true, false).await? {
                let Some((at, found)) = self.position(parent).zip(found) else { continue };
                self.add_child(asker, at, &name, found).await?;
            }
        }
        Ok(true)
    }

    async fn add_by_scan(&mut self, asker: &UserView) -> Result<()> {
        let mut children: HashMap<InodeId, Vec<(FileName, InodeRow)>> = HashMap::new();
        let mut pages = asker.scan(DIRECTORIES, true, false, |_| true);
        while let Some(page) = pages.try_next().await? {
            for NameRow { parent, name, found, .. } in page {
                children.entry(parent).or_default().extend(found.map(|found| (name, found)));
            }
        }
        let mut at = 0;
        while let Some(directory) = self.directories.get(at) {
            for (name, row) in children.remove(&directory.attr.inode).filter(|_| directory.is_open).unwrap_or_default()
            {
                self.add_child(asker, at, &name, row).await?;
            }
            at += 1;
        }
        Ok(())
    }

    async fn add_child(&mut self, asker: &UserView, parent: usize, name: &FileName, row: InodeRow) -> Result<()> {
        let path = text::join(&self.directories[parent].path, &text::of_name(name.as_bytes()));
        self.add(asker, Some(parent), path, row).await
    }

    /// The open directories from a position on.
    pub fn open_inodes(&self, from: usize) -> Vec<InodeId> {
        let open = self.directories[from..].iter().filter(|directory| directory.is_open);
        open.map(|directory| directory.attr.inode).collect()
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

    pub fn position_of(&self, path: &str) -> Option<usize> {
        self.by_path.get(path).copied()
    }

    pub fn open(&self, inode: InodeId) -> Option<&TreeDirectory> {
        self.position(inode).map(|at| &self.directories[at]).filter(|directory| directory.is_open)
    }

    pub fn open_at(&self, path: &str) -> Option<&TreeDirectory> {
        self.by_path.get(path).map(|at| &self.directories[*at]).filter(|directory| directory.is_open)
    }
}

/// Walks to the top like a mount. A missing directory and a closed one give the same error.
pub(crate) async fn find_top(asker: &UserView, top: &TopDirectory) -> Result<(String, Attr)> {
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
