//! Adds up the files of each directory, and of its tree.

use std::collections::HashMap;

use pando_client::checkpoint::MARKER_FILE;
use pando_types::{FileKind, InodeId, Timestamp};

use super::usage::UsageSum;
use crate::files::FileRow;
use crate::tree::DirectoryTree;

/// What is known about the files of one directory, and about those of its tree.
#[derive(Clone, Copy, Default)]
pub(super) struct DirectoryTotals {
    pub own: UsageSum,
    pub tree: UsageSum,
    pub written_at: Option<Timestamp>,
    /// The last change of any kind to its files, or read in a directory that links to one of them.
    pub files_used_at: Option<Timestamp>,
    pub tree_written_at: Option<Timestamp>,
    pub tree_read_at: Option<Timestamp>,
    /// The mtime of the marker of a checkpoint.
    pub published_at: Option<Timestamp>,
    pub marker: Option<InodeId>,
    /// Whether a regular file of its tree, other than a marker, has bytes.
    pub has_content: bool,
}

/// The totals while the names of a tree arrive.
pub(super) struct NameTotals<'a> {
    tree: &'a DirectoryTree,
    all: Vec<DirectoryTotals>,
    /// For each file with several names: the last read in any of its directories.
    linked_read_at: HashMap<InodeId, Option<Timestamp>>,
    linked_names: Vec<(usize, InodeId)>,
}

impl<'a> NameTotals<'a> {
    pub fn new(tree: &'a DirectoryTree) -> NameTotals<'a> {
        let all = vec![DirectoryTotals::default(); tree.directories.len()];
        NameTotals { tree, all, linked_read_at: HashMap::new(), linked_names: Vec::new() }
    }

    /// Adds a sum that the servers have made. It has no times.
    pub fn add_sum(&mut self, at: usize, sum: UsageSum) {
        self.all[at].own.add(sum);
    }

    pub fn add(&mut self, page: &[FileRow]) {
        for rows in page.chunk_by(|a, b| a.parent == b.parent) {
            let Some(at) = self.tree.position(rows[0].parent) else { continue };
            rows.iter().for_each(|row| self.add_row(at, row));
        }
    }

    fn add_row(&mut self, at: usize, row: &FileRow) {
        let totals = &mut self.all[at];
        if row.is_first {
            totals.own.add(UsageSum::of(&row.attr));
        }
        if row.has_links() {
            let read_at = self.linked_read_at.entry(row.attr.inode).or_default();
            *read_at = self.tree.directories[at].read_at.max(*read_at);
            self.linked_names.push((at, row.attr.inode));
        }
        // `tar x` and `cp -a` set an old mtime, but no program can set the ctime.
        totals.files_used_at = totals.files_used_at.max(Some(row.attr.ctime));
        totals.written_at = totals.written_at.max(Some(row.attr.mtime));
        if row.name.as_bytes() == MARKER_FILE.as_bytes() {
            totals.published_at = Some(row.attr.mtime);
            totals.marker = Some(row.attr.inode);
        } else {
            totals.has_content |= row.attr.kind == FileKind::File && row.attr.allocated > 0;
        }
    }

    /// In the order of the tree.
    pub fn finish(self) -> Vec<DirectoryTotals> {
        let NameTotals { tree, mut all, linked_read_at, linked_names } = self;
        for (at, inode) in linked_names {
            all[at].files_used_at = all[at].files_used_at.max(linked_read_at[&inode]);
            all[at].tree_read_at = all[at].tree_read_at.max(linked_read_at[&inode]);
        }
        for (at, directory) in tree.directories.iter().enumerate().rev() {
            let this = &mut all[at];
            this.tree.add(this.own);
            this.tree_written_at = this.tree_written_at.max(this.written_at);
            this.tree_read_at = this.tree_read_at.max(directory.read_at);
            let this = *this;
            if let Some(parent) = directory.parent.map(|parent| &mut all[parent]) {
                parent.tree.add(this.tree);
                parent.has_content |= this.has_content;
                parent.tree_written_at = parent.tree_written_at.max(this.tree_written_at);
                parent.tree_read_at = parent.tree_read_at.max(this.tree_read_at);
            }
        }
        all
    }
}
