//! One pass over a tree that gathers what its checkpoints, models and datasets are made of.
//!
//! Not here: the rows (`models.rs`, `datasets.rs`, `runs.rs`). Invariant: the memory grows with the
//! directories and the sets of weights, and not with shards or samples.

pub(super) mod checkpoints;
pub(super) mod inventory;
mod links;

use std::collections::HashMap;
use std::sync::Arc;

use futures::stream::{self, StreamExt, TryStreamExt};
use pando_client::user_view::FoundInode;
use pando_types::FileKind;
use pando_types::acl::READ;

use self::checkpoints::FoundCheckpoint;
use self::inventory::{DirectoryInventory, names_best};
use self::links::FoundLink;
use super::Tables;
use super::totals::{DirectoryTotals, NameTotals};
use crate::client_file;
use crate::error::Result;
use crate::files::{self, FileQuery, FileRow};
use crate::formats::{self, FileFinding, FileFormat};
use crate::layouts::{self, FileRole};
use crate::limits::READERS_MAX;
use crate::tree::DirectoryTree;

/// How much a catalog knows. Each depth includes those before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CatalogDepth {
    Names,
    /// Also what `pando insight read` has found, and where symbolic links lead.
    Notes,
    /// Also reads the files without a note that may name a best checkpoint.
    Fresh,
}

pub(super) struct Catalog {
    pub depth: CatalogDepth,
    pub tree: Arc<DirectoryTree>,
    /// In the order of the tree.
    pub totals: Vec<DirectoryTotals>,
    /// By the position in the tree, for directories that have anything of interest.
    pub inventories: HashMap<usize, DirectoryInventory>,
    pub checkpoints: Vec<FoundCheckpoint>,
    /// For each directory: it is a checkpoint or in one, or it is hidden.
    pub is_part: Vec<bool>,
    pub links: Vec<FoundLink>,
}

impl Catalog {
    pub async fn load(tables: &Tables, depth: CatalogDepth) -> Result<Catalog> {
        let tree = tables.tree().await?.clone();
        let has_notes = depth >= CatalogDepth::Notes;
        let mut totals = NameTotals::new(&tree);
        let mut inventories = HashMap::<usize, DirectoryInventory>::new();
        let mut symlinks = Vec::new();
        let mut pages = files::scan(tables.asker().await?, &tree, FileQuery { notes: has_notes, ..FileQuery::ALL });
        while let Some(mut page) = pages.try_next().await? {
            if depth == CatalogDepth::Fresh {
                let unread = page.iter_mut().filter(|row| row.description.is_none() && names_best(row));
                stream::iter(unread).map(Ok).try_for_each_concurrent(READERS_MAX, |row| read_now(tables, row)).await?;
            }
            totals.add(&page);
            for rows in page.chunk_by(|a, b| a.parent == b.parent) {
                let Some(at) = tree.position(rows[0].parent) else { continue };
                let mut inventory = inventories.remove(&at).unwrap_or_default();
                for row in rows {
                    match row.attr.kind {
                        FileKind::File => inventory.add(row),
                        FileKind::Symlink if has_notes && !is_media(row) => {
                            symlinks.push((at, row.name.clone(), row.attr.inode))
                        }
                        _ => {}
                    }
                }
                if !inventory.is_empty() {
                    inventories.insert(at, inventory);
                }
            }
        }
        let totals = totals.finish();
        let (checkpoints, is_part) = checkpoints::find(tables, &totals, &inventories).await?;
        let links = links::resolve(tables, symlinks, &mut inventories).await?;
        Ok(Catalog { depth, tree, totals, inventories, checkpoints, is_part, links })
    }

    pub fn path(&self, at: usize) -> &str {
        &self.tree.directories[at].path
    }

    /// The inventories of some directories, with their positions.
    pub fn inventories_of<'a>(&'a self, at: &'a [usize]) -> impl Iterator<Item = (usize, &'a DirectoryInventory)> {
        at.iter().filter_map(|at| Some((*at, self.inventories.get(at)?)))
    }

    /// The directories outside of checkpoints whose files are described under their own names.
    pub fn loose(&self) -> impl Iterator<Item = (usize, &DirectoryInventory)> {
        let is_blobs = |path: &str| layouts::name_of(path) == "blobs" && layouts::cached_repository(path).is_some();
        let all = self.inventories.iter().map(|(at, inventory)| (*at, inventory));
        all.filter(move |(at, _)| !self.is_part[*at] && !is_blobs(self.path(*at)))
    }

    /// The start of a directory's README or description.
    pub fn text_of(&self, at: usize) -> Option<String> {
        self.inventories.get(&at)?.facts.iter().filter_map(|facts| facts.text.clone()).max_by_key(String::len)
    }
}

fn is_media(row: &FileRow) -> bool {
    matches!(FileRole::without_reader(row.name.as_bytes(), 0), Some(FileRole::Media(_)))
}

/// Leaves the row without a description if the asker may not read its file.
async fn read_now(tables: &Tables, row: &mut FileRow) -> Result<()> {
    if !tables.asker().await?.may(FoundInode { attr: &row.attr, is_plain: !row.may_have_acl }, READ).await? {
        return Ok(());
    }
    let side = formats::facts::SideFile::of(&row.directory, row.name.as_bytes());
    let described = client_file::read(tables.client().await?, row.attr.inode, move |mut file| {
        let size = file.size;
        let found = match side {
            Some(side) => formats::FileDescription { facts: side.read(&mut file, size), ..Default::default() },
            None => match formats::examine(&mut file, size, Some(FileFormat::Pytorch), false) {
                FileFinding::Described(format, found) => {
                    formats::FileDescription { format: Some(format.name().into()), ..*found }
                }
                FileFinding::Unknown | FileFinding::ParquetFooter(_) => formats::FileDescription::default(),
            },
        };
        file.check().map(|()| found)
    });
    row.description = described.await?.map(|(_, found)| Box::new(found));
    Ok(())
}
