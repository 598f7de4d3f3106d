//! Which directories and files are checkpoints, and how many of its run are newer than each.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pando_client::checkpoint::order::{NewerCount, ORIGINAL_ATTRIBUTE, split_step};
use pando_types::limits::CLOCK_STANDSTILL_MAX_MS;
use pando_types::{Attr, InodeId, Timestamp, XattrName};

use super::inventory::DirectoryInventory;
use crate::error::Result;
use crate::layouts::{checkpoint_file_name, is_checkpoint_name, name_of};
use crate::tables::Tables;
use crate::tables::checkpoint_order::{CheckpointAge, count_newer};
use crate::tables::totals::DirectoryTotals;
use crate::text;
use crate::tree::TreeDirectory;

pub(in crate::tables) struct FoundCheckpoint {
    pub path: String,
    pub attr: Attr,
    /// The position of the directory that holds it. `None` if it is the top.
    pub run: Option<usize>,
    /// The positions of its directories, the top one first. Empty if it is one file.
    pub directories: Vec<usize>,
    pub newer: u64,
    pub files: u64,
    pub bytes: u64,
    pub written_at: Option<Timestamp>,
    /// Of a file, that of its directory.
    pub read_at: Option<Timestamp>,
    pub published_at: Option<Timestamp>,
    /// It has weights, or is published.
    pub is_of_training: bool,
    /// Its name with the step at the end.
    step_name: String,
    marker: Option<InodeId>,
    has_content: bool,
}

impl FoundCheckpoint {
    pub fn name(&self) -> &str {
        name_of(&self.path)
    }

    pub fn step(&self) -> Option<u64> {
        split_step(&self.step_name).1
    }

    fn of_directory(directory: &TreeDirectory, totals: &DirectoryTotals) -> FoundCheckpoint {
        FoundCheckpoint {
            path: directory.path.to_string(),
            attr: directory.attr.clone(),
            run: directory.parent,
            directories: Vec::new(),
            newer: 0,
            files: totals.tree.inodes,
            bytes: totals.tree.bytes,
            written_at: totals.tree_written_at,
            read_at: totals.tree_read_at,
            published_at: totals.published_at,
            is_of_training: totals.published_at.is_some(),
            step_name: name_of(&directory.path).into(),
            marker: totals.marker,
            has_content: totals.has_content,
        }
    }

    fn of_file(run: usize, directory: &TreeDirectory, name: &str, attr: &Attr) -> Option<FoundCheckpoint> {
        Some(FoundCheckpoint {
            step_name: checkpoint_file_name(name)?,
            path: text::join(&directory.path, name),
            attr: attr.clone(),
            run: Some(run),
            directories: Vec::new(),
            newer: 0,
            files: 1,
            bytes: attr.allocated,
            written_at: Some(attr.mtime),
            read_at: directory.read_at,
            published_at: None,
            is_of_training: true,
            marker: None,
            has_content: attr.allocated > 0,
        })
    }
}

/// The checkpoints, with those of a run together, and which directories are parts of something.
pub(super) async fn find(
    tables: &Tables,
    totals: &[DirectoryTotals],
    inventories: &HashMap<usize, DirectoryInventory>,
) -> Result<(Vec<FoundCheckpoint>, Vec<bool>)> {
    let tree = tables.tree().await?;
    let mut found = Vec::<FoundCheckpoint>::new();
    let mut is_part = vec![false; totals.len()];
    // A cache of downloads is hidden too. It has models, but no checkpoint to delete.
    let mut is_hidden = is_part.clone();
    let mut checkpoint_of = vec![None; totals.len()];
    for (at, directory) in tree.directories.iter().enumerate() {
        let name = name_of(&directory.path);
        let has_dot = directory.parent.is_some() && name.starts_with('.');
        is_hidden[at] = has_dot || directory.parent.is_some_and(|parent| is_hidden[parent]);
        checkpoint_of[at] = directory.parent.and_then(|parent| checkpoint_of[parent]);
        let is_free = checkpoint_of[at].is_none() && !is_hidden[at];
        if is_free && directory.is_open && (totals[at].published_at.is_some() || is_checkpoint_name(name)) {
            checkpoint_of[at] = Some(found.len());
            found.push(FoundCheckpoint::of_directory(directory, &totals[at]));
        } else if is_free {
            let files = inventories.get(&at).into_iter().flat_map(|inventory| inventory.weights.values());
            found.extend(files.filter_map(|file| FoundCheckpoint::of_file(at, directory, &file.name, &file.attr)));
        }
        if let Some(number) = checkpoint_of[at] {
            found[number].directories.push(at);
            found[number].is_of_training |= inventories.get(&at).is_some_and(|files| !files.weights.is_empty());
        }
    }
    for (at, directory) in tree.directories.iter().enumerate() {
        let name = name_of(&directory.path);
        let is_own = checkpoint_of[at].is_some_and(|number: usize| found[number].is_of_training);
        let is_private = name.starts_with('.') && name != ".cache";
        is_part[at] = is_own || directory.parent.is_some_and(|parent| is_private || is_part[parent]);
    }
    let mut runs = BTreeMap::<Option<usize>, Vec<FoundCheckpoint>>::new();
    found.into_iter().for_each(|checkpoint| runs.entry(checkpoint.run).or_default().push(checkpoint));
    for run in runs.values_mut() {
        let newer = count_newer(&run.iter().map(age_of).collect::<Vec<_>>(), horizon());
        for (checkpoint, newer) in run.iter_mut().zip(newer) {
            checkpoint.newer = choose_count(tables, checkpoint.marker, newer).await?;
        }
    }
    Ok((runs.into_values().flatten().collect(), is_part))
}

fn age_of(checkpoint: &FoundCheckpoint) -> CheckpointAge<'_> {
    CheckpointAge {
        name: &checkpoint.step_name,
        published_at: checkpoint.published_at,
        written_at: checkpoint.written_at,
        has_content: checkpoint.has_content,
    }
}

pub(in crate::tables) fn now() -> Timestamp {
    Timestamp(0).plus(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// The time from which a file's time is taken for that of a wrong clock, as in `checkpoint prune`.
fn horizon() -> Timestamp {
    now().plus(2 * Duration::from_millis(CLOCK_STANDSTILL_MAX_MS))
}

/// Reads the marker's attribute only if it makes a difference. In doubt the lower count holds.
async fn choose_count(tables: &Tables, marker: Option<InodeId>, newer: NewerCount) -> Result<u64> {
    let Some(marker) = marker.filter(|_| newer.if_original != newer.if_copied) else { return Ok(newer.if_copied) };
    let name = XattrName::new(ORIGINAL_ATTRIBUTE.as_bytes()).expect("the constant is a valid name");
    let attribute = tables.asker().await?.getxattr(marker, &name).await;
    Ok(if attribute.is_ok() { newer.if_original } else { newer.if_copied })
}
