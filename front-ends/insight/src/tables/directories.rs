//! The tables with a row for each of some directories: `directories`, `checkpoints`, `activity`.

use std::collections::HashMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::stream::TryStreamExt;
use pando_client::checkpoint::MARKER_FILE;
use pando_client::checkpoint::order::{NewerCount, ORIGINAL_ATTRIBUTE, split_step};
use pando_types::limits::CLOCK_STANDSTILL_MAX_MS;
use pando_types::{FileKind, InodeId, Timestamp, XattrName};
use rusqlite::types::Value;

use super::checkpoint_order::{CheckpointAge, count_newer};
use super::usage::{UsageSum, server_sums};
use super::{RowPages, TableRequest, Tables, count, file_cells, one_page, seconds, string};
use crate::error::Result;
use crate::files::{self, FileQuery};
use crate::tree::TreeDirectory;

/// What trainers call their checkpoints, before the number and without separators.
const CHECKPOINT_NAMES: [&str; 6] = ["checkpoint", "ckpt", "step", "globalstep", "iter", "epoch"];

/// What is known about the files of one directory, and about those of its tree.
#[derive(Clone, Copy, Default)]
struct DirectoryTotals {
    own: UsageSum,
    tree: UsageSum,
    written_at: Option<Timestamp>,
    /// The last change of any kind to its files, or read in a directory that links to one of them.
    files_used_at: Option<Timestamp>,
    tree_written_at: Option<Timestamp>,
    tree_read_at: Option<Timestamp>,
    /// The mtime of the marker of a checkpoint.
    published_at: Option<Timestamp>,
    marker: Option<InodeId>,
    /// Whether a regular file of its tree, other than a marker, has bytes.
    has_content: bool,
}

/// In the order of the tree. Times and markers are known only with `needs_names`.
async fn totals(tables: &Tables, needs_names: bool) -> Result<Vec<DirectoryTotals>> {
    let sums = if needs_names { None } else { server_sums(tables).await? };
    let tree = tables.tree().await?;
    let mut all = vec![DirectoryTotals::default(); tree.directories.len()];
    match sums {
        Some(sums) => sums.into_iter().for_each(|(at, _, sum)| all[at].own.add(sum)),
        None => add_names(tables, &mut all).await?,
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
    Ok(all)
}

async fn add_names(tables: &Tables, all: &mut [DirectoryTotals]) -> Result<()> {
    let tree = tables.tree().await?;
    // For each file with several names: the last read in any of its directories, and its names.
    let mut linked_read_at = HashMap::<InodeId, Option<Timestamp>>::new();
    let mut linked_names = Vec::new();
    let mut pages = files::scan(tables.asker().await?, tree, FileQuery::ALL);
    while let Some(page) = pages.try_next().await? {
        for rows in page.chunk_by(|a, b| a.parent == b.parent) {
            let Some(at) = tree.position(rows[0].parent) else { continue };
            let totals = &mut all[at];
            for row in rows {
                if row.is_first {
                    totals.own.add(UsageSum::of(&row.attr));
                }
                if row.has_links() {
                    let read_at = linked_read_at.entry(row.attr.inode).or_default();
                    *read_at = tree.directories[at].read_at.max(*read_at);
                    linked_names.push((at, row.attr.inode));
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
        }
    }
    for (at, inode) in linked_names {
        all[at].files_used_at = all[at].files_used_at.max(linked_read_at[&inode]);
        all[at].tree_read_at = all[at].tree_read_at.max(linked_read_at[&inode]);
    }
    Ok(())
}

/// The latest sign that a directory is in use. Its own ctime shows that it was moved into place.
fn used_at(directory: &TreeDirectory, totals: &DirectoryTotals) -> Option<Timestamp> {
    Some(directory.attr.ctime).max(directory.read_at).max(totals.written_at).max(totals.files_used_at)
}

fn name_of(directory: &TreeDirectory) -> &str {
    directory.path.rsplit('/').next().unwrap_or_default()
}

fn time(time: Option<Timestamp>) -> Value {
    time.map_or(Value::Null, seconds)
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
            ("name", _) => string(name_of(directory)),
            ("depth", _) => count(directory.depth),
            ("read_at", _) => time(directory.read_at),
            ("files", Some(totals)) => count(totals.own.inodes),
            ("bytes", Some(totals)) => count(totals.own.bytes),
            ("total_files", Some(totals)) => count(totals.tree.inodes),
            ("total_size", Some(totals)) => count(totals.tree.size),
            ("total_bytes", Some(totals)) => count(totals.tree.bytes),
            ("written_at", Some(totals)) => time(totals.written_at),
            ("used_at", Some(totals)) => time(used_at(directory, totals)),
            (other, _) => file_cells::attribute(&directory.attr, other, &owners).unwrap_or(Value::Null),
        }
    }))
}

/// The time from which a file's time is taken for that of a wrong clock, as in `checkpoint prune`.
fn horizon() -> Timestamp {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(0).plus(now + 2 * Duration::from_millis(CLOCK_STANDSTILL_MAX_MS))
}

fn is_checkpoint_name(name: &str) -> bool {
    let (stem, step) = split_step(name);
    step.is_some() && CHECKPOINT_NAMES.contains(&stem.replace(['-', '_', '=', '.'], "").to_ascii_lowercase().as_str())
}

/// Reads the marker's attribute only if it makes a difference. In doubt the lower count holds.
async fn choose_count(tables: &Tables, marker: Option<InodeId>, newer: NewerCount) -> Result<u64> {
    let Some(marker) = marker.filter(|_| newer.if_original != newer.if_copied) else { return Ok(newer.if_copied) };
    let name = XattrName::new(ORIGINAL_ATTRIBUTE.as_bytes()).expect("the constant is a valid name");
    let attribute = tables.asker().await?.getxattr(marker, &name).await;
    Ok(if attribute.is_ok() { newer.if_original } else { newer.if_copied })
}

pub(super) async fn checkpoints(tables: &Tables) -> Result<RowPages> {
    let all = totals(tables, true).await?;
    let (tree, owners) = (tables.tree().await?.clone(), tables.owners.clone());
    // A directory within a checkpoint is a part of it. So is one of an attempt, which is hidden.
    let (mut is_part, mut runs) = (vec![false; all.len()], HashMap::<Option<usize>, Vec<usize>>::new());
    for (at, directory) in tree.directories.iter().enumerate() {
        let is_inside = directory.parent.is_some_and(|parent| is_part[parent]);
        let is_hidden = directory.parent.is_some() && name_of(directory).starts_with('.');
        let is_one = directory.is_open && (all[at].published_at.is_some() || is_checkpoint_name(name_of(directory)));
        is_part[at] = is_inside || is_hidden || is_one;
        if is_one && !is_inside && !is_hidden {
            runs.entry(directory.parent).or_default().push(at);
        }
    }
    let mut rows = Vec::new();
    for run in runs.into_values() {
        let age = |at: &usize| CheckpointAge {
            name: name_of(&tree.directories[*at]),
            published_at: all[*at].published_at,
            written_at: all[*at].tree_written_at,
            has_content: all[*at].has_content,
        };
        let newer = count_newer(&run.iter().map(age).collect::<Vec<_>>(), horizon());
        for (at, newer) in run.into_iter().zip(newer) {
            rows.push((at, choose_count(tables, all[at].marker, newer).await?));
        }
    }
    Ok(one_page(rows, move |(at, newer): &(usize, u64), column| {
        let (directory, totals) = (&tree.directories[*at], &all[*at]);
        match column {
            "path" => string(&directory.path),
            "run" => super::split(&directory.path).map_or(Value::Null, |(run, _)| string(run)),
            "name" => string(name_of(directory)),
            "step" => split_step(name_of(directory)).1.map_or(Value::Null, count),
            "owner" => owners.of(directory.attr.uid),
            "is_published" => count(totals.published_at.is_some()),
            "newer" => count(*newer),
            "files" => count(totals.tree.inodes),
            "bytes" => count(totals.tree.bytes),
            "written_at" => seconds(totals.tree_written_at.unwrap_or(directory.attr.mtime)),
            _ => time(totals.tree_read_at),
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
