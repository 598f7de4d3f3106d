//! Follows the symbolic links of a tree, as far as they stay in it.
//!
//! Hugging Face's cache has the names of a model's files only in links. Invariant: a link gives
//! nothing that the asker could not see under the name of its target.

use std::collections::HashMap;

use futures::stream::{self, StreamExt, TryStreamExt};
use pando_types::{FileKind, FileName, InodeId};

use super::inventory::DirectoryInventory;
use crate::connection::unless_gone;
use crate::error::Result;
use crate::files::{self, FileRow};
use crate::formats::facts::SideFile;
use crate::layouts::{self, FileRole};
use crate::limits::REQUESTS_MAX;
use crate::tables::Tables;
use crate::text;
use crate::tree::DirectoryTree;

/// Linux follows no more links in one path.
const CHAIN_MAX: usize = 40;

pub(in crate::tables) struct FoundLink {
    /// The position of its directory.
    pub directory: usize,
    pub name: String,
    /// As answers write paths. It need not exist.
    pub target: String,
}

/// Adds the files that links lead to under the names of the links.
pub(super) async fn resolve(
    tables: &Tables,
    links: Vec<(usize, FileName, InodeId)>,
    inventories: &mut HashMap<usize, DirectoryInventory>,
) -> Result<Vec<FoundLink>> {
    let mut resolved = stream::iter(links).map(|link| resolve_one(tables, link)).buffer_unordered(REQUESTS_MAX);
    let mut found = Vec::new();
    while let Some(next) = resolved.try_next().await? {
        let Some((link, file)) = next else { continue };
        if let Some(file) = file {
            inventories.entry(link.directory).or_default().add(&file);
        }
        found.push(link);
    }
    follow_chains(tables.tree().await?, &mut found);
    Ok(found)
}

/// Replaces the links in each target by their own targets.
fn follow_chains(tree: &DirectoryTree, links: &mut [FoundLink]) {
    let path_of = |link: &FoundLink| text::join(&tree.directories[link.directory].path, &link.name);
    let targets: HashMap<String, String> = links.iter().map(|link| (path_of(link), link.target.clone())).collect();
    let step = |path: &str| {
        let mut ends = path.match_indices('/').map(|(at, _)| at).chain([path.len()]);
        ends.find_map(|end| Some(layouts::follow(targets.get(&path[..end])?, &path[end..])))
    };
    for link in links {
        let chain = std::iter::successors(step(&link.target), |path| step(path)).take(CHAIN_MAX);
        if let Some(end) = chain.last() {
            link.target = end;
        }
    }
}

async fn resolve_one(
    tables: &Tables,
    (directory, name, inode): (usize, FileName, InodeId),
) -> Result<Option<(FoundLink, Option<FileRow>)>> {
    let asker = tables.asker().await?;
    let tree = tables.tree().await?;
    let Some(target) = unless_gone(asker.readlink(inode).await)? else { return Ok(None) };
    let own = &tree.directories[directory].path;
    let target = in_tree(tree, own, &text::of_name(&target));
    let is_wanted = FileRole::of_name(name.as_bytes(), 0).is_some() || SideFile::of(own, name.as_bytes()).is_some();
    // A second name in the same directory, like `last.ckpt`, is no further model.
    let is_elsewhere = layouts::parent_of(&target) != &**own;
    let file = if is_wanted && is_elsewhere { files::find(asker, tree, &target).await? } else { None };
    let link = FoundLink { directory, name: text::of_name(name.as_bytes()), target };
    let file = file.filter(|file| file.attr.kind == FileKind::File).map(|file| FileRow { name, ..file });
    Ok(Some((link, file)))
}

/// An absolute target begins with a mount point, which is not known here. So it is taken for the
/// longest of its ends that is in the tree.
fn in_tree(tree: &DirectoryTree, directory: &str, target: &str) -> String {
    if !target.starts_with('/') {
        return layouts::follow(directory, target);
    }
    let target = layouts::follow("/", target);
    let mut ends = target.match_indices('/').map(|(at, _)| &target[at..]);
    let is_known = |end: &&str| layouts::parent_of(end) != "/" && tree.open_at(layouts::parent_of(end)).is_some();
    ends.find(|end| is_known(end) || tree.open_at(end).is_some()).unwrap_or(&target).to_owned()
}
