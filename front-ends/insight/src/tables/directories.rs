//! The tables `directories` and `activity`.

use futures::stream::TryStreamExt;
use pando_types::{InodeId, Timestamp};
use rusqlite::types::Value;

use super::totals::{DirectoryTotals, NameTotals};
use super::usage::server_sums;
use super::{RowPages, TableRequest, Tables, count, file_cells, one_page, optional, seconds, string};
use crate::error::Result;
use crate::files::{self, FileQuery};
use crate::layouts;
use crate::tree::TreeDirectory;

/// In the order of the tree. Times are known only with `needs_names`.
async fn totals(tables: &Tables, needs_names: bool) -> Result<Vec<DirectoryTotals>> {
    let sums = if needs_names { None } else { server_sums(tables).await? };
    let tree = tables.tree().await?;
    let mut totals = NameTotals::new(tree);
    if let Some(sums) = sums {
        sums.into_iter().for_each(|(at, _, sum)| totals.add_sum(at, sum));
    } else {
        let mut pages = files::scan(tables.asker().await?, tree, FileQuery::ALL);
        while let Some(page) = pages.try_next().await? {
            totals.add(&page);
        }
    }
    Ok(totals.finish())
}

/// The latest sign that a directory is in use. Its own ctime shows that it was moved into place.
fn used_at(directory: &TreeDirectory, totals: &DirectoryTotals) -> Option<Timestamp> {
    Some(directory.attr.ctime).max(directory.read_at).max(totals.written_at).max(totals.files_used_at)
}

pub(super) async fn read(tables: &Tables, request: &TableRequest) -> Result<RowPages> {
    let needs_names = request.uses(&["written_at", "used_at"]);
    let has_totals = needs_names || request.uses(&["files", "bytes", "total_files", "total_size", "total_bytes"]);
    let all = if has_totals { totals(tables, needs_names).await? } else { Vec::new() };
    let (tree, owners) = (tables.tree().await?.clone(), tables.owners.clone());
    let rows = tree.directories.iter().map(|directory| directory.attr.inode).zip(0..).collect();
    Ok(one_page(rows, move |(_, at): &(InodeId, usize), column| {
        let directory = &tree.directories[*at];
        match (column, all.get(*at).filter(|_| directory.is_open)) {
            ("path", _) => string(&directory.path),
            ("parent", _) => directory.parent.map_or(Value::Null, |parent| string(&tree.directories[parent].path)),
            ("name", _) => string(layouts::name_of(&directory.path)),
            ("depth", _) => count(directory.depth),
            ("read_at", _) => optional(directory.read_at, seconds),
            ("files", Some(totals)) => count(totals.own.inodes),
            ("bytes", Some(totals)) => count(totals.own.bytes),
            ("total_files", Some(totals)) => count(totals.tree.inodes),
            ("total_size", Some(totals)) => count(totals.tree.size),
            ("total_bytes", Some(totals)) => count(totals.tree.bytes),
            ("written_at", Some(totals)) => optional(totals.written_at, seconds),
            ("used_at", Some(totals)) => optional(used_at(directory, totals), seconds),
            (other, _) => file_cells::attribute(&directory.attr, other, &owners).unwrap_or(Value::Null),
        }
    }))
}

pub(super) async fn activity(tables: &Tables) -> Result<RowPages> {
    let sample = tables.asker().await?.activity().await?.sample;
    let tree = tables.tree().await?;
    let mut rows = Vec::new();
    for (inode, work) in sample.directories {
        if let Some(directory) = tree.open(inode) {
            rows.push((inode, (directory.path.clone(), work)));
        }
    }
    Ok(one_page(rows, |(_, (path, work)), column| match column {
        "directory" => string(path),
        "operations" => count(work.operations),
        _ => count(work.waited_us / 1000),
    }))
}
