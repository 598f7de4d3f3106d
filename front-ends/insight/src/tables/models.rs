//! The table `models`: the weights of a checkpoint, of a directory, or of one file.
//!
//! Invariants: weights that are stored in several formats count once. The parameters are absent
//! unless each shard has been read.

use std::collections::BTreeMap;

use pando_types::Timestamp;
use rusqlite::types::Value;

use super::catalog::Catalog;
use super::catalog::checkpoints::FoundCheckpoint;
use super::catalog::inventory::{DirectoryInventory, FileCounts, WeightSeries};
use super::{OwnerNames, count, optional, seconds, string};
use crate::formats::facts::FileFacts;
use crate::layouts::{self, is_training_state, is_usual_weights, name_of};
use crate::text;

/// The formats of a directory's weights, in the order in which libraries prefer them.
const PREFERRED: [&str; 3] = ["safetensors", "dcp", "pytorch"];

pub(super) struct FoundModel {
    pub path: String,
    /// The directory whose README describes it.
    pub directory: usize,
    pub is_checkpoint: bool,
    pub layout: String,
    pub architecture: Option<String>,
    pub parameters: Option<u64>,
    pub precision: Option<String>,
    /// Of all its weights, with the optimizer.
    pub counts: FileCounts,
    format: &'static str,
    optimizer_parameters: Option<u64>,
    optimizer_size: u64,
    uid: u32,
    read_at: Option<Timestamp>,
}

/// A set of weights, with the position of its directory.
type PlacedSeries<'a> = (usize, &'a WeightSeries);

pub(super) fn find(catalog: &Catalog) -> Vec<FoundModel> {
    let mut models: Vec<_> = catalog.checkpoints.iter().filter_map(|one| of_checkpoint(catalog, one)).collect();
    for (at, inventory) in catalog.loose() {
        models.extend(of_directory(catalog, at, inventory));
    }
    models
}

/// What the files of a checkpoint say, those at its top first.
pub(super) fn facts_of<'a>(catalog: &'a Catalog, checkpoint: &'a FoundCheckpoint) -> Vec<&'a FileFacts> {
    let beside = catalog.inventories_of(&checkpoint.directories).flat_map(|(_, inventory)| &inventory.facts);
    beside.chain(series_of(catalog, checkpoint).into_iter().map(|(_, series)| &series.facts)).collect()
}

fn series_of<'a>(catalog: &'a Catalog, checkpoint: &'a FoundCheckpoint) -> Vec<PlacedSeries<'a>> {
    if checkpoint.directories.is_empty() {
        let file = |run| Some((run, catalog.inventories.get(&run)?.weights.get(checkpoint.name())?));
        return checkpoint.run.and_then(file).into_iter().collect();
    }
    let inventories = catalog.inventories_of(&checkpoint.directories);
    inventories.flat_map(|(at, inventory)| inventory.weights.values().map(move |series| (at, series))).collect()
}

pub(super) fn of_checkpoint(catalog: &Catalog, checkpoint: &FoundCheckpoint) -> Option<FoundModel> {
    let directory = checkpoint.directories.first().copied().or(checkpoint.run)?;
    let model = build(catalog, directory, &series_of(catalog, checkpoint), &facts_of(catalog, checkpoint))?;
    Some(FoundModel {
        path: checkpoint.path.clone(),
        is_checkpoint: true,
        layout: if checkpoint.published_at.is_some() { "pando".into() } else { model.layout },
        uid: checkpoint.attr.uid,
        read_at: checkpoint.read_at,
        ..model
    })
}

fn of_directory(catalog: &Catalog, at: usize, inventory: &DirectoryInventory) -> Vec<FoundModel> {
    let beside: Vec<&FileFacts> = inventory.facts.iter().collect();
    let loose = inventory.weights.values().filter(|series| layouts::checkpoint_file_name(&series.name).is_none());
    // Each file of GGUF is a model in another precision.
    let is_of_directory = |(_, series): &PlacedSeries<'_>| {
        series.format != "gguf" && (is_usual_weights(&series.name) || series.format == "dcp" || is_state(series))
    };
    let (mut together, mut apart): (Vec<_>, Vec<_>) = loose.map(|series| (at, series)).partition(is_of_directory);
    let has_settings = beside.iter().any(|facts| facts.architecture.is_some());
    let has_one = together.iter().filter(|(_, series)| !is_state(series)).count() == 1;
    if !has_settings && !has_one && !together.iter().any(|(_, series)| series.name.contains("pytorch_model")) {
        apart.append(&mut together);
    }
    let mut models = Vec::from_iter(build(catalog, at, &together, &beside));
    // One tensor is a sample or an embedding.
    for placed in apart.into_iter().filter(|(_, series)| series.tensors != 1) {
        let path = text::join(catalog.path(at), &placed.1.name);
        let model = build(catalog, at, &[placed], &[&placed.1.facts]);
        models.extend(model.map(|model| FoundModel { path, uid: placed.1.attr.uid, ..model }));
    }
    models
}

fn is_state(series: &WeightSeries) -> bool {
    let is_read = !series.has_gaps && series.counts.files > 0 && series.facts.all_parameters.is_none();
    let has_no_model = is_read && series.model_parameters == 0 && (series.format != "dcp" || series.tensors > 0);
    is_training_state(&series.name) || has_no_model
}

/// The sets that make the model once. A library loads those with the usual names, from the top.
fn choose<'a>(catalog: &Catalog, mut weights: Vec<PlacedSeries<'a>>) -> Vec<PlacedSeries<'a>> {
    let rank = |(at, series): &PlacedSeries<'_>| {
        // As in `model.fp16.safetensors`.
        let is_variant = series.name.matches('.').count() > 1 && !series.name.starts_with("consolidated");
        let format = PREFERRED.iter().position(|format| *format == series.format).unwrap_or(PREFERRED.len());
        let is_other_copy = series.name.starts_with("consolidated");
        is_usual_weights(&series.name).then_some((
            catalog.tree.directories[*at].depth,
            format,
            is_variant,
            is_other_copy,
        ))
    };
    if let Some(best) = weights.iter().filter_map(rank).min() {
        weights.retain(|placed| rank(placed) == Some(best));
    }
    weights
}

fn build(catalog: &Catalog, directory: usize, all: &[PlacedSeries<'_>], facts: &[&FileFacts]) -> Option<FoundModel> {
    let is_in_state = |at: usize| at != directory && is_training_state(name_of(catalog.path(at)));
    let (state, weights): (Vec<_>, Vec<_>) = all.iter().partition(|(at, series)| is_state(series) || is_in_state(*at));
    let weights = choose(catalog, weights);
    let first = weights.first()?.1;
    let mut counts = FileCounts::default();
    all.iter().for_each(|(_, series)| counts.add(series.counts));
    counts.damaged = weights.iter().map(|(_, series)| series.missing_files()).fold(counts.damaged, u64::saturating_add);
    let own = |series: &WeightSeries| {
        let stored = series.model_parameters.max(series.facts.all_parameters.unwrap_or(0));
        // The parts of a distributed checkpoint say nothing without their index.
        (!series.has_gaps && stored > 0 && series.missing_files() == 0).then_some(stored)
    };
    let is_optimizer = |(at, series): &&PlacedSeries<'_>| {
        series.name.contains("optim") || name_of(catalog.path(*at)).contains("optim") || series.format == "dcp"
    };
    let optimizers: Vec<&WeightSeries> = state.iter().filter(is_optimizer).map(|(_, series)| *series).collect();
    let within = weights.iter().map(|(_, series)| (series, series.parameters.saturating_sub(series.model_parameters)));
    let apart = optimizers.iter().map(|series| (series, series.parameters));
    Some(FoundModel {
        path: catalog.path(directory).into(),
        directory,
        is_checkpoint: false,
        layout: layout_of(all, facts).unwrap_or(first.format).into(),
        architecture: facts.iter().find_map(|facts| facts.architecture.clone()),
        parameters: sum(weights.iter().map(|(_, series)| own(series))),
        precision: first.facts.precision.clone().or_else(|| precision_of(&weights)),
        counts,
        format: first.format,
        optimizer_parameters: sum(within.chain(apart).map(|(series, count)| (!series.has_gaps).then_some(count))),
        optimizer_size: optimizers.iter().map(|series| series.counts.size).fold(0, u64::saturating_add),
        uid: catalog.tree.directories[directory].attr.uid,
        read_at: catalog.tree.directories[directory].read_at,
    })
}

fn sum(mut numbers: impl Iterator<Item = Option<u64>>) -> Option<u64> {
    numbers.try_fold(0_u64, |sum, number| sum.checked_add(number?))
}

fn layout_of<'a>(all: &[PlacedSeries<'_>], facts: &[&'a FileFacts]) -> Option<&'a str> {
    let has = |is_typical: fn(&str) -> bool| all.iter().any(|(_, series)| is_typical(&series.name));
    if let Some(trainer) = facts.iter().find_map(|facts| facts.trainer.as_deref()) {
        Some(trainer)
    } else if has(|name| name.ends_with("_model_states.pt")) {
        Some("deepspeed")
    } else if has(|name| name == "common.pt" || name.starts_with("model_optim_rng")) {
        Some("megatron")
    } else {
        let has_settings = facts.iter().any(|facts| facts.architecture.is_some());
        (has_settings && !has(|name| name.ends_with(".gguf"))).then_some("huggingface")
    }
}

fn precision_of(weights: &[PlacedSeries<'_>]) -> Option<String> {
    let mut types = BTreeMap::<&str, u64>::new();
    for (kind, elements) in weights.iter().flat_map(|(_, series)| &series.types) {
        let sum = types.entry(kind).or_default();
        *sum = sum.saturating_add(*elements);
    }
    types.into_iter().max_by_key(|(_, elements)| *elements).map(|(kind, _)| kind.into())
}

/// The name of a repository in Hugging Face's cache, or else the last name of the path.
pub(super) fn short_name(path: &str) -> String {
    layouts::cached_repository(path).map_or_else(|| name_of(path).into(), |(_, _, name)| name)
}

/// The columns that come from the files of a model or dataset.
pub(super) fn counts_cell(counts: &FileCounts, column: &str) -> Value {
    match column {
        "files" => count(counts.files),
        "size" => count(counts.size),
        "unread" => count(counts.unread),
        "damaged" => count(counts.damaged),
        _ => seconds(counts.written_at),
    }
}

impl FoundModel {
    pub fn cell(&self, column: &str, owners: &OwnerNames) -> Value {
        match column {
            "path" => string(&self.path),
            "name" => string(&short_name(&self.path)),
            "owner" => owners.of(self.uid),
            "layout" => string(&self.layout),
            "format" => string(self.format),
            "architecture" => optional(self.architecture.as_deref(), string),
            "parameters" => optional(self.parameters, count),
            "precision" => optional(self.precision.as_deref(), string),
            "optimizer_parameters" => optional(self.optimizer_parameters, count),
            "optimizer_size" => count(self.optimizer_size),
            "is_checkpoint" => count(self.is_checkpoint),
            "read_at" => optional(self.read_at, seconds),
            other => counts_cell(&self.counts, other),
        }
    }
}
