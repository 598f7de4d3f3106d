//! The table `datasets`: the files of data below one directory, with its splits and classes.
//!
//! Invariants: a dataset has one format, that of most of its bytes, so labels and copies are not
//! counted as samples. The samples are absent unless each file has been read.

use std::collections::{BTreeMap, HashMap, HashSet};

use pando_types::Timestamp;
use rusqlite::types::Value;

use super::catalog::Catalog;
use super::catalog::inventory::{DataFiles, DirectoryInventory};
use super::models::{counts_cell, short_name};
use super::{OwnerNames, count, optional, seconds, string};
use crate::layouts::{self, FileRole};

/// Fewer pictures or sounds are more often the figures of a page than a dataset.
const MEDIA_FILES_MIN: u64 = 10;

pub(super) struct FoundDataset {
    pub path: String,
    pub directory: usize,
    pub format: &'static str,
    pub files: DataFiles,
    pub splits: BTreeMap<&'static str, Option<u64>>,
    uid: u32,
    read_at: Option<Timestamp>,
}

/// The files of a dataset by format, and then by split.
type DatasetParts = BTreeMap<FileRole, BTreeMap<Option<&'static str>, DataFiles>>;

pub(super) fn find(catalog: &Catalog) -> Vec<FoundDataset> {
    let runs: HashSet<usize> =
        catalog.checkpoints.iter().filter(|one| one.is_of_training).filter_map(|one| one.run).collect();
    let class_parents = class_parents(catalog);
    let mut by_root = HashMap::<usize, DatasetParts>::new();
    for (at, inventory) in catalog.loose() {
        let has_logs = runs.contains(&at) || is_model(inventory);
        let is_log = |role| has_logs && matches!(role, FileRole::Media(_) | FileRole::Data("jsonl" | "csv" | "npy"));
        let directory = &catalog.tree.directories[at];
        let is_class = directory.parent.is_some_and(|parent| class_parents.contains(&parent));
        let (root, split) = layouts::dataset_root(&directory.path, catalog.path(0), is_class);
        let Some(root) = catalog.tree.position_of(root) else { continue };
        // MosaicML's streaming and LitData have the samples of all files in an index.
        let mut indexed = inventory.facts.iter().find_map(|facts| facts.samples);
        for ((role, named_split), files) in inventory.data.iter().filter(|((role, _), _)| !is_log(*role)) {
            let mut files = files.clone();
            if matches!(role, FileRole::Data("mds" | "litdata"))
                && let Some(samples) = &mut indexed
            {
                files.samples = std::mem::take(samples);
                files.has_gaps = false;
            }
            if files.columns.is_empty() {
                files.add_columns(inventory.facts.iter().flat_map(|facts| facts.columns.iter().flatten()));
            }
            let parts = by_root.entry(root).or_default().entry(*role).or_default();
            parts.entry(split.or(*named_split)).or_default().add(&files);
        }
    }
    by_root.into_iter().filter_map(|(root, parts)| build(catalog, root, parts)).collect()
}

fn is_model(inventory: &DirectoryInventory) -> bool {
    inventory.weights.values().any(|series| layouts::is_usual_weights(&series.name))
}

/// The directories in which nearly all of several subdirectories have only single samples.
fn class_parents(catalog: &Catalog) -> HashSet<usize> {
    let mut counts = HashMap::<usize, (usize, usize)>::new();
    for (at, directory) in catalog.tree.directories.iter().enumerate().filter(|(at, _)| !catalog.is_part[*at]) {
        let Some(parent) = directory.parent else { continue };
        let is_class = catalog.inventories.get(&at).is_some_and(|inventory| {
            let has_media = inventory.data.keys().any(|(role, _)| matches!(role, FileRole::Media(_)));
            has_media && inventory.facts.is_empty()
        });
        let (classes, all) = counts.entry(parent).or_default();
        *classes += usize::from(is_class);
        *all += 1;
    }
    counts.into_iter().filter(|(_, (classes, all))| *classes > 1 && 10 * classes >= 9 * all).map(|(at, _)| at).collect()
}

fn build(catalog: &Catalog, root: usize, parts: DatasetParts) -> Option<FoundDataset> {
    let sum = |splits: &BTreeMap<_, DataFiles>| {
        let mut all = DataFiles::default();
        splits.values().for_each(|files| all.add(files));
        all
    };
    let sums = parts.iter().map(|(role, splits)| (*role, sum(splits)));
    let enough = sums.filter(|(role, all)| !matches!(role, FileRole::Media(_)) || all.counts.files >= MEDIA_FILES_MIN);
    let (role, mut files) = enough.max_by_key(|(_, all)| all.counts.size)?;
    let (FileRole::Weights(format) | FileRole::Data(format) | FileRole::Media(format)) = role;
    let totals = &catalog.totals[root];
    // Only the indexes are known by their bytes, and the tokens are in files beside them.
    if format == "megatron" {
        files.counts.size = files.counts.size.max(totals.own.size);
        files.counts.files = files.counts.files.max(totals.own.inodes);
    }
    Some(FoundDataset {
        path: catalog.path(root).into(),
        directory: root,
        format,
        splits: parts[&role].iter().filter_map(|(split, files)| Some(((*split)?, samples_of(files)))).collect(),
        files,
        uid: catalog.tree.directories[root].attr.uid,
        read_at: totals.tree_read_at,
    })
}

pub(super) fn samples_of(files: &DataFiles) -> Option<u64> {
    (!files.has_gaps).then_some(files.samples)
}

impl FoundDataset {
    pub fn cell(&self, column: &str, owners: &OwnerNames) -> Value {
        match column {
            "path" => string(&self.path),
            "name" => string(&short_name(&self.path)),
            "owner" => owners.of(self.uid),
            "format" => string(self.format),
            "samples" => optional(samples_of(&self.files), count),
            "is_estimated" => count(self.files.is_estimated),
            "columns" if self.files.columns.is_empty() => Value::Null,
            "columns" => Value::Text(serde_json::json!(self.files.columns).to_string()),
            "splits" if self.splits.is_empty() => Value::Null,
            "splits" => Value::Text(serde_json::json!(self.splits).to_string()),
            "read_at" => optional(self.read_at, seconds),
            other => counts_cell(&self.files.counts, other),
        }
    }
}
