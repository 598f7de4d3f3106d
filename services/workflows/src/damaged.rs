//! Finds the damaged files of a tree through a mount, with the rights of its user.
//!
//! Each directory knows how many it has below it, so only those that lead to one are read.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::attributes::damaged_count;
use crate::error::{PathContext, Result};
use crate::mount_path::must_be_mounted;

#[derive(Debug, Default)]
pub struct DamagedFiles {
    /// Sorted, each with its inode.
    pub found: Vec<(PathBuf, u64)>,
    /// The number of further files that the user cannot reach from here.
    pub hidden: u64,
}

pub fn find(top: &Path) -> Result<DamagedFiles> {
    must_be_mounted(top)?;
    let total = damaged_count(top).context("check", top)?;
    let mut found = Vec::new();
    let mut unvisited = vec![top.to_owned()];
    while let Some(path) = unvisited.pop() {
        match visit(&path, &mut unvisited, &mut found) {
            Err(error) if is_unreachable(&error) => {}
            visited => visited.context("check", &path)?,
        }
    }
    found.sort();
    let inodes: BTreeSet<u64> = found.iter().map(|(_, inode)| *inode).collect();
    Ok(DamagedFiles { found, hidden: total.saturating_sub(inodes.len() as u64) })
}

fn visit(path: &Path, unvisited: &mut Vec<PathBuf>, found: &mut Vec<(PathBuf, u64)>) -> io::Result<()> {
    if damaged_count(path)? == 0 {
        return Ok(());
    }
    let status = fs::metadata(path)?;
    if !status.is_dir() {
        found.push((path.to_owned(), status.ino()));
        return Ok(());
    }
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type().is_ok_and(|kind| kind.is_dir() || kind.is_file()) {
            unvisited.push(entry.path());
        }
    }
    Ok(())
}

fn is_unreachable(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::StaleNetworkFileHandle)
}
